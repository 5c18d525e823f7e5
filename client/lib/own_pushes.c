#include "lib/own_pushes.h"

#include <inttypes.h>
#include <stdlib.h>
#include <string.h>

#include "lib/failed_pushes.h"
#include "lib/pull.h"
#include "lib/push.h"
#include "link/report.h"

/* An asynchronous push that is not final, or any push that has got GF_CONFLICT. The handle and the
 * operation each have a reference. */
struct earlier_push {
    struct list entry; /* in client.earlier_pushes, until the push has counted or is seen */
    atomic_uint references;
    atomic_bool is_seen;
    uint64_t round;
    uint64_t sequence;
    uint32_t worker;
    bool is_final;
    gf_error failure;           /* GF_OK: the push is in flight */
    struct job_address address; /* the texts lie behind this structure */
};

/* -- Earlier pushes -- */

static void earlier_push_release(struct earlier_push *push)
{
    if (push != NULL && atomic_fetch_sub(&push->references, 1) == 1)
        free(push);
}

static void earlier_push_forget(struct earlier_push *push)
{
    list_remove(&push->entry);
    earlier_push_release(push);
}

void own_pushes_free(gf_client *client)
{
    list_each (entry, &client->earlier_pushes)
        earlier_push_forget(list_entry(entry, struct earlier_push, entry));
    failed_pushes_free(client);
}

static gf_code earlier_push_add(gf_op *op, gf_error *error)
{
    const Gradfold__V1__Push *message = push_message(op->push);
    const struct job_address address = push_address(op->push);
    struct earlier_push *push = malloc(sizeof *push + job_address_text_bytes(address));
    if (push == NULL)
        return report(error, GF_CLIENT_NO_MEMORY, "no memory for a push");
    atomic_init(&push->references, 2);
    atomic_init(&push->is_seen, false);
    push->round = message->round;
    push->sequence = message->sequence;
    push->worker = message->worker;
    push->is_final = message->final;
    report_ok(&push->failure);
    push->address = job_address_copy(address, (char *)(push + 1));
    list_append(&op->client->earlier_pushes, &push->entry);
    op->watched = push;
    return GF_OK;
}

static bool precedes(const struct earlier_push *push, const struct request *final)
{
    const Gradfold__V1__Push *message = push_message(final);
    return !push->is_final && push->round == message->round && push->worker == message->worker &&
           job_addresses_are_equal(push->address, push_address(final));
}

/* A pull after GF_CONFLICT makes the server count the push of a vanished worker. Only a program
 * that has seen the error can decide that, because the push may be one of another run. */
static void forget_seen_pushes(gf_client *client)
{
    list_each (entry, &client->earlier_pushes) {
        struct earlier_push *push = list_entry(entry, struct earlier_push, entry);
        const bool is_seen = atomic_load(&push->is_seen);
        if (is_seen && push->failure.code == GF_CONFLICT) {
            struct own_rounds *own = known_jobs_own_rounds(client, push->address, false);
            if (own != NULL && own->submitted.round == push->round)
                own->conflict = CONFLICT_SEEN;
        }
        if (is_seen || (push->is_final && atomic_load(&push->references) == 1))
            earlier_push_forget(push);
    }
}

/* NOLINTBEGIN(clang-analyzer-unix.Malloc): the entries that were freed have left the list */
static gf_code name_earlier_pushes(gf_op *op, gf_error *error)
{
    size_t n = 0;
    forget_seen_pushes(op->client);
    list_each (entry, &op->client->earlier_pushes)
        n += precedes(list_entry(entry, struct earlier_push, entry), op->push);
    if (n == 0)
        return GF_OK;
    uint64_t *sequences = malloc(n * sizeof *sequences), *next = sequences;
    if (sequences == NULL)
        return report(error, GF_CLIENT_NO_MEMORY, "no memory for a push");
    list_each (entry, &op->client->earlier_pushes) {
        const struct earlier_push *push = list_entry(entry, struct earlier_push, entry);
        if (precedes(push, op->push))
            *next++ = push->sequence;
    }
    push_set_after(op->push, sequences, n);
    return GF_OK;
}
/* NOLINTEND(clang-analyzer-unix.Malloc) */

/* The server knows only that an earlier push is missing, and the handle knows why. A push whose
 * operation is freed has no other way to the program, so this error is the last word about it. */
