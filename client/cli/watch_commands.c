/* gradfoldctl status prints the state of the servers and their jobs once. gradfoldctl top prints it
 * again and again, with rates. */
#include <inttypes.h>
#include <stdlib.h>
#include <string.h>
#include <sys/ioctl.h>
#include <termios.h>
#include <time.h>
#include <unistd.h>

#include "base/servers.h"
#include "elastic_status.h"
#include "interrupt.h"
#include "member_list.h"
#include "snapshot.h"
#include "worker_status.h"

enum {
    WATCH_TIMEOUT_MS = 10000, /* default timeout: limits the delay from an unresponsive server */
    LABEL_MAX = 512
};

/* -- Tables -- */

static uint64_t refused_requests(const json_t *server)
{
    uint64_t refused = 0;
    const char *code;
    json_t *count;
    json_object_foreach(json_object_get(server, "replies"), code, count)
    {
        refused += strcmp(code, "OK") == 0 ? 0 : (uint64_t)json_integer_value(count);
    }
    return refused;
}

static void print_server(FILE *out, const json_t *server)
{
    const char *error = json_string_value(json_object_get(server, "error"));
    double up_s = (double)time(NULL) - server_metric(server, "process_start_time_seconds");
    if (error != NULL)
        fprintf(out, "NO ANSWER: %s\n", error);
    else
        fprintf(out, "gradfoldd %s at %s: %s, up %s, %s kernels, %.0f connections\n",
                member_text(server, "version"), member_text(server, "address"),
                server_metric(server, "ready") > 0 ? "ready" : "not ready",
                text_ms(up_s > 0 ? (uint64_t)(up_s * 1000) : 0).text,
                member_text(server, "kernels"), server_metric(server, "connections"));
}

/* A line for each of the user's servers, and the sums of all servers. */
static void print_servers(FILE *out, const struct snapshot *s)
{
    uint64_t refused = 0;
    for (size_t i = 0; i < json_array_size(s->servers); i++) {
        const json_t *server = json_array_get(s->servers, i);
        if (json_object_get(server, "is_member") == NULL)
            print_server(out, server);
        refused += refused_requests(server);
    }
    fprintf(out,
            "pushes: %.0f accepted, %.0f duplicate, %.0f discarded, %.0f waiting; pulls: %.0f "
            "waiting; refused requests: %" PRIu64 "\n",
            snapshot_metric(s, "pushes_accepted_total"),
            snapshot_metric(s, "pushes_duplicate_total"),
            snapshot_metric(s, "pushes_discarded_total"), snapshot_metric(s, "pushes_waiting"),
            snapshot_metric(s, "pulls_waiting"), refused);
    fprintf(out, "memory: %s of %s\n",
            text_bytes((uint64_t)snapshot_metric(s, "memory_used_bytes")).text,
            text_bytes((uint64_t)snapshot_metric(s, "memory_limit_bytes")).text);
}

static void print_missing(FILE *out, const json_t *round)
{
    const json_t *unfinished = json_object_get(round, "unfinished_workers");
    print_ranges(out, json_object_get(round, "missing_workers"));
    if (json_array_size(unfinished) > 0) {
        fprintf(out, "  (workers that began to push: ");
        print_ranges(out, unfinished);
        fputc(')', out);
    }
    fputc('\n', out);
}

static void print_waiting_parts(FILE *out, const json_t *job)
{
    size_t i;
    json_t *part;
    json_array_foreach(json_object_get(job, "waiting_parts"), i, part)
    {
        fprintf(out, "%s: part %s:%lld waits in round %lld with %lld/%lld final workers; missing: ",
                member_text(job, "name"), member_text(part, "part"), member_integer(part, "number"),
                member_integer(part, "round"), member_integer(part, "final"),
                member_integer(part, "world_size"));
        const json_t *missing = json_object_get(part, "missing_workers");
        const long long named = member_integer(part, "final") + (long long)json_array_size(missing);
        print_ranges(out, missing);
        fputs(named < member_integer(part, "world_size") ? ",...\n" : "\n", out);
    }
}

