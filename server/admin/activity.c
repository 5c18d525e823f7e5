/* Summarizes the state of a job in one word, for `gradfoldctl status` and the dashboard. */
#include <sys/param.h>

#include "admin/admin_internal.h"
#include "core/elastic/elastic_job.h"
#include "core/record.h"
#include "core/rounds/seats.h"

#define ON_OTHER_SERVER "shard" /* another server is the job's coordinator */

/* The recent pause that all connected workers have made, such as a forward pass between the short
 * rounds of two backward passes. A pause of only some is a stall. */
static uint64_t common_pause_ms(const struct part *part)
{
    uint64_t pause_ms = UINT64_MAX;
    for (const struct pusher *p = part->pushers; p < part->pushers + part->n_pushers; p++) {
        const struct seat *seat = seat_of(part, p->worker);
        if (seat != NULL && seat->peer != NULL)
            pause_ms = MIN(pause_ms, p->gap_ms);
    }
    return pause_ms == UINT64_MAX ? 0 : pause_ms;
}

/* The time since `since_ms` if it is much longer than a round takes, and else 0. */
static uint64_t unusual_silence_ms(const struct part *part, uint64_t since_ms, uint64_t now_ms)
{
    const uint64_t silence_ms = age_at(now_ms, since_ms);
    const uint64_t usual = MAX(usual_round_ms(part), common_pause_ms(part));
    return silence_ms > SILENCE_MS + TIMEOUT_ROUNDS * usual ? silence_ms : 0;
}

/* The core dates a restored end to the start of the restoration, at which it created the part. */
static struct activity finished_at(const struct part *part, uint64_t since_ms)
{
    const bool is_restored = since_ms == part->created_ms;
    return (struct activity){.state = "finished",
                             .since_ms = since_ms,
                             .earlier_ms = is_restored ? part->job->notes.finished_before_ms : 0,
                             .is_finished = true};
}

/* Initial and imported weights are a closed round. */
static bool has_only_first_weights(const struct part *part, const struct round *closed)
{
    return part->rules.holds_weights &&
           (part->restored ? closed->number == 0 : part->n_pushers == 0);
}

static struct activity plain_activity(const struct part *part, uint64_t now_ms)
{
    const struct round *open = round_open(part);
    const struct round *closed = round_newest_closed(part);
    if (part->job->ended_ms != 0)
        return finished_at(part, part->job->ended_ms);
    const struct worker_counts workers = workers_count(part, now_ms);
    const bool awaits_return = part->restored && part->n_pushers == 0;
    if (open->pushes > 0) {
        const uint64_t waited_ms = age_at(now_ms, open->traces->pushed_ms);
        const bool lacks_quorum =
            workers.lost_and_missing > part->rules.world_size - part->rules.quorum;
        const bool waits =
            lacks_quorum || waited_ms > WAIT_MS + TIMEOUT_ROUNDS * usual_round_ms(part);
        const char *otherwise = awaits_return ? "no workers" : "running";
        return (struct activity){.state = waits ? "waiting" : otherwise,
                                 .since_ms = open->traces->pushed_ms,
                                 .silent_ms = waits ? waited_ms : 0,
                                 .misses_workers = waits};
    }
    if (closed == NULL || has_only_first_weights(part, closed))
        return (struct activity){.state = "idle", .since_ms = open->opened_ms};
    const uint64_t age_ms = age_at(now_ms, closed->closed_ms);
    const uint32_t n_lost = workers.of[WORKER_LOST];
    const bool are_all_watched =
        part->n_pushers < TRACED_WORKERS || part->n_pushers == part->rules.world_size;
    /* A recent round may be that of a worker that connects for each push. */
    const bool are_all_gone =
        are_all_watched && n_lost + workers.of[WORKER_LEFT] == part->n_pushers && age_ms > WAIT_MS;
    const uint64_t silent_ms =
        are_all_gone && n_lost > 0 ? age_ms : unusual_silence_ms(part, closed->closed_ms, now_ms);
    const bool has_workers = !awaits_return && !are_all_gone && silent_ms == 0;
    return (struct activity){.state = has_workers ? "running" : "no workers",
                             .since_ms = closed->closed_ms,
                             .silent_ms = silent_ms};
}

