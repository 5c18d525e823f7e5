#include "worker_status.h"

#include <string.h>

#include "joined_job.h"

constexpr size_t UNRESPONSIVE_SHOWN = 10;
constexpr size_t WORKERS_SHOWN = 32; /* of more workers, the table has those that are not active */
constexpr long long WORKERS_WATCHED = 256; /* by a server, at most */

static const char *const states[] = {"active", "idle", "lost", "left"};

static long long count_of(const json_t *job, const char *state)
{
    return member_integer(json_object_get(job, "worker_counts"), state);
}

bool job_awaits_return(const json_t *job)
{
    for (size_t i = 0; i < sizeof states / sizeof *states; i++)
        if (count_of(job, states[i]) > 0)
            return false;
    return strcmp(member_text(job, "state"), "no workers") == 0 &&
           json_object_get(job, "restored_round") != nullptr &&
           json_object_get(job, "worker_counts") != nullptr;
}

static bool has_quorum(const json_t *job)
{
    const json_t *spec = json_object_get(job, "spec");
    return member_integer(spec, "quorum") < member_integer(spec, "world_size");
}

void print_worker_counts(FILE *out, const json_t *job, const char *label)
{
    long long n = 0;
    for (size_t i = 0; i < sizeof states / sizeof *states && has_quorum(job); i++) {
        if (count_of(job, states[i]) == 0)
            continue;
        if (n == 0)
            fprintf(out, "%s: workers:", label);
        fprintf(out, "%s %lld %s", n > 0 ? "," : "", count_of(job, states[i]), states[i]);
        n += count_of(job, states[i]);
    }
    if (n == WORKERS_WATCHED && member_integer(json_object_get(job, "spec"), "world_size") > n)
        fprintf(out, ", of the %lld that the server watches", n);
    if (n > 0)
        fputc('\n', out);
}

static void print_unresponsive_workers(const json_t *job)
{
    const json_t *missing = json_object_get(job, "missing");
    const size_t n = json_array_size(missing);
    if (strcmp(member_text(job, "state"), "waiting") != 0 || n == 0 || job_lacks_server(job))
        return;
    putchar('\n');
    for (size_t i = 0; i < n && i < UNRESPONSIVE_SHOWN; i++) {
        const json_t *worker = json_array_get(missing, i);
        const char *host = member_text(worker, "host");
        printf("worker %lld%s%s%s has sent nothing for %s\n", member_integer(worker, "worker"),
               host[0] == '\0' ? "" : " (", host, host[0] == '\0' ? "" : ")",
               member_ms(worker, "silent_ms").text);
    }
    if (n > UNRESPONSIVE_SHOWN)
        printf("... and %zu more workers\n", n - UNRESPONSIVE_SHOWN);
}

static void print_worker_row(const json_t *worker)
{
    struct short_text rate = {"-"}, behind = {"-"}, silence = {"-"};
    if (json_object_get(worker, "pushes_per_s") != nullptr)
        rate = text_printf("%.2f", member_number(worker, "pushes_per_s"));
    if (json_object_get(worker, "versions_behind") != nullptr)
        behind = text_count((uint64_t)member_integer(worker, "versions_behind"));
    if (json_object_get(worker, "silent_ms") != nullptr)
        silence = member_ms(worker, "silent_ms");
    printf("%8lld  %-8s  %9s  %15s  %12s", member_integer(worker, "worker"),
           member_text(worker, "state"), rate.text, behind.text, silence.text);
    print_clean(stdout, "  ", json_string_value(json_object_get(worker, "host")));
    putchar('\n');
}

void print_workers(const json_t *job)
{
    const json_t *workers = json_object_get(job, "worker_states");
    const size_t n = json_array_size(workers);
    print_unresponsive_workers(job);
    if (n == 0 || !has_quorum(job))
        return;
    printf("\n%8s  %-8s  %9s  %15s  %12s  %s\n", "WORKER", "STATE", "PUSHES/S", "VERSIONS BEHIND",
           "SILENT FOR", "HOST");
    size_t n_shown = 0;
    for (size_t i = 0; i < n && n_shown < WORKERS_SHOWN; i++) {
        const json_t *worker = json_array_get(workers, i);
        if (n > WORKERS_SHOWN && strcmp(member_text(worker, "state"), "active") == 0)
            continue;
        print_worker_row(worker);
        n_shown++;
    }
    if (n_shown < n)
        printf("... and %zu more workers. --json lists them\n", n - n_shown);
}
