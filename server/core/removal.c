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
    list_each (link, &part->rounds)
        pull_refuse_all(core, update, list_entry(link, struct round, link), code, why);
}

/* A round that closes and a request that deletes its part can meet in one step. The record of the
 * round lies in the memory of the round. */
static void drop_records(struct core *core, const struct part *part)
{
    list_each (link, &core->records)
        if (list_entry(link, struct record, link)->part == part->id)
            list_remove(link);
}

/* A round that is being folded or stored is freed when that has ended. */
void remove_part(struct core *core, struct part *part)
{
    parts_remove(core, part);
    part->deleted = true;
    drop_records(core, part);
    list_each (link, &part->rounds) {
        struct round *round = list_entry(link, struct round, link);
        heap_remove(&core->graces, &round->grace);
        if (round->batch == NULL && !round->storing)
            round_free(core, round);
    }
    results_free_spare(core, part);
    interrupted_end_all(core, part);
    list_append(&core->deleted_parts, &part->link);
    record_add(core, part, &part->record, (struct record){.kind = RECORD_GONE});
}

/* only: NULL for all parts */
static void remove_parts(struct core *core, struct update *update, const struct job *job,
                         const struct part *only)
{
    list_each (link, &job->parts) {
        struct part *part = list_entry(link, struct part, of_job);
        if (only != NULL && part != only)
            continue;
        refuse_waiting(core, update, part, CODE_NOT_FOUND, "the job was deleted");
        remove_part(core, part);
    }
}

bool remove_ended_job(struct core *core, struct update *update, uint64_t before_ms)
{
    const struct job *first = memory_ended_job(core, before_ms);
    if (first == NULL)
        return false;
    remove_parts(core, update, first, NULL);
    core->stats.jobs_removed++;
    return true;
}

bool remove_expendable_part(struct core *core, struct update *update)
{
    const struct part *part = memory_expendable_part(core);
    if (part != NULL)
        remove_parts(core, update, part->job, part);
    return part != NULL;
}

/* Without room for the record, the next server takes the job for one that goes on. */
static void end_job(struct core *core, struct part *part, uint64_t now_ms)
{
    if (part->job->ended_ms == 0 && record_check_room(core, part, NULL) == CODE_OK)
        record_add(core, part, &part->record,
                   (struct record){.kind = RECORD_ENDED, .round = round_open(part)->number});
    part->job->ended_ms = now_ms;
}

void remove_job_request(struct core *core, const struct event *event, struct update *update,
                        struct reply *reply)
{
    struct part *named = parts_need(core, event->job, event->part, reply);
    if (named != NULL && event->when_needed)
        end_job(core, named, event->now_ms);
    else if (named != NULL)
        remove_parts(core, update, named->job, event->part == NULL ? NULL : named);
}

void remove_peer(struct core *core, struct peer *peer, uint64_t now_ms)
{
    interrupted_keep(core, peer, now_ms);
    list_each (link, &peer->pulls)
        pull_end(core, list_entry(link, struct pull, peer_link), false);
}

void remove_all_requests(struct core *core, struct update *update)
{
    core->stopping = true;
    list_each (link, &core->parts) {
        struct part *part = list_entry(link, struct part, link);
        refuse_waiting(core, update, part, CODE_UNAVAILABLE, "the server is stopping");
        results_free_spare(core, part);
    }
}
