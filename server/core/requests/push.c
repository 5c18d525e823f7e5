/* From the header of a push to the moment when its body may be sent. Three words:
 *
 *   offer    the header of a push. The server can refuse it before it reads the body.
 *   probe    a `struct push` on the stack that describes an offer. It has no tensors and owns no
 *            memory, so a refusal has nothing to undo. An offer that passes gets a copy of it.
 *   intake   the state of a connection from an offer that has passed until the push is added,
 *            refused or lost. A connection has one at a time: see intake.h.
 *
 * A plain push has new gradients, and its body follows on the connection:
 * 1. take_offer() checks the job, the worker, the idempotency key and the round.
 * 2. offer_plain_push() checks the tensors, the length of the body and the memory for the round.
 *    Then it begins the intake.
 * 3. staging.c grants memory for the body, and net/ reads the body into it.
 * 4. commit_push() in add_grad_all.c checks what may have changed, and calls add_grad_all().
 *
 * What can go wrong:
 *   1, 2  the push is refused                       the reply is sent at once
 *   3     the connection is lost                    the push is not added
 *   3     the job is deleted, or the server stops   the push is refused
 *
 * The first half of this file is the plain push. take_offer() passes seven other cases to the second:
 *
 *   partial sum     offer_partial_sum()    the sum of some micro-batches of an elastic job
 *   shared memory   offer_shared_body()    the body is copied from the client's memory, or is lent
 *   in-place fold   in_place_join()        a final push is added without a copy
 *   resumed body    offer_resumed_body()   the first bytes came on a connection that was lost
 *   repeat          offer_repeat()         the idempotency key is used, so nothing is added
 *   blob            offer_blob()           a block of a checkpoint, which belongs to no round
 *   initial weights offer_initial()        a piece of the values with which a part begins */
#include "core/requests/push.h"

#include <inttypes.h>
#include <string.h>
#define XXH_STATIC_LINKING_ONLY /* for a state on the stack */
#include <xxhash.h>

#include "core/requests/checkpoint_push.h"
#include "core/requests/close_round.h"
#include "core/requests/in_place.h"
#include "core/requests/initial_weights.h"
#include "core/requests/interrupted.h"
#include "core/requests/push_check.h"
#include "core/requests/reply.h"
#include "core/requests/reused_names.h"
#include "core/requests/staging.h"
#include "core/rounds/admission.h"
#include "core/rounds/jobs.h"
#include "core/rounds/part.h"
#include "core/rounds/partial_sums.h"
#include "core/rounds/pushers.h"
#include "core/rounds/pushes.h"
#include "core/rounds/rates.h"
#include "core/rounds/sources.h"
#include "core/rounds/traces.h"
#include "core/rounds/weights.h"
#include "core/state.h"
#include "fold/packed.h"
#include "fold/table_check.h"

/* An offer while it is checked. Each offer_*() function either begins an intake, or replies, or
 * returns the code of reply->error, with which push_offer() then refuses the push. */
struct offer_check {
    const struct event *event;
    struct update *update;
    struct reply *reply;
    struct push *probe;
    struct round *round; /* the round that must have room for the tensors; NULL: a repeat */
};

static struct request_digest make_digest(const struct push_offer *offer);
static enum code check_assignment(struct core *core, struct offer_check *check);
static enum code offer_partial_sum(struct core *core, struct offer_check *check);
static enum code offer_shared_body(struct core *core, struct offer_check *check);
static enum code offer_resumed_body(struct core *core, struct offer_check *check);
static enum code offer_repeat(struct core *core, struct offer_check *check,
                              const struct idempotency_key *used);
static enum code offer_blob(struct core *core, struct offer_check *check);
static enum code offer_initial(struct core *core, struct offer_check *check);

/* -- The probe -- */

static enum code check_kind_of_push(const struct part *part, const struct push_offer *offer,
                                    struct error *error)
{
    if (offer->has_partial_sum != part_takes_partial_sums(part))
        return error_set(error, CODE_INVALID_ARGUMENT,
                         offer->has_partial_sum
                             ? "a partial sum needs a part with chunks"
                             : "the job is elastic, so only its loop can push to it");
    if (offer->has_blob != (part->kind == PART_CHECKPOINT))
        return error_set(error, CODE_INVALID_ARGUMENT,
                         "blobs go to the part '" CHECKPOINT_PART
                         "' of an elastic job, and nothing else does");
    return CODE_OK;
}

