/* From the header of a push to the moment when its body may be sent.
 *
 * 1. Everything that can be checked without the body is checked, in this order: job, worker, key,
 *    round, contributions, length of the body, memory for the round.
 * 2. The push waits for staging (staging.c), or for the final pushes of the other workers
 *    (in_place.c).
 *
 * What can go wrong:
 *   1'  the push is refused, or repeats an earlier one   the reply is sent at once
 *   2'  the connection is lost                           the push is forgotten
 *   2'  the job is deleted, or the server stops          the push is refused */
#include "core/requests/push.h"

#include <inttypes.h>
#define XXH_STATIC_LINKING_ONLY /* for a state on the stack */
#include <xxhash.h>

#include "core/requests/checkpoint_push.h"
#include "core/requests/close_round.h"
#include "core/requests/in_place.h"
#include "core/requests/interrupted.h"
#include "core/requests/push_check.h"
#include "core/requests/reply.h"
#include "core/requests/staging.h"
#include "core/rounds/admission.h"
#include "core/rounds/jobs.h"
#include "core/rounds/part.h"
#include "core/rounds/partial_sums.h"
#include "core/rounds/pushes.h"
#include "core/rounds/sources.h"
#include "core/rounds/traces.h"
#include "core/state.h"
#include "fold/packed.h"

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

