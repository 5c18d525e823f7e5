/* A *dispute* is a conflict with a push of another client that is still connected:
 *
 * 1. The refusal waits, and the server reads nothing more from the client of the second push.
 * 2. ACTION_PROBE asks whether the other client's machine still answers.
 * 3. If it does, two runs use the job, and the push gets ALREADY_EXISTS.
 * 4. If its connection ends or stays silent for DISPUTE_MS, the second client has replaced a lost
 *    one. The push gets CONFLICT, after which a restarted worker pulls and continues. */
#include "core/requests/reused_names.h"

#include <inttypes.h>

#include "core/requests/pull.h"
#include "core/requests/reply.h"
#include "core/rounds/seats.h"
#include "core/state.h"

enum {
    FRESH_ANSWER_MS = 1000 /* so that each of a worker's many pushes needs no probe of its own */
};

static struct seat_push seat_push_of(struct peer *peer, const struct push *push)
{
    /* A restarted worker cannot repeat a push to the open round, whose sequence is random. */
    return (struct seat_push){.peer = peer,
                              .worker = push->worker,
                              .round = push->round_number,
                              .may_be_awaited = push->promises_goodbye && !push->any_round};
}

/* NULL: the round is retired. */
static struct idempotency_key *key_of(const struct push *push)
{
    const struct round *round = round_find(push->part, push->round_number);
    return round == NULL ? NULL : idempotency_keys_find(&round->keys, push->worker, push->sequence);
}

static bool repeats_run(const struct push *push)
{
    return push->round_number == 0 && seats_run_is_over(push->part) && key_of(push) != NULL;
}

static void refuse_as_in_use(struct error *error, const struct part *part, const char *why)
{
    error_set(error, CODE_ALREADY_EXISTS, NAME_IN_USE, part->job->name, why,
              job_advise_new_run(part->job).text);
}

/* -- Accepted and repeated pushes -- */

void reuse_note_accepted(struct core *core, struct update *update, struct peer *peer,
                         const struct push *push)
{
    const bool was_over = seats_run_is_over(push->part);
    seats_note_push(push->part, seat_push_of(peer, push));
    struct round *first = was_over ? round_find(push->part, 0) : NULL;
    if (first != NULL) /* the run goes on, so whoever repeats round 0 has only restarted */
        pull_answer_ready(core, update, first);
}

static void note_repeat_of_run(struct core *core, struct update *update, struct peer *peer,
                               const struct push *push)
{
    struct part *part = push->part;
    struct round *first = round_find(part, 0);
    seats_note_repeat_of_run(part, seat_push_of(peer, push), key_of(push));
    if (part->n_repeated < first->keys.count)
        return;
    seats_resume_run(part);
    pull_answer_ready(core, update, first);
}

static void note_repeat(struct core *core, struct update *update, struct peer *peer,
                        const struct push *push)
{
    struct part *part = push->part;
    struct idempotency_key *key = key_of(push);
    if (key != NULL && key->refused_for == peer_mark(peer))
        key->refused_for = 0;
    if (repeats_run(push)) {
        note_repeat_of_run(core, update, peer, push);
        return;
    }
    const bool had_absent = part->n_absent > 0;
    const bool confirms = push->final || !round_worker_final(round_open(part), push->worker);
    seats_note_repeat(part, seat_push_of(peer, push), confirms);
    if (had_absent)
        pull_resume_round(core, update, part);
}

/* -- Conflicts -- */

static void refuse_other_run(struct core *core, struct update *update, struct reply *reply,
                             const struct push *push)
{
    struct error *error = &reply->error;
    seats_note_repeat_of_run(push->part, seat_push_of(reply->peer, push), NULL);
    refuse_as_in_use(error, push->part, RUN_HAS_OTHER_PUSHES);
    pull_refuse_all(core, update, round_find(push->part, 0), error->code, error->message);
}

static void note_conflict(struct core *core, struct update *update, struct part *part,
                          struct seat_push push)
{
    const bool had_absent = part->n_absent > 0;
    seats_note_conflict(part, push);
    if (had_absent)
        pull_resume_round(core, update, part);
}

/* The connection of another client that has last acted as the worker. NULL: there is none. */
static struct peer *other_holder(const struct seat *seat, const struct peer *peer)
{
    if (seat == NULL || seat->client == 0 || seat->client == peer_client(peer))
        return NULL;
    return seat->peer;
}