/* Checks the job and the worker, and describes the push in *probe. */
static enum code make_probe(struct core *core, const struct event *event, struct push *probe,
                            struct reply *reply)
{
    const struct push_offer *offer = event->offer;
    struct error *error = &reply->error;
    struct part *part = parts_need(core, offer->job, offer->part, reply);
    if (part == NULL)
        return CODE_NOT_FOUND;
    if (part_check_client(part, event, error) != CODE_OK ||
        check_kind_of_push(part, offer, error) != CODE_OK)
        return error->code;
    if (offer->worker >= part->rules.world_size)
        return error_set(error, CODE_INVALID_ARGUMENT,
                         "the job's workers are 0 to %" PRIu32 " (world_size)",
                         part->rules.world_size - 1);
    if (offer->any_round && offer->has_round)
        return error_set(error, CODE_INVALID_ARGUMENT, "the push has both a round and any_round");
    /* A round that closes drops the pushes of workers that are not final. A worker that names no
     * round would never hear of that, because its next push is accepted in the next round. */
    if (offer->any_round && !offer->final)
        return error_set(error, CODE_INVALID_ARGUMENT,
                         "a push to the open round (`any_round`) must be final. Send all tensors "
                         "in one push, or name the round");
    if (offer->n_contributions > LIMIT_NODES)
        return error_set(error, CODE_RESOURCE_EXHAUSTED,
                         "the push has %zu tensors; the limit is %d", offer->n_contributions,
                         LIMIT_NODES);
    if (!weights_are_final(core, part)) /* a late push makes no worker */
        job_use(core, event->peer, part->job);
    uint32_t pusher = TRACED_WORKERS;
    if (!offer->is_initial) {
        traces_note_offer(part, event->now_ms);
        pusher = pushers_note_offer(part, event->peer, offer, event->now_ms);
    }
    if (offer->loss_terms != 0)
        traces_note_loss_terms(part, offer);
    event->peer->owes_goodbye |= offer->promises_goodbye;
    if (offer->has_round)
        round_make_way_for(core, part, offer->round);
    *probe = (struct push){
        .part = part,
        .round_number = offer->has_round ? offer->round : round_open(part)->number,
        .any_round = offer->any_round,
        .earliest_round = offer->has_earliest_round ? offer->earliest_round : UINT64_MAX,
        .client = peer_client(event->peer),
        .worker = offer->worker,
        .pusher = pusher,
        .has_pulled_version = offer->has_pulled_version,
        .pulled_version = offer->pulled_version,
        .sequence = offer->sequence,
        .final = offer->final,
        .kind = offer->is_initial ? PUSH_INITIAL : PUSH_NEW,
        .lacks_weight = offer->lacks_weight,
        .promises_goodbye = offer->promises_goodbye,
        .is_paired = offer->is_paired,
        .hold_until_ms = offer->hold_ms > 0 ? event->now_ms + offer->hold_ms : 0,
        .digest = make_digest(offer),
        .partial = offer->partial};
    probe->is_hashed = offer->has_checksum || probe->digest.body_bytes == 0;
    push_choose_round(probe);
    return CODE_OK;
}

static enum code check_weight(const struct part *part, uint32_t weight, struct error *error)
{
    if (weight == 0 || weight > FOLD_WEIGHT_MAX)
        return error_set(error, CODE_INVALID_ARGUMENT, "weight %" PRIu32 "; a weight is 1 to %d",
                         weight, FOLD_WEIGHT_MAX);
    if (weight > 1 && part->rules.accumulation != ACCUMULATION_EXACT)
        return error_set(error, CODE_INVALID_ARGUMENT,
                         "weight %" PRIu32 "; weights need accumulation EXACT", weight);
    if (weight > 1 && part->rules.sums_by_default && !part_has_optimizers(part))
        return error_set(error, CODE_INVALID_ARGUMENT,
                         "weight %" PRIu32 " would add the change %" PRIu32 " times, because the "
                         "job was created without a reduction. Create a job with "
                         "reduction=\"mean\" for a weighted average, or with reduction=\"sum\" "
                         "if the change should count so often",
                         weight, weight);
    return CODE_OK;
}

/* -- A plain push -- */

/* Adds the name of the node to an error about a shape or a dtype. The name comes last, because a
 * long message is cut off. */