/* In the order of the shares. */
static void print_held_shares(FILE *out, const char *name, const json_t *spread)
{
    const json_t *held = json_object_get(spread, "held");
    for (long long number = 0; number < SERVERS_MAX; number++)
        for (size_t i = 0; i < json_array_size(held); i++) {
            const json_t *share = json_array_get(held, i);
            const uint64_t rows = (uint64_t)member_integer(share, "rows");
            if (member_integer(share, "share") == number && json_object_get(share, "version"))
                fprintf(out, "%s: %s has %s and %s row%s, at version %lld\n", name,
                        member_text(share, "server"),
                        text_bytes((uint64_t)member_integer(share, "weights_bytes")).text,
                        text_count(rows).text, text_plural(rows), member_integer(share, "version"));
        }
}

static void print_shares(FILE *out, const json_t *job)
{
    const char *name = member_text(job, "name");
    const json_t *spread = json_object_get(job, "spread");
    const json_t *shares = json_object_get(spread, "shares");
    const json_t *absent = json_object_get(spread, "servers_without_share");
    const long long servers = member_integer(spread, "servers");
    if (job_unseen_shares(job) <= 0) {
        const json_t *slowest = json_object_get(spread, "slowest");
        fprintf(out, "%s: is spread over %lld server%s\n", name, servers,
                text_plural((uint64_t)servers));
        print_held_shares(out, name, spread);
        if (json_is_true(json_object_get(slowest, "is_slow")))
            fprintf(out,
                    "%s: the slowest server is %s: workers wait %s for it, and %s for others\n",
                    name, member_text(slowest, "server"), member_ms(slowest, "wait_ms").text,
                    member_ms(slowest, "usual_wait_ms").text);
        return;
    }
    fprintf(out, "%s: is a spread job, and this is only share%s ", name,
            text_plural(json_array_size(shares)));
    print_ranges(out, shares);
    fprintf(out, " of %lld", servers);
    if (!job_lacks_server(job)) {
        fputs(". To see the whole job, give --server all its servers\n", out);
        return;
    }
    fputc('\n', out);
    size_t i;
    json_t *server;
    json_array_foreach(absent, i, server)
    {
        fprintf(out, "%s: %s ", name, member_text(server, "address"));
        if (json_is_true(json_object_get(server, "answers")))
            fprintf(out,
                    "HAS NO SHARE. If it is one of the job's servers, restore its state "
                    "directory, or %s\n",
                    json_object_get(spread, "held") != nullptr
                        ? "import the last export under a new job name"
                        : "delete the job");
        else
            fputs("DOES NOT ANSWER, and the job needs each of its servers\n", out);
    }
}

/* Prints the state of a job. If the open round has pushes, prints which workers it waits for. */
static void print_state(FILE *out, const json_t *job, const json_t *open)
{
    const char *state = member_text(job, "state");
    const json_t *waiting = json_array_get(json_object_get(job, "waiting_parts"), 0);
    if (strcmp(state, "finished") == 0)
        fprintf(out, "finished %s ago\n", member_ms(job, "state_ms").text);
    else if (job_lacks_server(job))
        fprintf(out, "waits for a server\n");
    else if (job_unseen_shares(job) > 0 && member_integer(open, "pushes") == 0)
        fprintf(out, "unknown\n");
    else if (waiting != NULL && member_integer(open, "pushes") == 0)
        fprintf(out, "in part %s\n", member_text(waiting, "part"));
    else if (strcmp(state, "idle") == 0)
        fprintf(out, "no push yet\n");
    else if (job_awaits_return(job))
        fprintf(out, "no workers yet\n");
    else if (strcmp(state, "no workers") == 0)
        fprintf(out, "no workers for %s\n", member_ms(job, "state_ms").text);
    else if (member_integer(open, "pushes") == 0) /* all workers compute */
        fprintf(out, "%s\n", state);
    else
        print_missing(out, open);
}

