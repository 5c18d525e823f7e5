/* Takes memory back for a part that needs it. Whatever hurts least goes first:
 *
 * 1. what jobs whose workers are gone have reserved, and do not use;
 * 2. the parts of these jobs that would not survive a restart;
 * 3. jobs that have ended;
 * 4. the other jobs whose workers are gone, with their stored state.
 *
 * Of two equal ones, the job that was used last stays. For NEED_OPTIONAL, only jobs that have ended
 * lose parts. */
#include <string.h>

#include "core/interrupted.h"
#include "core/state.h"

enum loss {
    LOSS_UNUSED_RESERVATION,
    LOSS_UNSTORED_PART,
    LOSS_ENDED_JOB,
    LOSS_SILENT_JOB,
    LOSS_NONE
};

static enum loss next_loss(const struct core *core, const struct part *part, enum need need)
{
    const struct job *job = part->job;
    const bool is_gone = job_is_gone(core, job);
    const bool has_ended = is_gone && job->ended_ms != 0;
    if (is_gone && !job->is_shrunk)
        return LOSS_UNUSED_RESERVATION;
    if (need == NEED_OPTIONAL && !has_ended)
        return LOSS_NONE;
    if (is_gone && part->rules.durability == DURABILITY_MEMORY)
        return LOSS_UNSTORED_PART;
    if (has_ended)
        return LOSS_ENDED_JOB;
    return is_gone ? LOSS_SILENT_JOB : LOSS_NONE;
}

/* The reservation that the part needs as long as no request comes. A grace can still close its
 * round. */
static struct reservation used_reservation(const struct part *part)
{
    const struct round *open = round_open(part);
    const bool is_at_rest = open->pushes == 0 && part->n_closing == 0 && list_empty(&part->intakes);
    struct reservation reservation = {
        .sums = is_at_rest ? 0 : part->reservation.sums,
        .staging = least(part->staged_bytes, part->reservation.staging),
        .accumulators = is_at_rest ? 0 : part->reservation.accumulators,
        .keys = part->reservation.keys,
        .values = part->reservation.values};
    for (const struct round *r = open; is_at_rest && r != NULL; r = round_before(r))
        reservation.sums +=
            (r->results ? r->results->bytes : 0) + (r->residuals ? r->residuals->bytes : 0);
    reservation.sums = least(reservation.sums, part->reservation.sums);
    return reservation;
}

static void shrink_job(struct core *core, struct job *job)
{
    job->is_shrunk = true;
    list_each (link, &job->parts) {
        struct part *part = list_entry(link, struct part, of_job);
        interrupted_end_all(core, part);
        results_free_spare(core, part);
        const struct reservation reservation = used_reservation(part);
        admission_set_reservation(core, part, &reservation);
    }
}

static void take_part(struct core *core, struct update *update, struct part *part, const char *why)
{
    remove_part_in_use(core, update, part, why);
    struct lost_part *lost = &core->losses[core->n_losses++ % REMEMBERED_LOSSES];
    memcpy(lost->job, part->job->name, sizeof lost->job);
    memcpy(lost->name, part->name, strlen(part->name) + 1);
    lost->why = part->taken_for = why;
    part->taken = (struct action){.kind = ACTION_PART_TAKEN, .part = part};
    list_append(&update->actions, &part->taken.link);
    core->stats.jobs_removed += part->job->n_parts == 0;
}

static void take_job(struct core *core, struct update *update, struct job *job)
{
    list_each (link, &job->parts)
        take_part(
            core, update, list_entry(link, struct part, of_job),
            "the job was deleted to free its memory, after its workers were gone (--job-timeout)");
}

/* Returns false if nobody has anything to give. */
static bool take_least(struct core *core, struct update *update, enum need need)
{
    struct part *victim = NULL;
    enum loss smallest = LOSS_NONE;
    list_each (link, &core->parts) {
        struct part *part = list_entry(link, struct part, link);
        const enum loss loss = next_loss(core, part, need);
        if (loss < smallest ||
            (loss == smallest && victim && part->job->used_ms < victim->job->used_ms)) {
            victim = part;
            smallest = loss;
        }
    }
    if (smallest == LOSS_UNUSED_RESERVATION)
        shrink_job(core, victim->job);
    else if (smallest == LOSS_UNSTORED_PART)
        take_part(core, update, victim, "the part was deleted, because a job needed its memory");
    else if (smallest != LOSS_NONE)
        take_job(core, update, victim->job);
    return smallest != LOSS_NONE;
}

/* Of the jobs that are gone: one that has ended, and then the one that was used first. */
static struct job *oldest_gone_job(const struct core *core)
{
    struct job *oldest = NULL;
    list_each (link, &core->jobs) {
        struct job *job = list_entry(link, struct job, link);
        if (!job_is_gone(core, job))
            continue;
        const bool is_alike = oldest != NULL && (job->ended_ms == 0) == (oldest->ended_ms == 0);
        if (is_alike ? job->used_ms < oldest->used_ms : oldest == NULL || job->ended_ms != 0)
            oldest = job;
    }
    return oldest;
}

void reclaim_memory(struct core *core, struct update *update)
{
    struct memory *memory = &core->memory;
    while (memory->need != NEED_NONE && memory_is_overbooked(memory) &&
           take_least(core, update, memory->need))
        ;
    while (memory->wanted > 0 && !memory_can_lend(memory, memory->wanted) &&
           take_least(core, update, NEED_OPTIONAL))
        ;
    memory->need = NEED_NONE;
    memory->wanted = 0;
    if (core->has_too_many_jobs && oldest_gone_job(core) != NULL)
        take_job(core, update, oldest_gone_job(core));
    core->has_too_many_jobs = false;
}

void reclaim_old_jobs(struct core *core, struct update *update)
{
    list_each (link, &core->jobs) {
        struct job *job = list_entry(link, struct job, link);
        if (job->ended_ms != 0 && core->now_ms - job->ended_ms > ENDED_JOB_MS &&
            job_is_gone(core, job))
            take_job(core, update, job);
    }
}