static enum code name_mismatched_node(const struct tape *tape, const struct contribution *refused,
                                      struct error *error)
{
    const struct error found = *error;
    const bool is_mismatch = found.code == CODE_SHAPE_MISMATCH || found.code == CODE_DTYPE_MISMATCH;
    if (!is_mismatch || tape->nodes[refused->node].name[0] == '\0')
        return found.code;
    return error_set(error, found.code, "%s for '%s'", found.message,
                     tape->nodes[refused->node].name);
}

/* Checks that the nodes of the first n_valid contributions have room for them in the round. If
 * more contributions follow, the next one has failed with reply->error. That error is reported only
 * if the earlier contributions pass, because addGradAll reports the first error of its list. */
static enum code check_nodes(struct offer_check *check, size_t n_valid)
{
    const struct push_offer *offer = check->event->offer;
    const struct contribution *list = offer->contributions;
    const struct tape *tape = &check->probe->part->tape;
    struct error *error = &check->reply->error;
    struct round *round = check->round;
    enum code code = CODE_OK;
    size_t checked = 0;
    for (; round != NULL && checked < n_valid && code == CODE_OK; checked++)
        if (tape->nodes[list[checked].node].requires_grad)
            code = push_check_node(round, check->probe, (uint32_t)list[checked].node, error);
    /* An offer holds no room in the round: its body may never come. */
    for (size_t i = 0; i < checked; i++)
        round->slots[list[i].node].offered = 0;
    if (code != CODE_OK)
        return code;
    if (n_valid < offer->n_contributions)
        return name_mismatched_node(tape, &list[n_valid], error);
    return CODE_OK;
}

/* Checks the scalars and the tensors that the offer lists, and counts the tensors in the probe. */
static enum code check_gradients(struct offer_check *check)
{
    const struct push_offer *offer = check->event->offer;
    struct error *error = &check->reply->error;
    struct push *probe = check->probe;
    const struct tape *tape = &probe->part->tape;
    size_t ignored = 0, n_ids = 0;
    if (scalars_check(offer, error) != CODE_OK)
        return error->code;
    const size_t n_valid =
        probe->part->has_tables
            ? tables_decide_list(tape, offer->contributions, offer->n_contributions, &n_ids, error)
            : grad_decide_list(tape, offer->contributions, offer->n_contributions, &ignored, error);
    if (check_nodes(check, n_valid) != CODE_OK)
        return error->code;
    for (size_t i = 0; i < offer->n_contributions && n_ids > 0; i++)
        if (tape->nodes[offer->contributions[i].node].rows > 0)
            probe->n_rows += offer->contributions[i++].shape[0];
    probe->ignored = (uint32_t)ignored;
    probe->n_terms = (uint32_t)(offer->n_contributions - ignored - n_ids);
    return CODE_OK;
}

static enum code check_body_bytes(struct offer_check *check)
{
    const struct push_offer *offer = check->event->offer;
    struct error *error = &check->reply->error;
    const uint64_t needed_bytes = sources_bytes(offer);
    if (needed_bytes == UINT64_MAX)
        return error_set(error, CODE_MALFORMED, "the tensors' sizes overflow");
    if (needed_bytes != offer->body_bytes)
        return error_set(error, CODE_MALFORMED,
                         "the body has %" PRIu64 " bytes, the tensors need %" PRIu64,
                         offer->body_bytes, needed_bytes);
    check->probe->body_bytes = needed_bytes;
    return CODE_OK;
}

/* The part needs memory for the sums of the round. It may have lost that while the job was idle. */
static enum code reserve_round(struct core *core, struct offer_check *check)
{
    if (admission_continue(core, check->probe->part, check->reply) != CODE_OK)
        return check->reply->error.code;
    job_resume(core, check->probe->part);
    return CODE_OK;
}

/* Makes a push of the probe. Its terms are not filled yet. NULL: memory is exhausted. */
static struct push *push_create(struct core *core, const struct offer_check *check)
{
    const struct push *probe = check->probe;
    struct push *push = push_new(probe, probe->n_terms, probe->body_bytes);
    if (push == NULL)
        return NULL;
    push->request_id = check->event->request_id;
    if (!scalars_copy(push, check->event->offer)) {
        push_end(core, push);
        return NULL;
    }
    return push;
}