/* When a worker last began a micro-batch or worked on a checkpoint. 0: none does so now. */
static uint64_t last_work_ms(const struct elastic_job *elastic)
{
    uint64_t work_ms = elastic->save.saver != NULL ? elastic->save.saver->presence.seen_ms : 0;
    for (size_t i = 0; i < elastic->n_workers; i++)
        if (elastic->workers[i]->is_computing)
            work_ms = MAX(work_ms, elastic->workers[i]->heard_ms);
    return work_ms;
}

static bool is_coordinated_elsewhere(const struct elastic_job *elastic)
{
    const struct checkpoint *current = &elastic->checkpoints.current;
    const bool is_outdated =
        current->blobs == NULL ? elastic->is_replica : elastic->saved_step > current->step;
    return elastic->n_workers == 0 && is_outdated;
}

static struct activity elastic_job_activity(const struct elastic_job *elastic, uint64_t now_ms,
                                            bool store_is_full)
{
    const struct part *part = job_main_part(elastic->part->job);
    const struct round *open = round_open(part);
    const uint64_t pushed_ms = open->pushes > 0 ? open->traces->pushed_ms : open->opened_ms;
    if (elastic_job_is_finished(elastic))
        return finished_at(part, pushed_ms);
    if (is_coordinated_elsewhere(elastic))
        return (struct activity){.state = ON_OTHER_SERVER, .since_ms = elastic->left_ms};
    if (elastic->disputed_until != 0)
        return (struct activity){
            .state = "stopped", .since_ms = pushed_ms, .silent_ms = age_at(now_ms, pushed_ms)};
    const bool lacks_space = store_is_full && elastic->part->rules.durability == DURABILITY_SERVER;
    const char *reason = lacks_space ? RECORD_STORE_IS_FULL : NULL;
    /* Idle time is measured from the last push, so workers in a crash loop do not reset it. */
    if (elastic->n_workers == 0)
        return (struct activity){.state = "no workers",
                                 .reason = reason,
                                 .since_ms = elastic->left_ms,
                                 .silent_ms = unusual_silence_ms(part, pushed_ms, now_ms)};
    const uint64_t work_ms = lacks_space ? 0 : last_work_ms(elastic);
    const uint64_t progress_ms = MAX(pushed_ms, work_ms);
    const uint64_t silent_ms = unusual_silence_ms(part, progress_ms, now_ms);
    return (struct activity){.state = lacks_space || silent_ms > 0 ? "waiting" : "running",
                             .reason = reason,
                             .since_ms = progress_ms,
                             .silent_ms = silent_ms};
}

struct activity activity_of(const struct part *part, uint64_t now_ms, bool store_is_full)
{
    if (part->deleted)
        return (struct activity){.state = "deleted", .since_ms = now_ms};
    if (part->starved_ms != 0)
        return (struct activity){.state = "no memory",
                                 .reason = PART_LACKS_MEMORY,
                                 .since_ms = part->starved_ms,
                                 .silent_ms = age_at(now_ms, part->starved_ms)};
    if (!part->is_elastic)
        return plain_activity(part, now_ms);
    if (part->job->elastic != NULL)
        return elastic_job_activity(part->job->elastic, now_ms, store_is_full);
    if (part->kind == PART_GRADIENT_SHARD)
        return (struct activity){.state = ON_OTHER_SERVER, .since_ms = part->created_ms};
    return (struct activity){
        .state = "cannot resume",
        .reason = "the checkpoint was deleted. `gradfoldctl delete` frees the name of the job",
        .since_ms = part->created_ms};
}

void workers_write(struct text *out, const struct round *round, uint32_t most,
                   bool is(const struct round *, uint32_t))
{
    uint32_t n = 0;
    for (uint32_t worker = 0; worker < round->part->rules.world_size && n < most; worker++) {
        if (!is(round, worker))
            continue;
        if (n++ > 0)
            text_add(out, ",");
        text_uint(out, worker);
    }
}