/* "3/12" final workers. */
static struct short_text final_text(const json_t *job, const json_t *round)
{
    return text_printf("%lld/%lld", member_integer(round, "final"),
                       member_integer(json_object_get(job, "spec"), "world_size"));
}

/* "JOB", or "JOB/PART" if the snapshot has all parts. */
static const char *job_label(const struct snapshot *snapshot, const json_t *job,
                             char out[static LABEL_MAX])
{
    const char *part = snapshot->parts ? member_text(job, "part") : "";
    snprintf(out, LABEL_MAX, "%s%s%s", member_text(job, "name"), part[0] == '\0' ? "" : "/", part);
    return out;
}

/* Prints nothing for a job that only adds to nodes of a fixed size. */
static void print_optimizers_and_rows(FILE *out, const json_t *job)
{
    const json_t *names = json_object_get(job, "optimizers");
    const char *first = json_string_value(json_array_get(names, 0));
    const bool only_adds =
        json_array_size(names) == 1 && first != NULL && strcmp(first, "Add") == 0;
    for (size_t i = 0; i < json_array_size(names) && !only_adds; i++)
        print_clean(out, i == 0 ? ", with " : " and ", json_string_value(json_array_get(names, i)));
    if (json_object_get(job, "stored_rows") != NULL)
        fprintf(out, "; %s of %s rows in use",
                text_count((uint64_t)member_integer(job, "stored_rows")).text,
                text_count((uint64_t)member_integer(job, "capacity")).text);
}

static void print_held_weights(FILE *out, const json_t *job, const char *label)
{
    const struct short_text size = text_bytes((uint64_t)member_integer(job, "weights_bytes"));
    if (json_object_get(job, "damage") != nullptr) {
        fprintf(out, "%s: DAMAGED: %s\n", label, member_text(job, "damage"));
        return;
    }
    if (json_object_get(job, "version") == NULL) {
        fprintf(out, "%s: is loading %s of weights\n", label, size.text);
        return;
    }
    fprintf(out, "%s: holds version %lld of its weights, %s", label, member_integer(job, "version"),
            size.text);
    print_optimizers_and_rows(out, job);
    fputs("\n", out);
    if (json_object_get(job, "overflowed_node") != NULL)
        fprintf(out,
                "%s: the weights of node %lld have OVERFLOWED, so pushes are refused. Pulls and "
                "exports still work\n",
                label, member_integer(job, "overflowed_node"));
}

static void print_wait(FILE *out, const json_t *job, const char *label)
{
    const json_t *missing = json_object_get(job_open_round(job), "missing_workers");
    if (strcmp(member_text(job, "state"), "waiting") != 0 || json_array_size(missing) == 0 ||
        json_is_true(json_object_get(job, "internal")) || job_lacks_server(job))
        return;
    fprintf(out, "%s: waits for worker%s ", label, text_plural(json_array_size(missing)));
    print_ranges(out, missing);
    fprintf(out, ", for %s\n", member_ms(job, "state_ms").text);
}

static void print_sentences(FILE *out, const json_t *job, const char *key)
{
    const json_t *warnings = json_object_get(job, key);
    for (size_t i = 0; i < json_array_size(warnings); i++)
        if (json_is_string(json_array_get(warnings, i)))
            fprintf(out, "%s: WARNING: %s\n", member_text(job, "name"),
                    json_string_value(json_array_get(warnings, i)));
}

/* diskText() in dashboard.js has the same words. */
static void print_disk(FILE *out, const json_t *disk)
{
    fputs("the disk", out);
    print_clean(out, " of ", json_string_value(json_object_get(disk, "server")));
    fprintf(out, " has %s of %s in use\n",
            text_bytes((uint64_t)member_integer(disk, "used_bytes")).text,
            text_bytes((uint64_t)member_integer(disk, "size_bytes")).text);
}