static void explain_refused_final(gf_client *client, struct request *final)
{
    bool is_explained = false;
    list_each (entry, &client->earlier_pushes) {
        struct earlier_push *push = list_entry(entry, struct earlier_push, entry);
        const gf_error *failure = &push->failure;
        if (failure->code == GF_OK || !precedes(push, final))
            continue;
        /* These codes would say that the round has, or may have, a final push of the worker. */
        const bool misleads = failure->code == GF_CONFLICT ||
                              failure->code == GF_DEADLINE_EXCEEDED ||
                              failure->code == GF_CLIENT_CANCELLED;
        if (!is_explained)
            report(&final->outcome, misleads ? GF_INVALID_ARGUMENT : failure->code,
                   "cannot make worker %" PRIu32 " final in round %" PRIu64
                   ": its earlier push with the sequence %" PRIu64 " has failed: %.300s. "
                   "Handle that error, and repeat the final push",
                   push->worker, push->round, push->sequence, failure->message);
        is_explained = true;
        if (atomic_load(&push->references) == 1)
            atomic_store(&push->is_seen, true);
    }
}

/* -- The last push of a part -- */

static bool is_same_push(const struct own_round *own, struct own_round push)
{
    return own->exists && own->round == push.round && own->worker == push.worker;
}

static void note_submitted(struct own_rounds *own, const Gradfold__V1__Push *message)
{
    if (own->submitted.round != message->round)
        own->conflict = CONFLICT_NONE;
    own->submitted = (struct own_round){true, message->round, message->worker};
}

/* After a refusal, a pull means what it has meant before. After a conflict, the round has a push of
 * the worker, and after a timeout it may have one. */
void own_rounds_note_ended(struct own_rounds *own, struct own_round push, gf_code code)
{
    const bool is_refused = code != GF_OK && code != GF_CONFLICT && code != GF_ALREADY_EXISTS &&
                            code != GF_DEADLINE_EXCEEDED && code != GF_CLIENT_CANCELLED;
    const bool is_current = own->submitted.round == push.round;
    if (code == GF_CONFLICT && is_current && own->conflict == CONFLICT_NONE)
        own->conflict = CONFLICT_UNSEEN;
    if (!is_refused)
        own->standing = push;
    else if (is_same_push(&own->submitted, push))
        own->submitted = own->standing;
}

/* A restarted server has forgotten which connection has pushed to the open round. So the pulls that
 * wait behind the push must name the round if they are sent again. */
static void note_open_round(gf_client *client, const struct request *push)
{
    struct own_rounds *own = known_jobs_own_rounds(client, push_address(push), false);
    if (own == NULL || !own->holds_weights)
        return;
    gf_push_result result;
    push_result(push, &result);
    if (own->submitted.exists && own->submitted.round > result.round)
        return;
    own->submitted = (struct own_round){true, result.round, push_message(push)->worker};
    own->standing = own->submitted;
    own->conflict = CONFLICT_NONE;
    list_each (entry, &push->link->open_pulls) {
        struct request *pull = list_entry(entry, struct request, open);
        if (pull->order > push->order &&
            job_addresses_are_equal(pull_address(pull), push_address(push)))
            pull_set_own_push(pull, result.round, own->submitted.worker, false);
    }
}

/* The next push to the open round tells the server that it cannot have counted before this round. */
static void note_begun_round(gf_client *client, const struct request *push)
{
    struct own_rounds *own = known_jobs_own_rounds(client, push_address(push), false);
    gf_push_result result;
    push_result(push, &result);
    if (own != NULL && own->begun_round < result.round)
        own->begun_round = result.round;
}

/* Another client's repeat with a new sequence could count twice. For spread weights,
 * lib/held_op.c adds the sequence to the message. */
static void name_drawn_sequence(struct request *push)
{
    const gf_error plain = push->outcome;
    if (plain.code == GF_DEADLINE_EXCEEDED && push_has_drawn_sequence(push) && !push->is_for_share)
        report(&push->outcome, plain.code,
               "%.340s. The push may have counted. If this client repeats it next, it counts once. "
               "Otherwise, repeat it only with the sequence %" PRIu64,
               plain.message, push_message(push)->sequence);
}

/* -- An operation -- */