/* Lists the contributions to nodes that require a gradient. */
static void fill_terms(struct push *push, const struct push_offer *offer)
{
    uint64_t offset = 0;
    struct term *term = push->terms;
    for (size_t i = 0; i < offer->n_contributions; i++) {
        const struct contribution *c = &offer->contributions[i];
        offset += i > 0 ? contribution_bytes(c - 1) : 0;
        const struct node *node = &push->part->tape.nodes[array_node(c->node)];
        const bool has_length = node->rows > 0 || push->kind == PUSH_INITIAL;
        const bool has_ids = node->rows > 0 && c->dtype == DTYPE_I64 && push->kind != PUSH_INITIAL;
        if (node->requires_grad && !has_ids)
            *term++ = (struct term){.push = push,
                                    .offset = offset,
                                    .length = has_length ? (uint32_t)c->shape[0] : 0,
                                    .node = (uint32_t)c->node,
                                    .dtype = (enum dtype)c->dtype};
    }
}

static enum code refuse_push_for_memory(struct offer_check *check)
{
    return error_set(&check->reply->error, CODE_RESOURCE_EXHAUSTED, "memory is exhausted");
}

/* Takes the push, also if it fails. The caller then lets the intake wait for memory. */
static enum code begin_intake(struct core *core, struct offer_check *check, struct push *push)
{
    struct intake *intake = &check->event->peer->intake;
    const struct part_rules *rules = &push->part->rules;
    must(intake->state == INTAKE_NONE);
    if (!rates_copy(push, check->event->offer)) {
        push_end(core, push);
        return refuse_push_for_memory(check);
    }
    if (in_place_may_save_store(core, push))
        push->hold = HOLD_UNSTORED;
    intake->check = (struct body_check){
        .reject_non_finite = rules->non_finite == NON_FINITE_REJECT,
        .unrecorded = rules->durability == DURABILITY_MEMORY || push->hold == HOLD_UNSTORED ||
                      push->kind == PUSH_INITIAL,
        .is_kept_long = rules->holds_weights && push->part->model_bytes > LOGGED_WEIGHTS_BYTES_MAX};
    if (push->digest.has_checksum) {
        intake->check.xxh3 = XXH3_createState();
        if (intake->check.xxh3 == NULL) {
            push_end(core, push);
            return refuse_push_for_memory(check);
        }
        XXH3_64bits_reset(intake->check.xxh3);
    }
    /* The whole body comes now, so the bytes of an earlier attempt would only hold staging. */
    interrupted_replace(core, push);
    intake->push = push;
    intake->state = INTAKE_WAITING;
    list_append(&push->part->intakes, &intake->link);
    core->stats.pushes_waiting++;
    return CODE_OK;
}

static enum code offer_plain_push(struct core *core, struct offer_check *check)
{
    const struct error *error = &check->reply->error;
    if (check_gradients(check) != CODE_OK)
        return error->code;
    if (check_body_bytes(check) != CODE_OK)
        return error->code;
    if (reserve_round(core, check) != CODE_OK)
        return error->code;
    struct push *push = push_create(core, check);
    if (push == NULL)
        return refuse_push_for_memory(check);
    fill_terms(push, check->event->offer);
    if (begin_intake(core, check, push) != CODE_OK)
        return error->code;
    staging_wait(core, &check->event->peer->intake);
    return CODE_OK;
}

/* -- A final push -- */

/* A connection's pushes are decided in their order, so each earlier one has counted or has failed.
 * A final push without tensors is equal in all runs, so it alone proves no repetition. In a share,
 * the pieces of a worker's earlier process do as well, because readers notice a mixture. */
static enum code check_earlier_pushes(struct offer_check *check, bool is_repeated)
{
    const struct push_offer *offer = check->event->offer;
    for (size_t i = 0; i < offer->n_after; i++) {
        const struct idempotency_key *key =
            idempotency_keys_find(&check->round->keys, offer->worker, offer->after[i]);
        const bool takes_any = part_is_share(check->probe->part) && !is_repeated;
        if (key != NULL && (takes_any || key->refused_for != peer_mark(check->event->peer)))
            continue;
        return error_set(&check->reply->error, is_repeated ? CODE_CONFLICT : CODE_INVALID_ARGUMENT,
                         "round %" PRIu64 ": its earlier push with the sequence %" PRIu64
                         " has not counted, %s",
                         check->round->number, offer->after[i],
                         is_repeated ? "and the worker is already final with other pushes"
                                     : "so the worker is not final");
    }
    return CODE_OK;
}