static void print_warnings(FILE *out, const json_t *job)
{
    size_t i;
    json_t *disk;
    print_sentences(out, job, "warnings");
    print_sentences(out, job, "full_tables");
    json_array_foreach(json_object_get(job, "disks"), i, disk)
    {
        if (!json_is_true(json_object_get(disk, "is_nearly_full")))
            continue;
        fprintf(out, "%s: WARNING: ", member_text(job, "name"));
        print_disk(out, disk);
    }
}

/* One line for each job or part that is not elastic, about its open round. */
static void print_plain_jobs(FILE *out, const struct snapshot *snapshot, const json_t *rates)
{
    char label[LABEL_MAX];
    int width = (int)strlen("JOB");
    size_t n_plain = 0;
    size_t i;
    json_t *job;
    json_array_foreach(snapshot->jobs, i, job)
    {
        if (is_elastic_job(job))
            continue;
        n_plain++;
        int n = (int)strlen(job_label(snapshot, job, label));
        width = n > width ? n : width;
    }
    if (n_plain == 0)
        return;
    fprintf(out, "\n%-*s  %7s  %9s  %9s  %8s  %13s  %12s  %s%s\n", width, "JOB", "NODES",
            "GRADIENT", "MEMORY", "ROUND", "FINAL WORKERS", "AGE",
            rates == NULL ? "" : "ROUNDS/S  ", "MISSING WORKERS");
    json_array_foreach(snapshot->jobs, i, job)
    {
        if (is_elastic_job(job))
            continue;
        /* Until the workers have found each other, a job has only internal parts. */
        const bool is_starting = !snapshot->parts && json_is_true(json_object_get(job, "internal"));
        const json_t *open = job_open_round(job);
        const json_t *spread = json_object_get(job, "spread");
        const json_t *rate =
            json_object_get(json_object_get(rates, "jobs"), member_text(job, "name"));
        fprintf(
            out, "%-*s  %7lld  %9s  %9s  %8lld  %13s  %12s  ", width,
            job_label(snapshot, job, label),
            spread != NULL ? member_integer(spread, "nodes")
                           : member_integer(json_object_get(job, "spec"), "node_count"),
            text_bytes((uint64_t)member_integer(spread != NULL ? spread : job, "gradient_bytes"))
                .text,
            text_bytes((uint64_t)member_integer(job, "job_memory_bytes")).text,
            member_integer(open, "round"), is_starting ? "-" : final_text(job, open).text,
            member_ms(open, "age_ms").text);
        if (rate != NULL)
            fprintf(out, "%8.1f  ", json_number_value(rate));
        else if (rates != NULL)
            fprintf(out, "%8s  ", "");
        if (is_starting)
            fputs("waits for workers to join\n", out);
        else
            print_state(out, job, open);
    }
    json_array_foreach(snapshot->jobs, i, job)
    {
        if (json_object_get(job, "weights_bytes") != NULL)
            print_held_weights(out, job, job_label(snapshot, job, label));
        if (is_spread_job(job))
            print_shares(out, job);
        print_worker_counts(out, job, job_label(snapshot, job, label));
        print_wait(out, job, job_label(snapshot, job, label));
        print_waiting_parts(out, job);
    }
}

/* rates: of snapshot_rates(), or NULL. */
static void print_jobs(FILE *out, const struct snapshot *snapshot, const json_t *rates)
{
    const size_t n_shown = json_array_size(snapshot->jobs);
    print_plain_jobs(out, snapshot, rates);
    print_elastic_jobs(out, snapshot->jobs, rates);
    for (size_t i = 0; i < n_shown; i++)
        print_warnings(out, json_array_get(snapshot->jobs, i));
    if (n_shown == 0)
        fputs("\nno jobs\n", out);
    else if (snapshot->all_jobs > n_shown)
        fprintf(out, "... and %zu more jobs\n", snapshot->all_jobs - n_shown);
}

