#include "lib/own_pushes.h"

#include <inttypes.h>
#include <stdlib.h>
#include <string.h>

#include "lib/pull.h"
#include "lib/push.h"
#include "link/report.h"

/* An asynchronous push that is not final. The handle and the operation each have a reference. */
struct earlier_push {
    struct list entry; /* in client.earlier_pushes, until the push has counted or is seen */
    atomic_uint references;
    atomic_bool is_seen;
    uint64_t round;
    uint64_t sequence;
    uint32_t worker;
    gf_error failure;           /* GF_OK: the push is in flight */
    struct job_address address; /* the texts lie behind this structure */
};

static struct job_address address_of(const struct request *push)
{
    const Gradfold__V1__Push *message = push_message(push);
    return (struct job_address){push->link, message->job, message->part};
}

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
}

static gf_code earlier_push_add(gf_op *op, gf_error *error)
{
    const Gradfold__V1__Push *message = push_message(op->push);
    const struct job_address address = address_of(op->push);
    struct earlier_push *push = malloc(sizeof *push + job_address_text_bytes(address));
    if (push == NULL)
        return report(error, GF_CLIENT_NO_MEMORY, "no memory for a push");
    atomic_init(&push->references, 2);
    atomic_init(&push->is_seen, false);
    push->round = message->round;
    push->sequence = message->sequence;
    push->worker = message->worker;
    report_ok(&push->failure);
    push->address = job_address_copy(address, (char *)(push + 1));
    list_append(&op->client->earlier_pushes, &push->entry);
    op->watched = push;
    return GF_OK;
}

static bool precedes(const struct earlier_push *push, const struct request *final)
{
    const Gradfold__V1__Push *message = push_message(final);
    return push->round == message->round && push->worker == message->worker &&
           job_addresses_are_equal(push->address, address_of(final));
}

static gf_code name_earlier_pushes(gf_op *op, gf_error *error)
{
    size_t n = 0;
    list_each (entry, &op->client->earlier_pushes) {
        struct earlier_push *push = list_entry(entry, struct earlier_push, entry);
        if (atomic_load(&push->is_seen))
            earlier_push_forget(push);
        else
            n += precedes(push, op->push);
    }
    if (n == 0)
        return GF_OK;
    uint64_t *sequences = malloc(n * sizeof *sequences), *next = sequences;
    if (sequences == NULL)
        return report(error, GF_CLIENT_NO_MEMORY, "no memory for a push");
    /* NOLINTNEXTLINE(clang-analyzer-unix.Malloc): the entries that were freed have left the list */
    list_each (entry, &op->client->earlier_pushes) {
        const struct earlier_push *push = list_entry(entry, struct earlier_push, entry);
        if (precedes(push, op->push))
            *next++ = push->sequence;
    }
    push_set_after(op->push, sequences, n);
    return GF_OK;
}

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
        const bool is_refusal =
            failure->code != GF_DEADLINE_EXCEEDED && failure->code != GF_CLIENT_CANCELLED;
        if (!is_explained)
            report(&final->outcome, is_refusal ? failure->code : GF_INVALID_ARGUMENT,
                   "cannot make worker %" PRIu32 " final in round %" PRIu64
                   ": its earlier push with the sequence %" PRIu64 " has failed: %.380s",
                   push->worker, push->round, push->sequence, failure->message);
        is_explained = true;
        if (atomic_load(&push->references) == 1)
            earlier_push_forget(push);
    }
}

/* -- The last push of a part -- */

static bool is_same_push(const struct own_round *own, const Gradfold__V1__Push *message)
{
    return own->exists && own->round == message->round && own->worker == message->worker;
}

static void note_submitted(struct own_rounds *own, const Gradfold__V1__Push *message)
{
    own->has_conflict &= own->submitted.round == message->round;
    own->submitted = (struct own_round){true, message->round, message->worker};
}

/* After a refusal, a pull means what it has meant before. After a conflict, the round has a push of
 * the worker, and after a timeout it may have one. */
static void note_ended(struct own_rounds *own, const Gradfold__V1__Push *message, gf_code code)
{
    const bool is_refused = code != GF_OK && code != GF_CONFLICT && code != GF_ALREADY_EXISTS &&
                            code != GF_DEADLINE_EXCEEDED && code != GF_CLIENT_CANCELLED;
    own->has_conflict |= code == GF_CONFLICT && own->submitted.round == message->round;
    if (!is_refused)
        own->standing = (struct own_round){true, message->round, message->worker};
    else if (is_same_push(&own->submitted, message))
        own->submitted = own->standing;
}

/* -- An operation -- */

static gf_code begin_push(gf_op *op, bool is_asynchronous, gf_error *error)
{
    const Gradfold__V1__Push *message = push_message(op->push);
    gf_code code = GF_OK;
    op->push->link->owes_goodbye = true;
    if (!message->has_round)
        return GF_OK;
    struct own_rounds *own = known_jobs_own_rounds(op->client, address_of(op->push), true);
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
    if (code != GF_OK || op->pull == NULL)
        return code;
    const struct own_rounds *own = known_jobs_own_rounds(op->client, pull_address(op->pull), false);
    if (own != NULL && own->submitted.exists) {
        pull_set_own_push(op->pull, own->submitted.round, own->submitted.worker, own->has_conflict);
        op->pull->link->owes_goodbye = true;
    }
    return GF_OK;
}

static void own_pushes_end(gf_op *op)
{
    struct earlier_push *earlier = op->watched;
    const Gradfold__V1__Push *message = push_message(op->push);
    const gf_error *outcome = &op->push->outcome;
    if (!message->has_round)
        return;
    if (earlier != NULL && outcome->code == GF_OK)
        earlier_push_forget(earlier);
    else if (earlier != NULL)
        earlier->failure = *outcome;
    if (message->n_after > 0 && outcome->code == GF_INVALID_ARGUMENT)
        explain_refused_final(op->client, op->push);
    struct own_rounds *own = known_jobs_own_rounds(op->client, address_of(op->push), false);
    if (own != NULL)
        note_ended(own, message, outcome->code);
}

static void own_pushes_note_seen(gf_op *op)
{
    struct earlier_push *earlier = op->watched;
    if (earlier != NULL)
        atomic_store(&earlier->is_seen, true);
}

static void own_pushes_release(gf_op *op)
{
    earlier_push_release(op->watched);
}

const struct op_watcher own_pushes_watcher = {.begin = own_pushes_begin,
                                              .push_ended = own_pushes_end,
                                              .outcome_read = own_pushes_note_seen,
                                              .free = own_pushes_release};