/* True for a late push that only says "final" in a round which round_make_way_for() may have closed. */
static bool is_needless_final(const struct offer_check *check)
{
    const struct push_offer *offer = check->event->offer;
    const bool is_empty = offer->n_contributions == 0 && offer->body_bytes == 0;
    if (!offer->final || !is_empty || !check->probe->part->expects_all)
        return false;
    return check->round == NULL || !round_worker_final(check->round, offer->worker);
}

/* Such a push changes nothing, so it needs neither a key nor a record. */
static enum code answer_needless_final(struct core *core, struct offer_check *check)
{
    error_clear(&check->reply->error);
    if (check->round != NULL && check_earlier_pushes(check, false) != CODE_OK)
        return check->reply->error.code;
    check->reply->verdict = VERDICT_ACCEPTED;
    check->reply->round = check->probe->round_number;
    reply_send(core, check->update, &check->update->action, check->reply);
    return CODE_OK;
}

/* -- Which case is it? -- */

static enum code take_offer(struct core *core, struct offer_check *check)
{
    const struct push_offer *offer = check->event->offer;
    struct error *error = &check->reply->error;
    struct push *probe = check->probe;
    if (make_probe(core, check->event, probe, check->reply) != CODE_OK)
        return error->code;
    if (offer->has_partial_sum) {
        if (check_assignment(core, check) != CODE_OK)
            return error->code;
    }
    if (check_weight(probe->part, offer->weight, error) != CODE_OK ||
        rates_check(probe->part, offer, error) != CODE_OK)
        return error->code;
    if (offer->has_blob)
        return offer_blob(core, check);
    if (offer->is_initial)
        return offer_initial(core, check);
    if (push_is_undecidable(probe)) {
        reply_undecided(core, check->update, check->reply);
        return CODE_OK;
    }

    const struct idempotency_key *used = NULL;
    const enum code code = push_check_round(probe->part, probe, &check->round, &used, error);
    if (used == NULL && weights_are_final(core, probe->part))
        return weights_refuse_as_final(probe->part, CODE_INVALID_ARGUMENT, error);
    if (code == CODE_STALE_ROUND && is_needless_final(check))
        return answer_needless_final(core, check);
    if (code != CODE_OK)
        return code;
    if (check->round != NULL && check_earlier_pushes(check, used != NULL) != CODE_OK)
        return error->code;
    if (used != NULL)
        return offer_repeat(core, check, used);
    if (in_place_prepare_push(core, check->event->peer, probe, error) != CODE_OK)
        return error->code;
    if (offer->skip > 0)
        return offer_resumed_body(core, check);
    if (offer->sources != NULL)
        return offer_shared_body(core, check);
    if (offer->has_partial_sum)
        return offer_partial_sum(core, check);
    return offer_plain_push(core, check);
}

void push_offer(struct core *core, const struct event *event, struct update *update)
{
    struct push probe;
    struct offer_check check = {
        .event = event, .update = update, .probe = &probe, .reply = reply_to(update, event)};
    const enum code code = take_offer(core, &check);
    if (code == CODE_CONFLICT) /* only a push with a probe has a key */
        reuse_answer_uncounted(core, update, check.reply, &probe, NULL);
    else if (code != CODE_OK)
        reply_not_counted(core, update, check.reply, event->offer->worker, 0, NULL);
}

/* -- A partial sum: see core/rounds/partial_sums.h -- */

/* A partial sum also says which means no worker needs any more. They are retired before the push
 * asks for memory, so that the mean of this step can use theirs. */
static enum code check_assignment(struct core *core, struct offer_check *check)
{
    if (partial_sum_check(check->probe, &check->reply->error) != CODE_OK)
        return check->reply->error.code;
    rounds_retire_means(core, check->probe->part, check->event->offer->first_mean);
    return CODE_OK;
}

/* A packed component travels as a vector of i32. Returns 0 for any other contribution. */
static uint32_t packed_words_of(const struct tape *tape, const struct contribution *c)
{
    const bool is_vector_of_words = c->dtype == DTYPE_I32 && c->ndim == 1;
    if (!is_vector_of_words || c->node >= tape->size)
        return 0;
    const struct node *node = &tape->nodes[c->node];
    const bool is_packed = fold_term_dtype(node->dtype) == DTYPE_F32 &&
                           packed_size_is_valid(node->elements, c->shape[0]);
    return is_packed ? (uint32_t)c->shape[0] : 0;
}