/* An earlier server created the job. Its age is measured from the restart. */
static void print_restored(const json_t *job)
{
    long long pushes = member_integer(job, "restored_pushes");
    if (json_object_get(job, "restored_round") != NULL)
        printf("\nrestored %s ago with %lld push%s of round %lld\n", member_ms(job, "age_ms").text,
               pushes, pushes == 1 ? "" : "es", member_integer(job, "restored_round"));
}

static void print_job_rounds(const json_t *job)
{
    size_t i;
    json_t *round;
    printf("\n%8s  %-8s  %13s  %8s  %10s  %12s  %s\n", "ROUND", "STATE", "FINAL WORKERS", "PUSHES",
           "BYTES", "AGE", "MISSING WORKERS");
    json_array_foreach(json_object_get(job, "rounds"), i, round)
    {
        printf("%8lld  %-8s  %13s  %8lld  %10s  %12s  ", member_integer(round, "round"),
               member_text(round, "state"), final_text(job, round).text,
               member_integer(round, "pushes"),
               text_bytes((uint64_t)member_integer(round, "bytes")).text,
               member_ms(round, "age_ms").text);
        print_missing(stdout, round);
    }
}

static void print_held_details(const json_t *job)
{
    size_t i;
    json_t *entry;
    if (json_object_get(job, "version") == NULL)
        return;
    putchar('\n');
    if (json_object_get(job, "lr") != NULL) {
        printf("the learning rate is %g", member_number(job, "lowest_lr"));
        if (member_number(job, "lr") > member_number(job, "lowest_lr"))
            printf(" to %g", member_number(job, "lr"));
        putchar('\n');
    }
    json_array_foreach(json_object_get(job, "tables"), i, entry)
    {
        printf("the table '%s' has %s", member_text(entry, "name"),
               text_count((uint64_t)member_integer(entry, "rows")).text);
        if (json_object_get(entry, "capacity") != NULL)
            printf(" of %s", text_count((uint64_t)member_integer(entry, "capacity")).text);
        puts(" rows");
    }
    json_array_foreach(json_object_get(job, "disks"), i, entry)
    {
        print_disk(stdout, entry);
    }
    if (json_object_get(job, "export_age_ms") != NULL)
        printf("the last export was %s ago\n", member_ms(job, "export_age_ms").text);
    else
        puts("no export since the server started");
}

/* -- status -- */

const struct command_option status_options[] = {
    {.name = "parts",
     .letter = 'p',
     .kind = OPTION_SWITCH,
     .help = "also show the internal parts of each job, such as its checkpoints"},
    OPTION_SERVER,
    OPTION_TIMEOUT_OF(WATCH_TIMEOUT_MS),
    OPTION_JSON,
    OPTION_HELP,
};

/* One server is in "server", and several are in the list "servers". */
static json_t *snapshot_json(const struct snapshot *snapshot)
{
    const bool one = json_array_size(snapshot->servers) == 1;
    json_t *members = json_array_size(snapshot->members) > 0 ? snapshot->members : NULL;
    return json_pack("{s:O, s:O, s:O*}", one ? "server" : "servers",
                     one ? json_array_get(snapshot->servers, 0) : snapshot->servers, "jobs",
                     snapshot->jobs, "members", members);
}

/* print_elastic_step() has the reason of an elastic job. */
static void print_reason(const json_t *job)
{
    if (!is_elastic_job(job) && json_object_get(job, "reason") != NULL)
        printf("%s: %s\n", member_text(job, "name"), member_text(job, "reason"));
}

static void print_snapshot(const struct snapshot *snapshot, bool is_one_job)
{
    const json_t *job = json_array_get(snapshot->jobs, 0);
    print_servers(stdout, snapshot);
    member_list_print(stdout, snapshot->members);
    print_jobs(stdout, snapshot, NULL);
    for (size_t i = 0; i < json_array_size(snapshot->jobs); i++)
        print_elastic_step(stdout, json_array_get(snapshot->jobs, i));
    for (size_t i = 0; i < json_array_size(snapshot->jobs); i++)
        print_reason(json_array_get(snapshot->jobs, i));
    if (!is_one_job || job == NULL || snapshot->parts)
        return;
    print_restored(job);
    if (is_elastic_job(job))
        return;
    print_held_details(job);
    print_job_rounds(job);
    print_workers(job);
}