static gf_code begin_push(gf_op *op, bool is_asynchronous, gf_error *error)
{
    const Gradfold__V1__Push *message = push_message(op->push);
    gf_code code = GF_OK;
    op->push->link->owes_goodbye = true;
    struct own_rounds *own =
        known_jobs_own_rounds(op->client, push_address(op->push), message->has_round);
    if (own != NULL && own->has_pulled_version)
        push_report_version(op->push, own->pulled_version);
    if (!message->has_round)
        return GF_OK;
    if (own == NULL)
        return report(error, GF_CLIENT_NO_MEMORY, "no memory for a push");
    if (message->final)
        code = name_earlier_pushes(op, error);
    else if (is_asynchronous)
        code = earlier_push_add(op, error);
    if (code == GF_OK)
        note_submitted(own, message);
    return code;
}

static gf_code own_pushes_begin(gf_op *op, bool is_asynchronous, gf_error *error)
{
    const gf_code code = op->push != NULL ? begin_push(op, is_asynchronous, error) : GF_OK;
    if (code == GF_OK && op->push != NULL)
        failed_pushes_match(op->client, op->push);
    if (code != GF_OK || op->pull == NULL)
        return code;
    const struct own_rounds *own = known_jobs_own_rounds(op->client, pull_address(op->pull), false);
    if (own != NULL && own->submitted.exists) {
        if (own->conflict == CONFLICT_UNSEEN)
            forget_seen_pushes(op->client);
        pull_set_own_push(op->pull, own->submitted.round, own->submitted.worker,
                          own->conflict == CONFLICT_SEEN);
        op->pull->link->owes_goodbye = true;
    }
    return GF_OK;
}

static void own_pushes_end(gf_op *op)
{
    const Gradfold__V1__Push *message = push_message(op->push);
    const gf_error *outcome = &op->push->outcome;
    name_drawn_sequence(op->push);
    if (outcome->code == GF_OK)
        note_begun_round(op->client, op->push);
    if (!message->has_round && outcome->code == GF_OK)
        note_open_round(op->client, op->push);
    if (!message->has_round)
        return;
    if (op->watched == NULL && outcome->code == GF_CONFLICT)
        earlier_push_add(op, &op->push->outcome); /* without memory, that is the outcome */
    struct earlier_push *earlier = op->watched;
    if (earlier != NULL && outcome->code == GF_OK)
        earlier_push_forget(earlier);
    else if (earlier != NULL)
        earlier->failure = *outcome;
    if (message->n_after > 0 && outcome->code == GF_INVALID_ARGUMENT)
        explain_refused_final(op->client, op->push);
    struct own_rounds *own = known_jobs_own_rounds(op->client, push_address(op->push), false);
    if (own != NULL)
        own_rounds_note_ended(own, (struct own_round){true, message->round, message->worker},
                              outcome->code);
}

/* A program repeats the whole call also if only its pull has failed. */
static void own_pushes_note_failure(gf_op *op)
{
    if (op->push == NULL || !push_message(op->push)->final || op->client->is_shut_down)
        return;
    const bool has_failed =
        op->push->outcome.code != GF_OK || (op->pull != NULL && op->pull->outcome.code != GF_OK);
    if (!has_failed)
        return;
    const bool is_silent =
        op->push->outcome.code == GF_OK && op->pull->outcome.code != GF_CLIENT_CANCELLED;
    op->failed = failed_pushes_add(op->client, op->push, is_silent);
    if (op->failed == nullptr)
        report(&op->push->outcome, GF_CLIENT_NO_MEMORY,
               "no memory to remember a failed push. Repeat it only with the sequence %" PRIu64,
               push_message(op->push)->sequence);
}

static void own_pushes_note_end(gf_op *op)
{
    own_pushes_note_failure(op);
    if (op->pull == NULL || op->pull->outcome.code != GF_OK)
        return;
    struct own_rounds *own = known_jobs_own_rounds(op->client, pull_address(op->pull), false);
    if (own != NULL && own->holds_weights) {
        own->has_pulled_version = true;
        own->pulled_version = pull_round(op->pull);
    }
}

static void own_pushes_note_seen(gf_op *op)
{
    struct earlier_push *earlier = op->watched;
    if (earlier != NULL)
        atomic_store(&earlier->is_seen, true);
    failed_push_note_seen(atomic_exchange(&op->failed, nullptr));
}

static void own_pushes_release(gf_op *op)
{
    earlier_push_release(op->watched);
    failed_push_release(op->failed);
}

const struct op_watcher own_pushes_watcher = {.begin = own_pushes_begin,
                                              .push_ended = own_pushes_end,
                                              .ended = own_pushes_note_end,
                                              .outcome_read = own_pushes_note_seen,
                                              .free = own_pushes_release};