/* Like grad_decide_list(), for the components of a partial sum. They can be wider than their
 * node, or packed. */
static size_t decide_terms(const struct tape *tape, const struct contribution *list, size_t n,
                           struct error *error)
{
    for (size_t i = 0; i < n; i++) {
        struct contribution c = list[i];
        if (packed_words_of(tape, &c) > 0)
            continue;
        if (c.node < tape->size && partial_sum_takes_dtype(&tape->nodes[c.node], c.dtype))
            c.dtype = (int)tape->nodes[c.node].dtype;
        if (grad_decide(tape, &c, error) == GRAD_ERROR)
            return i;
        if (c.dtype != (int)tape->nodes[c.node].dtype) {
            error_set(error, CODE_DTYPE_MISMATCH,
                      "node %" PRIu64 ": a component of %s, expected %s", c.node,
                      dtype_name(c.dtype), dtype_name((int)tape->nodes[c.node].dtype));
            return i;
        }
    }
    return n;
}

/* Like check_gradients(), for a partial sum. */
static enum code check_components(struct offer_check *check)
{
    const struct push_offer *offer = check->event->offer;
    struct error *error = &check->reply->error;
    if (scalars_check(offer, error) != CODE_OK)
        return error->code;
    const size_t n_valid = decide_terms(&check->probe->part->tape, offer->contributions,
                                        offer->n_contributions, error);
    check->probe->n_terms = (uint32_t)offer->n_contributions;
    return check_nodes(check, n_valid);
}

/* Like fill_terms(), for a partial sum. */
static void fill_components(struct push *push, const struct push_offer *offer)
{
    const struct tape *tape = &push->part->tape;
    struct term *term = push->terms;
    fill_terms(push, offer);
    for (size_t i = 0; i < offer->n_contributions; i++) {
        const struct contribution *c = &offer->contributions[i];
        if (!tape->nodes[c->node].requires_grad)
            continue;
        term->packed_words = packed_words_of(tape, c);
        if (term->packed_words > 0)
            term->dtype = DTYPE_F32;
        term++;
    }
}

static enum code offer_partial_sum(struct core *core, struct offer_check *check)
{
    const struct error *error = &check->reply->error;
    if (check_components(check) != CODE_OK)
        return error->code;
    if (check_body_bytes(check) != CODE_OK)
        return error->code;
    if (reserve_round(core, check) != CODE_OK)
        return error->code;
    struct push *push = push_create(core, check);
    if (push == NULL)
        return refuse_push_for_memory(check);
    fill_components(push, check->event->offer);
    if (begin_intake(core, check, push) != CODE_OK)
        return error->code;
    staging_wait(core, &check->event->peer->intake);
    return CODE_OK;
}

/* -- The remaining cases combine: a repeat can be a partial sum in shared memory -- */

static enum code check_any_body(struct offer_check *check)
{
    const struct push_offer *offer = check->event->offer;
    if (offer->sources == NULL)
        return check_body_bytes(check);
    check->probe->body_bytes = check->probe->digest.body_bytes;
    if (check->probe->body_bytes == UINT64_MAX)
        return error_set(&check->reply->error, CODE_MALFORMED, "the tensors' sizes overflow");
    return sources_check(offer, &check->reply->error);
}

static enum code check_any_tensors(struct offer_check *check)
{
    enum code code;
    if (check->event->offer->has_partial_sum)
        code = check_components(check);
    else
        code = check_gradients(check);
    if (code != CODE_OK)
        return code;
    return check_any_body(check);
}

static enum code begin_any_intake(struct core *core, struct offer_check *check)
{
    const struct push_offer *offer = check->event->offer;
    struct push *push = push_create(core, check);
    if (push == NULL)
        return refuse_push_for_memory(check);
    /* Without the pin, a client could drop its buffer while the server reads it. */
    if (offer->sources != NULL) {
        push->sources = sources_pin(offer);
        if (push->sources == NULL) {
            push_end(core, push);
            return refuse_push_for_memory(check);
        }
    }
    if (offer->has_blob)
        push->terms[0] = (struct term){.push = push, .dtype = DTYPE_I32};
    else if (offer->has_partial_sum)
        fill_components(push, offer);
    else
        fill_terms(push, offer);
    return begin_intake(core, check, push);
}

/* -- A body in shared memory, and the in-place fold: see in_place.c -- */