/* If a server does not answer, shows the others. */
enum exit_status status_command(const struct command_line *line)
{
    static struct http_clients http;
    const struct snapshot_choice choice = {.job = line->n_operands > 0 ? line->operands[0] : NULL,
                                           .parts = command_line_on(line, "parts"),
                                           .jobs_max = SIZE_MAX};
    struct snapshot snapshot = {.servers = NULL};
    enum exit_status status = http_clients_include_ended_jobs(line);
    if (status == STATUS_DONE)
        status = http_clients_open(&http, line);
    const bool taken = status == STATUS_DONE && snapshot_take(&snapshot, &http, &choice);
    if (taken && command_line_on(line, "json"))
        status = print_json(snapshot_json(&snapshot), JSON_COMPACT);
    else if (taken)
        print_snapshot(&snapshot, choice.job != NULL);
    if (status == STATUS_DONE)
        status = http_print_errors(&http);
    snapshot_free(&snapshot);
    http_clients_close(&http);
    return status;
}

/* -- The terminal of top -- */

static struct winsize screen_size(void)
{
    struct winsize size;
    if (ioctl(STDOUT_FILENO, TIOCGWINSZ, &size) != 0 || size.ws_row == 0 || size.ws_col == 0)
        size = (struct winsize){.ws_row = 24, .ws_col = 80};
    return size;
}

/* Switches to the alternate screen of the terminal, without cursor and echo. Ctrl-C remains a
 * signal. Returns false if standard input or output is not a terminal. */
static bool screen_open(struct termios *before)
{
    if (!isatty(STDOUT_FILENO) || tcgetattr(STDIN_FILENO, before) != 0)
        return false;
    struct termios raw = *before;
    raw.c_lflag &= ~(tcflag_t)(ICANON | ECHO);
    raw.c_cc[VMIN] = 0;
    raw.c_cc[VTIME] = 0;
    if (tcsetattr(STDIN_FILENO, TCSANOW, &raw) != 0)
        return false;
    fputs("\033[?1049h\033[?25l", stdout);
    fflush(stdout);
    return true;
}

static void screen_close(const struct termios *before)
{
    fputs("\033[?25h\033[?1049l", stdout);
    fflush(stdout);
    tcsetattr(STDIN_FILENO, TCSANOW, before);
}

/* Draws the part of the text that fits the screen. */
static void screen_draw(const char *text)
{
    struct winsize size = screen_size();
    fputs("\033[H", stdout);
    for (unsigned row = 0; row < size.ws_row && *text != '\0'; row++) {
        int n = (int)strcspn(text, "\n");
        printf("%s%.*s\033[K", row > 0 ? "\n" : "", n < size.ws_col ? n : size.ws_col - 1, text);
        text += n + (text[n] == '\n');
    }
    fputs("\033[J", stdout);
    fflush(stdout);
}

/* Returns false if a signal came, the user pressed q, or the terminal is gone. */
static bool wait_for_update(bool screen, int ms)
{
    char key = 0;
    const int ready = interrupt_wait(screen ? STDIN_FILENO : -1, ms);
    return ready == 0 || (ready > 0 && read(STDIN_FILENO, &key, 1) > 0 && key != 'q' && key != 'Q');
}

/* -- top -- */

const struct command_option top_options[] = {
    {.name = "interval",
     .letter = 'i',
     .value = "TIME",
     .kind = OPTION_TIME,
     .min = 50,
     .max = 86400000,
     .default_number = 1000,
     .help = "time between two updates"},
    {.name = "count",
     .letter = 'c',
     .value = "N",
     .kind = OPTION_COUNT,
     .min = 1,
     .max = 1000000000,
     .help = "exit after N updates\n"
             "[default: 1 in a pipe or with --json, no limit on a terminal]"},
    OPTION_SERVER,
    OPTION_TIMEOUT_OF(WATCH_TIMEOUT_MS),
    OPTION_JSON,
    OPTION_HELP,
};

