/* addGradAll applies a push atomically: either all of its tensors are added to the gradients of
 * their nodes, or none is. For each tensor, this is TorchLean's Tape.addGradAll. It has three
 * stages, so that every check that can refuse a push comes before any change:
 *
 * 1. Validate, when the header arrives. push.c calls grad_decide_list() of fold/tape.c, or
 *    grad_decide() for each component of a partial sum.
 *      Proved (tape.acsl): the decisions have addGradAll's order: unknown node, unknown dtype,
 *      frozen node, shape, dtype. grad_decide_list() stops at the first error.
 *    When the body is complete, commit_push() below checks the round again, because it may have
 *    changed. It also verifies the checksum, and applies the job's rule for non-finite values.
 * 2. Count. add_grad_all() below is the commit point. It stores the idempotency key, counts the
 *    contributions with slots_accept() of rounds/slots.c, adds a record for the write-ahead log,
 *    and replies ACCEPTED.
 *      Proved (slots.acsl): addGradAll_size_preserved, as "only the counts of the push's own nodes
 *      change", and foldlM_addGradAll_toIndexedAnyList_eq_add for the counts.
 *      Proved (idempotency_keys.acsl): a key is found if and only if it was inserted.
 * 3. Add. close_round.c starts a fold, usually when the round closes, because one pass over many
 *    pushes is faster than one pass for each. (in_place.c folds first, and then counts.)
 *      Proved (integers.acsl): foldlM_addGradAll_toIndexedAnyList_eq_add for the values of
 *      unweighted integer tensors, in sums_add_terms() and sums_add_terms_i32().
 *      Only tested: sums of floats and weighted sums. tests/unit/fold compares them with GMP.
 *
 * The contracts are in tests/verification/proof/contracts, and Frama-C proves them. The code that
 * connects the stages, including this file, is tested and not proved:
 * tests/verification/conformance compares the server with a proved C version of addGradAll.
 *
 * What can go wrong:
 *   1  the push is refused                 no sum changes, and its staging is freed
 *   1  the idempotency key was used        the same tensors are a DUPLICATE, others a CONFLICT
 *   2  the reply is lost                   the push stays counted, and a retry is a DUPLICATE
 *   3  a quorum closes the round before    the pushes of this worker are discarded
 *      the worker's final push */
#include "core/requests/add_grad_all.h"

#include <inttypes.h>

#include "core/requests/checkpoint_push.h"
#include "core/requests/in_place.h"
#include "core/requests/initial_weights.h"
#include "core/requests/intake.h"
#include "core/requests/new_rows.h"
#include "core/requests/pull.h"
#include "core/requests/push_check.h"
#include "core/requests/reply.h"
#include "core/requests/reused_names.h"
#include "core/requests/staging.h"
#include "core/rounds/admission.h"
#include "core/rounds/body.h"
#include "core/rounds/idempotency_keys.h"
#include "core/rounds/partial_sums.h"
#include "core/rounds/pushes.h"
#include "core/rounds/recording.h"
#include "core/rounds/round.h"
#include "core/rounds/slots.h"
#include "core/rounds/sources.h"
#include "core/rounds/weights.h"
#include "core/state.h"

static enum code check_body(const struct intake *intake, struct error *error)
{
    const struct push *push = intake->push;
    const struct body_check *check = &intake->check;
    if (check->not_stored)
        return record_refuse(error);
    if (push->digest.has_checksum) {
        uint64_t is = body_digest(check, push);
        if (is != push->digest.checksum)
            return error_set(error, CODE_CHECKSUM_MISMATCH,
                             "the body's XXH3-64 is %016" PRIx64 ", not %016" PRIx64, is,
                             push->digest.checksum);
    }
    if (check->non_finite) {
        const uint64_t first = check->bad_node == push->terms[0].node ? push->first_element : 0;
        const char *name = push->part->tape.nodes[array_node(check->bad_node)].name;
        return error_set(error, CODE_NON_FINITE,
                         "node %" PRIu32 ": element %" PRIu64 " is NaN or infinite%s%s%s",
                         array_node(check->bad_node), first + check->bad_index,
                         name[0] == '\0' ? "" : " ('", name, name[0] == '\0' ? "" : "')");
    }
    return CODE_OK;
}

