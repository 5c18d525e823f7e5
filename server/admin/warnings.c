/* What is wrong with a job although it may run. The dashboard and `gradfoldctl` show these
 * sentences as they are, so they agree. */
#include <inttypes.h>
#include <stdio.h>

#include "admin/admin_internal.h"
#include "core/elastic/witnesses.h"

struct warnings {
    struct text *out;
    unsigned n;
};

static void add_warning(struct warnings *warnings, const char *sentence)
{
    text_add(warnings->out, warnings->n++ == 0 ? ",\"warnings\":[" : ",");
    text_json(warnings->out, sentence);
}

struct lost_workers {
    uint64_t numbers[TRACED_WORKERS]; /* ascending */
    unsigned n;
};

static void find_lost_workers(struct lost_workers *lost, const struct part *part, uint64_t now_ms)
{
    lost->n = 0;
    for (const struct pusher *p = part->pushers; p < part->pushers + part->n_pushers; p++)
        if (worker_state_of(part, p, now_ms) == WORKER_LOST)
            lost->numbers[lost->n++] = p->worker;
    sort_numbers(lost->numbers, lost->n);
}

static void write_lost_workers(struct text *out, const struct lost_workers *lost)
{
    for (unsigned i = 0; i < lost->n; i++)
        text_format(out, "%s%" PRIu64, i == 0 ? ",\"lost_workers\":[" : ",", lost->numbers[i]);
    text_add(out, lost->n > 0 ? "]" : "");
}

static void warn_of_lost_workers(struct warnings *warnings, const struct lost_workers *lost)
{
    char list[MISSING_SHOWN * 16] = "", sentence[sizeof list + 64];
    int length = 0;
    const unsigned n = lost->n;
    for (unsigned i = 0; i < n && i < MISSING_SHOWN; i++)
        length += snprintf(list + length, sizeof list - (size_t)length, "%s%" PRIu64,
                           i > 0 ? ", " : "", lost->numbers[i]);
    if (n > MISSING_SHOWN)
        snprintf(sentence, sizeof sentence, "workers %s and %u more are lost", list,
                 n - MISSING_SHOWN);
    else
        snprintf(sentence, sizeof sentence, n == 1 ? "worker %s is lost" : "workers %s are lost",
                 list);
    if (n > 0)
        add_warning(warnings, sentence);
}

static void warn_of_non_finite(struct warnings *warnings, const struct part *part)
{
    const struct non_finite_numbers *last = &part->job->notes.non_finite;
    char worker[32] = "", earlier[64] = "", sentence[256];
    if (last->count == 0)
        return;
    if (last->worker != NO_WORKER)
        snprintf(worker, sizeof worker, " of worker %u", last->worker);
    if (last->count > 1)
        snprintf(earlier, sizeof earlier, ", like %" PRIu64 " earlier number%s", last->count - 1,
                 last->count == 2 ? "" : "s");
    snprintf(sentence, sizeof sentence, "'%s'%s was NaN or infinite in %s %" PRIu64 "%s",
             last->name, worker, part->is_elastic ? "step" : "round", last->round, earlier);
    add_warning(warnings, sentence);
}

void warnings_write(struct text *out, const struct part *part, uint64_t now_ms)
{
    const struct elastic_job *elastic = part->job->elastic;
    struct warnings warnings = {.out = out};
    struct error dispute;
    struct lost_workers lost;
    find_lost_workers(&lost, part, now_ms);
    write_lost_workers(out, &lost);
    if (part->job->notes.non_finite.count > 0)
        text_number(out, "non_finite", part->job->notes.non_finite.count);
    warn_of_lost_workers(&warnings, &lost);
    warn_of_non_finite(&warnings, part);
    if (elastic != NULL && elastic->disputed_until != 0) {
        dispute_describe(elastic, &dispute);
        add_warning(&warnings, dispute.message);
    }
    text_add(out, warnings.n > 0 ? "]" : "");
}