/* A packed component travels as a vector of i32. Returns 0 for any other contribution. */
static uint32_t packed_words_of(const struct tape *tape, const struct contribution *c)
{
    const bool is_packed = c->dtype == DTYPE_I32 && c->ndim == 1 && c->node < tape->size &&
                           fold_term_dtype(tape->nodes[c->node].dtype) == DTYPE_F32 &&
                           packed_size_is_valid(tape->nodes[c->node].elements, c->shape[0]);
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

static enum code check_body_bytes(struct push *probe, const struct push_offer *offer,
                                  struct error *error)
{
    probe->body_bytes = offer->sources != NULL ? probe->digest.body_bytes : sources_bytes(offer);
    if (probe->body_bytes == UINT64_MAX)
        return error_set(error, CODE_MALFORMED, "the tensors' sizes overflow");
    if (offer->sources != NULL)
        return sources_check(offer, error);
    if (probe->body_bytes != offer->body_bytes)
        return error_set(error, CODE_MALFORMED,
                         "the body has %" PRIu64 " bytes, the tensors need %" PRIu64,
                         offer->body_bytes, probe->body_bytes);
    return CODE_OK;
}

/* Reports the first error of the list: either the contribution is not valid by itself, or its node
 * may not get another one. Sets the counts of the probe. round NULL: the push is repeated, so its
 * nodes need no room. */
static enum code check_contributions(struct push *probe, struct round *round,
                                     const struct push_offer *offer, struct error *error)
{
    const struct tape *tape = &probe->part->tape;
    const struct contribution *list = offer->contributions;
    size_t n = offer->n_contributions;
    size_t ignored = 0;
    size_t valid = offer->has_partial_sum ? decide_terms(tape, list, n, error)
                                          : grad_decide_list(tape, list, n, &ignored, error);
    enum code code = CODE_OK;
    size_t checked = 0;
    for (; round != NULL && checked < valid && code == CODE_OK; checked++)
        if (tape->nodes[list[checked].node].requires_grad)
            code = push_check_node(round, probe, (uint32_t)list[checked].node, error);
    for (size_t i = 0; i < checked; i++)
        round->slots[list[i].node].offered = 0;
    if (code != CODE_OK)
        return code;
    if (valid < n)
        return name_mismatched_node(tape, &list[valid], error);
    probe->ignored = (uint32_t)ignored;
    probe->n_terms = (uint32_t)(n - ignored);
    return check_body_bytes(probe, offer, error);
}

/* Lists the contributions to nodes that require a gradient. */
static void fill_terms(struct push *push, const struct push_offer *offer)
{
    uint64_t offset = 0;
    struct term *term = push->terms;
    for (size_t i = 0; i < offer->n_contributions; i++) {
        const struct contribution *c = &offer->contributions[i];
        const uint32_t packed_words = packed_words_of(&push->part->tape, c);
        offset += i > 0 ? contribution_bytes(c - 1) : 0;
        if (push->part->tape.nodes[c->node].requires_grad)
            *term++ = (struct term){.push = push,
                                    .offset = offset,
                                    .node = (uint32_t)c->node,
                                    .dtype = packed_words > 0 ? DTYPE_F32 : (enum dtype)c->dtype,
                                    .packed_words = packed_words};
    }
}

static struct push *push_create(struct core *core, const struct event *event,
                                const struct push *probe)
{
    const struct push_offer *offer = event->offer;
    struct push *push = push_new(probe, probe->n_terms, probe->body_bytes);
    if (push == NULL)
        return NULL;
    push->request_id = event->request_id;
    push->sources = offer->sources == NULL ? NULL : sources_pin(offer);
    if ((offer->sources != NULL && push->sources == NULL) || !scalars_copy(push, offer)) {
        push_end(core, push);
        return NULL;
    }
    if (offer->has_blob)
        push->terms[0] = (struct term){.push = push, .dtype = DTYPE_I32};
    else
        fill_terms(push, offer);
    return push;
}

static bool begin_body_check(struct intake *intake, const struct push_offer *offer)
{
    const struct part *part = intake->push->part;
    bool repeats = intake->push->repeats;
    intake->check =
        (struct body_check){.reject_non_finite = part->rules.non_finite == NON_FINITE_REJECT &&
                                                 !repeats && !offer->has_blob,
                            .unrecorded = part->rules.durability == DURABILITY_MEMORY || repeats};
    if (!intake->push->digest.has_checksum)
        return true;
    intake->check.xxh3 = XXH3_createState();
    if (intake->check.xxh3 == NULL)
        return false;
    XXH3_64bits_reset(intake->check.xxh3);
    return true;
}

static enum code begin_intake(struct core *core, const struct event *event, struct push *push,
                              struct error *error)
{
    struct intake *intake = &event->peer->intake;
    must(intake->state == INTAKE_NONE);
    intake->push = push;
    if (!begin_body_check(intake, event->offer)) {
        intake->push = NULL;
        push_end(core, push);
        return error_set(error, CODE_RESOURCE_EXHAUSTED, "memory is exhausted");
    }
    interrupted_replace(core, push);
    intake->state = INTAKE_WAITING;
    list_append(&push->part->intakes, &intake->link);
    core->stats.pushes_waiting++;
    if (!in_place_join(core, intake, event->now_ms))
        staging_wait(core, intake);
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
    return CODE_OK;
}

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

/* Checks what needs no round, and describes the push in *probe. */
static enum code make_probe(struct core *core, const struct event *event, struct push *probe,
                            struct reply *reply)
{
    const struct push_offer *offer = event->offer;
    struct error *error = &reply->error;
    struct part *part = parts_need(core, offer->job, offer->part, reply);
    if (part == NULL)
        return CODE_NOT_FOUND;
    if (check_kind_of_push(part, offer, error) != CODE_OK)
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
    job_use(core, event->peer, part->job);
    traces_heard(part, event->peer, offer->worker, event->now_ms);
    *probe =
        (struct push){.part = part,
                      .round_number = offer->has_round ? offer->round : round_open(part)->number,
                      .any_round = offer->any_round,
                      .worker = offer->worker,
                      .sequence = offer->sequence,
                      .final = offer->final,
                      .digest = make_digest(offer),
                      .partial = offer->partial};
    probe->is_hashed = offer->has_checksum || probe->digest.body_bytes == 0;
    push_choose_round(probe);
    if (offer->has_partial_sum && partial_sum_check(probe, error) != CODE_OK)
        return error->code;
    rounds_retire_means(core, probe->part, offer->first_mean);
    return check_weight(part, offer->weight, error);
}

static enum code begin_push(struct core *core, const struct event *event, const struct push *probe,
                            struct error *error)
{
    struct push *push = push_create(core, event, probe);
    if (push == NULL)
        return error_set(error, CODE_RESOURCE_EXHAUSTED, "memory is exhausted");
    return begin_intake(core, event, push, error);
}

/* A blob has no round and no key. It is small, so it begins again after a lost connection. */
static void offer_blob(struct core *core, struct update *update, const struct event *event,
                       struct push *probe, struct reply *reply)
{
    const struct push_offer *offer = event->offer;
    struct error *error = &reply->error;
    bool is_stored = false;
    if (blob_push_check(offer, probe, &is_stored, error) != CODE_OK ||
        check_body_bytes(probe, offer, error) != CODE_OK ||
        (!is_stored && offer->skip == 0 && begin_push(core, event, probe, error) != CODE_OK))
        reply_not_counted(core, update, reply, 0, 0, NULL);
    else if (is_stored)
        reply_not_counted(core, update, reply, 0, 0, &(struct idempotency_key){.ignored = 0});
    else if (offer->skip > 0)
        reply_send(core, update, &update->action, reply);
}

/* Checks the tensors of the push, and begins or continues to receive them. round: as for
 * check_contributions(). */
static enum code admit_push(struct core *core, struct update *update, const struct event *event,
                            struct push *probe, struct round *round, struct reply *reply)
{
    struct error *error = &reply->error;
    if (scalars_check(event->offer, error) != CODE_OK ||
        check_contributions(probe, round, event->offer, error) != CODE_OK)
        return error->code;
    if (!probe->repeats) {
        if (admission_continue(core, probe->part, reply) != CODE_OK)
            return error->code;
        job_resume(core, probe->part);
    }
    if (event->offer->skip > 0) {
        interrupted_continue(core, update, event, probe, &reply->received);
        return CODE_OK;
    }
    return begin_push(core, event, probe, error);
}

/* The key is used, and the client has omitted bytes of the body. Only the hash of all of them can
 * show that the push is the same. Without that hash, the client has to offer the push again. */
static void answer_skipped_repeat(struct core *core, struct update *update,
                                  const struct push_offer *offer, const struct push *probe,
                                  const struct idempotency_key *used)
{
    struct reply *reply = &update->reply;
    if (!offer->has_skip_hash || offer->skip != used->digest.body_bytes) {
        reply->received = offer->has_skip_hash ? used->digest.body_bytes : 0;
        reply_send(core, update, &update->action, reply);
        return;
    }
    const bool same = offer->skip_hash == used->digest.checksum;
    if (!same)
        push_refuse_key(probe, &reply->error);
    reply_not_counted(core, update, reply, probe->worker, probe->round_number, same ? used : NULL);
}

void push_offer(struct core *core, const struct event *event, struct update *update)
{
    const uint32_t worker = event->offer->worker;
    struct reply *reply = reply_to(update, event);
    const struct idempotency_key *used = NULL;
    struct round *round;
    struct push probe;
    const enum code code = make_probe(core, event, &probe, reply);
    if (code == CODE_OK && event->offer->has_blob) {
        offer_blob(core, update, event, &probe, reply);
        return;
    }
    if (code != CODE_OK ||
        push_check_round(probe.part, &probe, &round, &used, &reply->error) != CODE_OK) {
        reply_not_counted(core, update, reply, worker, 0, NULL);
        return;
    }
    if (used != NULL && probe.is_hashed) { /* the header shows a duplicate */
        reply_not_counted(core, update, reply, worker, probe.round_number, used);
        return;
    }
    if (used != NULL && event->offer->skip > 0) {
        answer_skipped_repeat(core, update, event->offer, &probe, used);
        return;
    }
    if (used != NULL) { /* the verdict needs the tensors */
        probe.repeats = true;
        probe.digest = used->digest;
    }
    if (admit_push(core, update, event, &probe, probe.repeats ? NULL : round, reply) != CODE_OK)
        reply_not_counted(core, update, reply, worker, 0, NULL);
    else if (event->peer->intake.state == INTAKE_NONE) /* the client must offer the push again */
        reply_send(core, update, &update->action, reply);
}
