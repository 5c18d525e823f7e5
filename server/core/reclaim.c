/* Takes memory back for a part that needs it. Whatever hurts least goes first:
 *
 * 1. what jobs whose workers are gone have reserved, and do not use;
 * 2. the parts of these jobs that would not survive a restart;
 * 3. jobs that have ended.
 *
 * Of two equal ones, the job that was used last stays. For NEED_OPTIONAL, only jobs that have ended
 * lose parts. The stored pushes and sums of an unfinished job are never taken: its workers may only be
 * computing, and the server may have the only copy of their model. For that reason, a job that
 * holds weights loses only its unused reservation, even if it has ended. */
#include "core/reclaim.h"

#include <string.h>

#include "core/elastic/tombstones.h"
#include "core/requests/delete_job.h"
#include "core/requests/interrupted.h"
#include "core/rounds/admission.h"
#include "core/rounds/memory.h"
#include "core/rounds/results.h"
#include "core/state.h"

static const char part_was_needed[] = "the part was deleted, because a job needed its memory";

enum loss {
    LOSS_UNUSED_RESERVATION,
    LOSS_UNSTORED_PART,
    LOSS_ENDED_JOB,
    LOSS_NONE
};

static enum loss next_loss(const struct core *core, const struct part *part, enum need need)
{
    const struct job *job = part->job;
    if (job_is_gone(core, job) && !job->is_shrunk)
        return LOSS_UNUSED_RESERVATION;
    if (!part_is_expendable(core, part) || (need == NEED_OPTIONAL && job->ended_ms == 0))
        return LOSS_NONE;
    return part->rules.durability == DURABILITY_MEMORY ? LOSS_UNSTORED_PART : LOSS_ENDED_JOB;
}

static void shrink_job(struct core *core, struct job *job)
{
    job->is_shrunk = true;
    list_each (link, &job->parts) {
        struct part *part = list_entry(link, struct part, of_job);
        interrupted_end_all(core, part);
        results_free_spare(core, part);
        const struct reservation reservation = admission_used_reservation(part);
        admission_set_reservation(core, part, &reservation);
    }
}

static void take_part(struct core *core, struct update *update, struct part *part, const char *why)
{
    const char *job = part->job->name;
    if (part->kind == PART_CHECKPOINT) /* any token can cause this, so no other name is evicted */
        tombstones_note(core, (struct name_scope){job, strlen(job) + 1}, job, part->uid,
                        TOMBSTONE_DELETED);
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
        take_part(core, update, list_entry(link, struct part, of_job),
                  job->ended_ms != 0 ? "the job had ended, and was deleted to free its memory"
                                     : part_was_needed);
}

/* Returns false if no memory can be reclaimed. */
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
        take_part(core, update, victim, part_was_needed);
    else if (smallest != LOSS_NONE)
        take_job(core, update, victim->job);
    return smallest != LOSS_NONE;
}

/* Chooses among the jobs that may be deleted: an ended job first, then the least recently used
 * one. */
static struct job *oldest_expendable_job(const struct core *core)
{
    struct job *oldest = NULL;
    list_each (link, &core->jobs) {
        struct job *job = list_entry(link, struct job, link);
        if (!job_is_expendable(core, job))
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
    while (memory->need != NEED_NONE && memory_is_overcommitted(memory) &&
           take_least(core, update, memory->need))
        ;
    while (memory->wanted > 0 && !memory_can_lend(memory, memory->wanted) &&
           take_least(core, update, NEED_OPTIONAL))
        ;
    memory->need = NEED_NONE;
    memory->wanted = 0;
    if (core->has_too_many_jobs && oldest_expendable_job(core) != NULL)
        take_job(core, update, oldest_expendable_job(core));
    core->has_too_many_jobs = false;
}

void reclaim_old_jobs(struct core *core, struct update *update)
{
    list_each (link, &core->jobs) {
        struct job *job = list_entry(link, struct job, link);
        if (job->ended_ms != 0 && core->now_ms - job->ended_ms > ENDED_JOB_MS &&
            job_is_expendable(core, job))
            take_job(core, update, job);
    }
}
