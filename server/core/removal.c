/* What ends before it is done: a deleted part, a lost connection, and everything when the server
 * stops. */
#include "core/interrupted.h"
#include "core/state.h"

static void refuse_waiting(struct core *core, struct update *update, struct part *part,
                           enum code code, const char *why)
{
    list_each (link, &part->intakes) {
        struct intake *intake = list_entry(link, struct intake, link);
        intake_refuse(core, update, list_entry(intake, struct peer, intake), code, why);
    }
    struct round *round = round_open(part); /* pulls of closed rounds still get their sums */
    while (round_before(round) != NULL && round_before(round)->state != ROUND_CLOSED)
        round = round_before(round);
    for (struct list *link = &round->link; link != &part->rounds; link = link->next)
        pull_refuse_all(core, update, list_entry(link, struct round, link));
}

/* A round that closes and a request that deletes its part can meet in one step. The record of the
 * round lies in the memory of the round. */
static void drop_records(struct core *core, const struct part *part)
{
    list_each (link, &core->records)
        if (list_entry(link, struct record, link)->part == part->id)
            list_remove(link);
}

/* A round that is being folded or stored is freed when that has ended. Returns false if the part
 * needs another step: this one has freed enough, or pulls still have to get their sums. */
static bool free_rounds(struct core *core, struct part *part)
{
    bool is_done = true;
    list_each (link, &part->rounds) {
        struct round *round = list_entry(link, struct round, link);
        if (core->frees >= STEP_FREES)
            return false;
        is_done &= list_empty(&round->pulls);
        round_cancel_fold(round);
        if (round->batch != NULL || round->storing || !list_empty(&round->pulls))
            continue;
        core->frees += FREES_PER_ROUND + (int64_t)(round_list_bytes(round) / BYTES_PER_FREE);
        round_free(core, round);
    }
    return is_done;
}

void remove_unfreed(struct core *core)
{
    list_each (link, &core->unfreed_parts) {
        struct part *part = list_entry(link, struct part, of_job);
        if (core->frees >= STEP_FREES)
            return;
        if (!free_rounds(core, part))
            continue;
        core->frees += FREES_PER_ROUND + (int64_t)(part->tape_bytes / BYTES_PER_FREE);
        results_free_spare(core, part);
        list_remove(link);
        part_unref(part);
    }
    while (core->frees < STEP_FREES && !list_empty(&core->unfreed_pushes))
        push_end_soon(core, list_entry(core->unfreed_pushes.next, struct push, link));
}

/* Call free_deleted() after the last part. */
static void delete_part(struct core *core, struct part *part)
{
    struct round *round = round_open(part);
    parts_remove(core, part);
    part->deleted = true;
    for (; round != NULL && round->state == ROUND_OPEN; round = round_before(round))
        heap_remove(&core->graces, &round->grace);
    part_ref(part);
    list_append(&core->unfreed_parts, &part->of_job);
    list_append(&core->deleted_parts, &part->link);
    record_add(core, part, &part->record, (struct record){.kind = RECORD_GONE});
}

static void free_deleted(struct core *core)
{
    remove_unfreed(core);
    interrupted_end_deleted(core);
}

void remove_part(struct core *core, struct part *part)
{
    drop_records(core, part);
    delete_part(core, part);
    free_deleted(core);
}

static void refuse_and_delete(struct core *core, struct update *update, struct part *part)
{
    refuse_waiting(core, update, part, CODE_NOT_FOUND, "the job was deleted");
    delete_part(core, part);
}

static void remove_parts(struct core *core, struct update *update, const struct job *job)
{
    list_each (link, &job->parts)
        refuse_and_delete(core, update, list_entry(link, struct part, of_job));
    free_deleted(core);
}

bool remove_ended_job(struct core *core, struct update *update, uint64_t before_ms)
{
    const struct job *first = memory_ended_job(core, before_ms);
    if (first == NULL)
        return false;
    remove_parts(core, update, first);
    core->stats.jobs_removed++;
    return true;
}

void remove_expended_parts(struct core *core, struct update *update)
{
    core->has_expended = false;
    list_each (link, &core->parts) {
        struct part *part = list_entry(link, struct part, link);
        if (part->expended)
            refuse_and_delete(core, update, part);
    }
    free_deleted(core);
}

/* Without room for the record of its end, the next server takes the job for one that goes on. */
void remove_job_request(struct core *core, const struct event *event, struct update *update,
                        struct reply *reply)
{
    struct part *named = parts_need(core, event->job, event->part, reply);
    if (named == NULL)
        return;
    const bool is_repeated = event->when_needed && named->job->finished_ms != 0;
    if (event->when_needed) {
        named->job->finished_ms = event->now_ms;
        if (named->job->n_users == 0)
            share_end(named->job);
    } else if (event->part == NULL) {
        list_each (link, &named->job->parts)
            drop_records(core, list_entry(link, struct part, of_job));
        remove_parts(core, update, named->job);
    } else {
        refuse_waiting(core, update, named, CODE_NOT_FOUND, "the job was deleted");
        remove_part(core, named);
    }
    if (!event->when_needed)
        record_end_again(core, named);
    else if (!is_repeated && !core->store_is_full)
        record_end(core, named->job);
}

void remove_peer(struct core *core, struct peer *peer, uint64_t now_ms)
{
    interrupted_keep(core, peer, now_ms);
    job_use(core, peer, NULL);
    list_each (link, &peer->pulls)
        pull_end(core, list_entry(link, struct pull, peer_link), false);
}

void remove_all_requests(struct core *core, struct update *update)
{
    core->stopping = true;
    list_each (link, &core->parts) {
        struct part *part = list_entry(link, struct part, link);
        refuse_waiting(core, update, part, CODE_UNAVAILABLE, "the server is stopping");
        list_each (of_part, &part->rounds)
            round_cancel_fold(list_entry(of_part, struct round, link));
        results_free_spare(core, part);
    }
}