static enum code check_complete_push(const struct core *core, const struct intake *intake,
                                     struct round **round, const struct idempotency_key **repeated,
                                     struct error *error)
{
    const struct push *push = intake->push;
    enum code code = push_check_round(push->part, push, round, repeated, error);
    if (code != CODE_OK || *repeated != NULL)
        return code;
    code = push_check_expected(push, *round, error);
    slots_forget_offered((*round)->slots, push->terms, push->n_terms);
    if (code != CODE_OK)
        return code;
    if (check_body(intake, error) != CODE_OK || tables_check_push(*round, push, error) != CODE_OK)
        return error->code;
    if ((*round)->keys.count >= LIMIT_PUSHES_PER_ROUND)
        return error_set(error, CODE_RESOURCE_EXHAUSTED,
                         "round %" PRIu64 " has %" PRIu32 " pushes, which is the limit",
                         (*round)->number, LIMIT_PUSHES_PER_ROUND);
    /* add_grad_all() cannot fail halfway, so the room for its key and its record is checked here. */
    if (!round_reserve_push(*round))
        return error_set(error, CODE_RESOURCE_EXHAUSTED, "memory is exhausted");
    return record_check_room(core, push->part, error);
}

/* True if the client waits for the end of the push's round. With `expected`, its pull can end
 * earlier. */
static bool is_awaited(const struct push *push)
{
    return push->is_paired && push->final && push->promises_goodbye && !push->any_round &&
           push->client != 0 && !push->part->expects_some;
}

/* Adds the push to its round. Its key is new, and the caller has reserved room for it. The caller
 * has also called reply_to_push(). */
static void add_grad_all(struct core *core, struct update *update, struct peer *peer,
                         struct round *round, struct push *push, uint64_t now_ms)
{
    if (push->body_place != BODY_LENT) { /* the worker may change that memory now */
        sources_free(push->sources);
        push->sources = NULL;
    }
    if (push->partial.keeps_mean) /* these pulls would get zeros */
        pull_refuse_all(core, update, round, CODE_NOT_FOUND, MEAN_IS_KEPT);
    const struct idempotency_key *key = round_count_push(round, push);
    bool staged = push->n_terms > 0 && push->body_place != BODY_GONE;
    if (is_recorded(core, round->part)) /* else it would be a waste to fill the record */
        record_add(core, round->part, &peer->intake.record,
                   (struct record){.kind = RECORD_PUSH,
                                   .round = round->number,
                                   .push = {.key = *key,
                                            .terms = push->terms,
                                            .n_terms = staged ? push->n_terms : 0,
                                            .body = staged ? push->body : NULL,
                                            .stored = peer->intake.stored,
                                            .rates = push->rates,
                                            .lacks_weight = push->lacks_weight,
                                            .is_awaited = is_awaited(push)}});
    core->stats.pushes_accepted++;
    core->stats.accepted_bytes += push->body_bytes;
    core->stats.contributions_accepted += push->n_terms;
    core->stats.contributions_ignored += push->ignored;
    struct reply *reply = &peer->intake.reply;
    reply->verdict = VERDICT_ACCEPTED;
    reply->round = push->round_number;
    reply->ignored = push->ignored;
    reply_send(core, update, &peer->intake.action, reply);
    reuse_note_accepted(core, update, peer, push);
    round_take_push(core, round, push, now_ms);
}

/* The body of a plain push or of a partial sum is in staging. While it arrived, the round may have
 * closed, or a retry on another connection may have been accepted. So both are checked again. */