/* Only a copy is scanned for NaNs, compared with a checksum, or stored. See core/rounds/sources.h. */
static bool may_stay_lent(const struct push *probe)
{
    const struct part_rules *rules = &probe->part->rules;
    const bool needs_copy = rules->non_finite == NON_FINITE_REJECT || probe->digest.has_checksum ||
                            rules->durability != DURABILITY_MEMORY;
    return probe->partial.is_lent && !needs_copy && probe->body_bytes > PUSH_INLINE_BYTES;
}

static enum code offer_shared_body(struct core *core, struct offer_check *check)
{
    const struct error *error = &check->reply->error;
    struct intake *intake = &check->event->peer->intake;
    if (check_any_tensors(check) != CODE_OK)
        return error->code;
    if (reserve_round(core, check) != CODE_OK)
        return error->code;
    if (may_stay_lent(check->probe))
        check->probe->body_place = BODY_LENT;
    if (begin_any_intake(core, check) != CODE_OK)
        return error->code;
    const struct push_offer *offer = check->event->offer;
    if ((offer->has_hold && offer->hold_ms == 0) || !in_place_join(core, intake))
        staging_wait(core, intake);
    return CODE_OK;
}

/* -- A resumed body: see interrupted.h -- */

/* A reply without a verdict: the client offers the push again, and omits so many bytes. */
static enum code ask_for_new_offer(struct core *core, struct offer_check *check, uint64_t received)
{
    check->reply->received = received;
    reply_send(core, check->update, &check->update->action, check->reply);
    return CODE_OK;
}

static enum code offer_resumed_body(struct core *core, struct offer_check *check)
{
    const struct error *error = &check->reply->error;
    uint64_t received;
    if (check_any_tensors(check) != CODE_OK)
        return error->code;
    if (reserve_round(core, check) != CODE_OK)
        return error->code;
    interrupted_continue(core, check->update, check->event, check->probe, &received);
    if (check->event->peer->intake.state == INTAKE_NONE)
        return ask_for_new_offer(core, check, received);
    return CODE_OK;
}

/* -- A repeat -- */

static enum code answer_duplicate(struct core *core, struct offer_check *check,
                                  const struct idempotency_key *used)
{
    reuse_answer_uncounted(core, check->update, check->reply, check->probe, used);
    return CODE_OK;
}

/* The client has omitted bytes of the body. Only the hash of the whole body can show that the push
 * is the same. Without that hash, the client has to offer the push again. */
static enum code answer_skipped_repeat(struct core *core, struct offer_check *check,
                                       const struct idempotency_key *used)
{
    const struct push_offer *offer = check->event->offer;
    if (!offer->has_skip_hash)
        return ask_for_new_offer(core, check, 0);
    if (offer->skip != used->digest.body_bytes)
        return ask_for_new_offer(core, check, used->digest.body_bytes);
    const bool same = offer->skip_hash == used->digest.checksum;
    if (!same)
        return push_refuse_key(check->probe, &check->reply->error);
    return answer_duplicate(core, check, used);
}

/* An accepted push has the same key and the same header. The tensors must be compared, too: a new
 * run under an old job name uses the same keys, and DUPLICATE would drop its gradients silently. */
static enum code offer_repeat(struct core *core, struct offer_check *check,
                              const struct idempotency_key *used)
{
    const struct error *error = &check->reply->error;
    struct intake *intake = &check->event->peer->intake;
    if (check->probe->is_hashed) /* the header has a checksum, or there is no body */
        return answer_duplicate(core, check, used);
    if (check->event->offer->skip > 0)
        return answer_skipped_repeat(core, check, used);

    /* The body is only hashed, and answer_repeated() in add_grad_all.c compares the hash. So the
     * push needs no room in the round, which the first push may have filled. */
    check->probe->kind = PUSH_REPEAT;
    check->probe->digest = used->digest;
    check->round = NULL;
    if (check_any_tensors(check) != CODE_OK)
        return error->code;
    if (begin_any_intake(core, check) != CODE_OK)
        return error->code;
    intake->check.reject_non_finite = false;
    intake->check.unrecorded = true;
    staging_wait(core, intake);
    return CODE_OK;
}

/* -- A blob: see checkpoint_push.c -- */