static void begin_dispute(struct core *core, struct update *update, const struct reply *reply,
                          const struct push *push, struct peer *holder)
{
    struct intake *intake = &reply->peer->intake;
    if (reply != &intake->reply)
        intake->reply = *reply;
    intake->state = INTAKE_DISPUTED;
    intake->dispute =
        (struct dispute){.since_ms = core->now_ms,
                         .round = push->round_number,
                         .worker = push->worker,
                         .may_be_awaited = seat_push_of(reply->peer, push).may_be_awaited};
    part_ref(push->part);
    list_append(&core->disputes, &intake->link);
    intake->action = (struct action){.kind = ACTION_PROBE, .peer = holder};
    list_append(&update->actions, &intake->action.link);
}

static bool has_answered(const struct peer *holder, uint64_t since_ms)
{
    return holder->answered_ms > 0 && holder->answered_ms + FRESH_ANSWER_MS >= since_ms;
}

static void refuse_for_holder(struct reply *reply)
{
    const char *why = "another client that is still connected has made a different push with this "
                      "round, worker and sequence";
    if (reply->part->rules.holds_weights)
        error_set(&reply->error, CODE_ALREADY_EXISTS,
                  "%s, and that one counts. Give each process a worker number of its own", why);
    else
        refuse_as_in_use(&reply->error, reply->part, why);
}

/* Returns false if the refusal has to wait. */
static bool settle_conflict(struct core *core, struct update *update, struct reply *reply,
                            const struct push *push)
{
    struct idempotency_key *key = key_of(push);
    struct peer *holder = other_holder(seat_of(push->part, push->worker), reply->peer);
    if (key != NULL)
        key->refused_for = peer_mark(reply->peer);
    if (repeats_run(push)) {
        refuse_other_run(core, update, reply, push);
    } else if (holder == NULL) {
        note_conflict(core, update, push->part, seat_push_of(reply->peer, push));
    } else if (has_answered(holder, core->now_ms)) {
        refuse_for_holder(reply);
    } else {
        begin_dispute(core, update, reply, push, holder);
        return false;
    }
    return true;
}

void reuse_answer_uncounted(struct core *core, struct update *update, struct reply *reply,
                            const struct push *push, const struct idempotency_key *repeated)
{
    const bool is_plain = push->part->kind == PART_PLAIN;
    if (is_plain && repeated == NULL && reply->error.code == CODE_CONFLICT) {
        if (!settle_conflict(core, update, reply, push))
            return;
    }
    struct peer *peer = reply->peer;
    reply_not_counted(core, update, reply, push->worker, push->round_number, repeated);
    if (is_plain && repeated != NULL)
        note_repeat(core, update, peer, push);
}

/* -- Disputes -- */

static struct intake *intake_in(struct list *link)
{
    return list_entry(link, struct intake, link);
}

void dispute_forget(struct peer *peer)
{
    struct intake *intake = &peer->intake;
    if (intake->state != INTAKE_DISPUTED)
        return;
    struct part *part = intake->reply.part;
    if (part->deleted)
        intake->reply.part = NULL;
    intake->state = INTAKE_NONE;
    list_remove(&intake->link);
    part_unref(part);
}

/* Returns false if the refusal still has to wait. */
static bool decide_dispute(struct core *core, struct update *update, struct peer *peer)
{
    const struct dispute *dispute = &peer->intake.dispute;
    struct reply *reply = &peer->intake.reply;
    struct seat *seat = seat_of(reply->part, dispute->worker);
    const struct peer *holder = other_holder(seat, peer);
    if (core->stopping) {
        error_set(&reply->error, CODE_UNAVAILABLE, "the server is stopping");
    } else if (reply->part->deleted) {
        error_set(&reply->error, CODE_NOT_FOUND, "the job was deleted");
    } else if (holder != NULL && has_answered(holder, dispute->since_ms)) {
        refuse_for_holder(reply);
    } else if (holder != NULL && core->now_ms < dispute->since_ms + DISPUTE_MS) {
        return false;
    } else {
        if (holder != NULL)
            seat_detach(seat);
        note_conflict(
            core, update, reply->part,
            (struct seat_push){peer, dispute->worker, dispute->round, dispute->may_be_awaited});
    }
    return true;
}

void disputes_decide(struct core *core, struct update *update)
{
    list_each (link, &core->disputes) {
        struct intake *intake = intake_in(link);
        struct peer *peer = list_entry(intake, struct peer, intake);
        if (!decide_dispute(core, update, peer))
            continue;
        dispute_forget(peer);
        reply_name_push(&intake->reply, intake->dispute.worker);
        reply_send(core, update, &intake->action, &intake->reply);
    }
}

uint64_t disputes_wake_ms(const struct core *core)
{
    struct list *first = list_first(&core->disputes);
    return first != NULL ? intake_in(first)->dispute.since_ms + DISPUTE_MS : NO_WAKE;
}