static void commit_push(struct core *core, const struct event *event, struct update *update)
{
    struct intake *intake = &event->peer->intake;
    struct push *push = intake->push;
    if (!push->is_hashed)
        push->digest.checksum = body_digest(&intake->check, push);
    push->is_hashed = true;
    push_choose_round(push);
    struct reply *reply = reply_to_push(event->peer, push);
    if (push_is_undecidable(push)) {
        intake_take(core, event->peer);
        reply_undecided(core, update, reply);
        push_end(core, push);
        return;
    }
    struct round *round = NULL;
    const struct idempotency_key *repeated = NULL;
    enum code code = check_complete_push(core, intake, &round, &repeated, &reply->error);
    /* The push can be in a later round now. */
    if (code == CODE_OK && repeated == NULL && push->any_round)
        code = admission_continue(core, push->part, reply);
    if (code == CODE_OK && repeated == NULL)
        code = new_rows_claim(core, update, round, push, reply);
    intake_take(core, event->peer);
    if (code == CODE_OK && repeated == NULL) {
        add_grad_all(core, update, event->peer, round, push, event->now_ms);
        return;
    }
    reuse_answer_uncounted(core, update, reply, push, repeated);
    push_end(core, push);
}

/* -- The other cases of push.c -- */

/* An accepted push has the same key and the same header. If the tensors are the same, too, the push
 * is a duplicate. Otherwise it is refused. */
static void answer_repeated(struct core *core, struct update *update, struct peer *peer)
{
    struct push *push = peer->intake.push;
    struct reply *reply = reply_to_push(peer, push);
    const struct idempotency_key key = {.ignored = push->ignored};
    bool same = body_digest(&peer->intake.check, push) == push->digest.checksum;
    if (!same)
        push_refuse_key(push, &reply->error);
    intake_take(core, peer);
    reuse_answer_uncounted(core, update, reply, push, same ? &key : NULL);
    push_end(core, push);
}

static void take_initial_weights(struct core *core, struct update *update, struct peer *peer)
{
    struct push *push = peer->intake.push;
    struct reply *reply = reply_to_push(peer, push);
    if (check_body(&peer->intake, &reply->error) == CODE_OK &&
        initial_take_push(core, push, &reply->error) == CODE_OK) {
        reply->verdict = VERDICT_ACCEPTED;
        reply->round = push->round_number;
    }
    reply_send(core, update, &peer->intake.action, reply);
    intake_end(core, peer);
}

/* The store has no copy of the body. The push waits in place, or is granted again for that copy. */
static void hold_or_store(struct core *core, struct intake *intake)
{
    struct error refusal;
    in_place_needs_store(intake);
    intake_wait_again(core, intake);
    if (check_body(intake, &refusal) != CODE_OK || !in_place_join(core, intake))
        staging_wait(core, intake);
}

void push_body_complete(struct core *core, const struct event *event, struct update *update)
{
    struct intake *intake = &event->peer->intake;
    if (intake->state == INTAKE_REFUSED) {
        intake_end(core, event->peer);
        return;
    }
    struct push *push = intake->push;
    must(intake->state == INTAKE_GRANTED && intake->check.received == push->body_bytes);
    if (push->part->kind == PART_CHECKPOINT)
        blob_push_complete(core, update, event->peer);
    else if (push->kind == PUSH_REPEAT)
        answer_repeated(core, update, event->peer);
    else if (push->kind == PUSH_INITIAL)
        take_initial_weights(core, update, event->peer);
    else if (push->hold == HOLD_UNSTORED)
        hold_or_store(core, intake);
    else
        commit_push(core, event, update);
}

void push_commit_in_place(struct core *core, struct update *update, struct round *round,
                          uint64_t now_ms)
{
    list_each (wait, &round->in_place->pushes) {
        struct peer *peer = list_entry(list_entry(wait, struct intake, wait), struct peer, intake);
        struct push *push = peer->intake.push;
        push->digest.checksum = push->hold == HOLD_ARRIVED ? body_digest(&peer->intake.check, push)
                                                           : atomic_load(&push->in_place_hash);
        intake_take(core, peer);
        push->in_place = NULL;
        if (push->hold == HOLD_ARRIVED)
            push_free_body(core, push);
        push->body_place = BODY_GONE;
        must(idempotency_keys_find(&round->keys, push->worker, push->sequence) == NULL);
        reply_to_push(peer, push);
        add_grad_all(core, update, peer, round, push, now_ms);
    }
}