/* A blob has no round and no key. It is small, so it begins again after a lost connection. */
static enum code offer_blob(struct core *core, struct offer_check *check)
{
    const struct push_offer *offer = check->event->offer;
    struct error *error = &check->reply->error;
    struct intake *intake = &check->event->peer->intake;
    bool is_stored = false;
    if (blob_push_check(offer, check->probe, &is_stored, error) != CODE_OK)
        return error->code;
    if (check_any_body(check) != CODE_OK)
        return error->code;
    if (is_stored) {
        const struct idempotency_key key = {.ignored = 0};
        reply_not_counted(core, check->update, check->reply, 0, 0, &key);
        return CODE_OK;
    }
    if (offer->skip > 0)
        return ask_for_new_offer(core, check, 0);
    if (begin_any_intake(core, check) != CODE_OK)
        return error->code;
    intake->check.reject_non_finite = false; /* the bytes are no numbers */
    staging_wait(core, intake);
    return CODE_OK;
}

/* -- Initial weights: see initial_weights.c -- */

static enum code offer_initial(struct core *core, struct offer_check *check)
{
    struct error *error = &check->reply->error;
    if (initial_check_offer(core, check->update, check->event, check->probe, error) != CODE_OK)
        return error->code;
    if (check_any_body(check) != CODE_OK)
        return error->code;
    if (check->event->offer->skip > 0)
        return ask_for_new_offer(core, check, 0);
    if (begin_any_intake(core, check) != CODE_OK)
        return error->code;
    staging_wait(core, &check->event->peer->intake);
    return CODE_OK;
}

/* -- The digest of a header, by which a retry is told from a different push with its key -- */

enum {
    CHUNK_WORDS = 512
};

/* Hashes words in chunks, because each call of XXH3 costs more than the words of a tensor. */
struct word_hash {
    XXH3_state_t state; /* only with `has_state` */
    bool has_state;
    size_t n;
    uint64_t words[CHUNK_WORDS];
};

static void word_hash_flush(struct word_hash *hash)
{
    if (!hash->has_state)
        XXH3_128bits_reset(&hash->state);
    hash->has_state = true;
    XXH3_128bits_update(&hash->state, hash->words, hash->n * sizeof *hash->words);
    hash->n = 0;
}

static void word_hash_add(struct word_hash *hash, uint64_t word)
{
    if (hash->n == CHUNK_WORDS)
        word_hash_flush(hash);
    hash->words[hash->n++] = word;
}

static void word_hash_add_rate(struct word_hash *hash, uint64_t node, double rate)
{
    uint64_t bits;
    memcpy(&bits, &rate, sizeof bits);
    word_hash_add(hash, ~node); /* no tensor has such a node */
    word_hash_add(hash, bits);
}

static XXH128_hash_t hash_contributions(const struct push_offer *offer)
{
    struct word_hash hash;
    hash.has_state = false;
    hash.n = 0;
    for (size_t i = 0; i < offer->n_contributions; i++) {
        const struct contribution *c = &offer->contributions[i];
        word_hash_add(&hash, c->node);
        word_hash_add(&hash, (uint64_t)(int64_t)c->dtype);
        word_hash_add(&hash, c->ndim);
        for (size_t d = 0; d < c->ndim; d++)
            word_hash_add(&hash, c->shape[d]);
    }
    if (offer->has_partial_sum) {
        word_hash_add(&hash, (uint64_t)offer->partial.weight << 32 | offer->partial.loss_weight);
        word_hash_add(&hash,
                      (uint64_t)offer->partial.high_components << 32 | offer->partial.skipped);
    }
    if (offer->has_lr)
        word_hash_add_rate(&hash, LIMIT_NODES, offer->lr);
    for (size_t i = 0; i < offer->n_lrs; i++)
        word_hash_add_rate(&hash, offer->lr_nodes[i], offer->lrs[i]);
    if (!hash.has_state)
        return XXH3_128bits(hash.words, hash.n * sizeof *hash.words);
    word_hash_flush(&hash);
    return XXH3_128bits_digest(&hash.state);
}

static struct request_digest make_digest(const struct push_offer *offer)
{
    XXH128_hash_t hash = hash_contributions(offer);
    return (struct request_digest){.contributions = {hash.low64, hash.high64},
                                   .body_bytes = offer->sources != NULL ? sources_bytes(offer)
                                                                        : offer->body_bytes,
                                   .checksum = offer->has_checksum ? offer->checksum : 0,
                                   .has_checksum = offer->has_checksum,
                                   .final = offer->final,
                                   .weight = offer->weight};
}