struct top {
    struct http_clients http;
    bool is_old; /* no server has answered since the last snapshot */
    struct snapshot last;
    bool json;   /* --json */
    bool screen; /* the output goes to the alternate screen of a terminal */
};

static enum exit_status top_print(const struct top *top, json_t *rates)
{
    char *text = NULL;
    size_t size = 0;
    if (top->json) {
        json_t *all = snapshot_json(&top->last);
        json_object_set(all, "rates", rates);
        enum exit_status status = print_json(all, JSON_COMPACT);
        fflush(stdout);
        return status;
    }
    FILE *out = open_memstream(&text, &size);
    if (out == NULL)
        return print_no_memory();
    if (top->is_old)
        fprintf(out, "NO ANSWER, old data: %s\n", top->http.one[0].error);
    print_servers(out, &top->last);
    if (rates != NULL)
        fprintf(out, "rates: pushed %.3f GB/s, sent %.3f GB/s, %.1f pushes/s, %.1f rounds/s\n",
                member_number(rates, "pushed_gb_per_s"), member_number(rates, "sent_gb_per_s"),
                member_number(rates, "pushes_per_s"), member_number(rates, "rounds_per_s"));
    print_jobs(out, &top->last, rates);
    member_list_print(out,
                      top->last.members); /* last, because a screen shows only the first lines */
    fclose(out);
    if (top->screen)
        screen_draw(text);
    else
        fputs(text, stdout);
    free(text);
    return STATUS_DONE;
}

/* On a terminal, a failure is shown and the server is asked again: it may be restarting. */
static enum exit_status top_update(struct top *top)
{
    size_t other_lines = 8;
    for (size_t i = 0; i < top->http.n; i++)
        other_lines += !top->http.one[i].is_member;
    const size_t rows = screen_size().ws_row;
    struct snapshot now;
    json_auto_t *rates = NULL;
    const struct snapshot_choice choice = {.jobs_max = !top->screen         ? SIZE_MAX
                                                       : rows > other_lines ? rows - other_lines
                                                                            : 1};
    bool taken = snapshot_take(&now, &top->http, &choice);
    if (taken) {
        rates = snapshot_rates(&top->last, &now);
        snapshot_free(&top->last);
        top->last = now;
    } else {
        snapshot_free(&now);
        if (!top->screen)
            return http_print_errors(&top->http);
    }
    top->is_old = !taken;
    return top_print(top, rates);
}

/* count 0: one update, or no limit on a terminal. */
static enum exit_status top_repeat(struct top *top, uint64_t count, int interval_ms)
{
    struct termios before;
    enum exit_status status = STATUS_DONE;
    if (!snapshot_take(&top->last, &top->http, &(struct snapshot_choice){.jobs_max = SIZE_MAX}))
        return http_print_errors(&top->http);
    top->screen = !top->json && screen_open(&before);
    if (count == 0)
        count = top->screen ? UINT64_MAX : 1;
    if (top->screen)
        top_print(top, NULL);
    for (; count > 0 && status == STATUS_DONE && wait_for_update(top->screen, interval_ms); count--)
        status = top_update(top);
    if (top->screen)
        screen_close(&before);
    return status;
}

enum exit_status top_command(const struct command_line *line)
{
    static struct top top;
    top.json = command_line_on(line, "json");
    interrupt_catch();
    enum exit_status status = http_clients_open(&top.http, line);
    if (status == STATUS_DONE)
        status = top_repeat(&top, command_line_number(line, "count"),
                            (int)command_line_number(line, "interval"));
    snapshot_free(&top.last);
    http_clients_close(&top.http);
    return status;
}
