/* From the header of a push to the moment when its body may be sent.
 *
 * 1. Everything that can be checked without the body is checked, in this order: job, worker, key,
 *    round, contributions, length of the body, results budget, staging budget.
 * 2. The push waits for staging (staging.c), or for the final pushes of the other workers
 *    (in_place.c).
 *
 * What can go wrong:
 *   1'  the push is refused, or repeats an earlier one   the reply is sent at once
 *   2'  the connection is lost                           the push is forgotten
 *   2'  the job is deleted, or the server stops          the push is refused */
#include <inttypes.h>
#define XXH_STATIC_LINKING_ONLY /* for a state on the stack */
#include <xxhash.h>

#include "base/checked.h"
#include "core/in_place.h"
#include "core/interrupted.h"
#include "core/pulls.h"
#include "core/state.h"

enum {
    FLAT_WORDS = 1024 /* words that one call hashes */
};

struct flat_words {
    XXH3_state_t state;
    bool has_state; /* earlier words are in the state */
    size_t n;
    uint64_t words[FLAT_WORDS];
};

static void hash_words(struct flat_words *flat)
{
    if (!flat->has_state)
        XXH3_128bits_reset(&flat->state);
    XXH3_128bits_update(&flat->state, flat->words, flat->n * sizeof *flat->words);
    flat->has_state = true;
    flat->n = 0;
}

static void add_word(struct flat_words *flat, uint64_t word)
{
    if (flat->n == FLAT_WORDS)
        hash_words(flat);
    flat->words[flat->n++] = word;
}

/* The hash does not depend on the number of calls that it takes. */
static XXH128_hash_t hash_contributions(const struct push_offer *offer)
{
    struct flat_words flat;
    flat.has_state = false;
    flat.n = 0;
    for (size_t i = 0; i < offer->n_contributions; i++) {
        const struct contribution *c = &offer->contributions[i];
        add_word(&flat, c->node);
        add_word(&flat, (uint64_t)(int64_t)c->dtype);
        add_word(&flat, c->ndim);
        for (size_t d = 0; d < c->ndim; d++)
            add_word(&flat, c->shape[d]);
    }
    if (!flat.has_state)
        return XXH3_128bits(flat.words, flat.n * sizeof *flat.words);
    hash_words(&flat);
    return XXH3_128bits_digest(&flat.state);
}

static struct key_print make_print(const struct push_offer *offer)
{
    XXH128_hash_t hash = hash_contributions(offer);
    return (struct key_print){.contributions = {hash.low64, hash.high64},
                              .body_bytes =
                                  offer->sources != NULL ? sources_bytes(offer) : offer->body_bytes,
                              .checksum = offer->has_checksum ? offer->checksum : 0,
                              .has_checksum = offer->has_checksum,
                              .final = offer->final,
                              .weight = offer->weight};
}

/* contribution_bytes() of a valid contribution. Only an ignored one has a shape of its own. */
static uint64_t valid_bytes(const struct tape *tape, const struct contribution *c)
{
    const struct node *node = &tape->nodes[c->node];
    return node->requires_grad ? dtype_array_bytes((enum dtype)c->dtype, node->elements)
                               : contribution_bytes(c);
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
    size_t ignored;
    size_t valid = grad_decide_list(tape, list, n, &ignored, error);
    enum code code = CODE_OK;
    size_t checked = 0;
    uint64_t bytes = 0;
    for (; checked < valid && code == CODE_OK; checked++) {
        const struct contribution *c = &list[checked];
        if (!checked_add(bytes, valid_bytes(tape, c), &bytes))
            bytes = UINT64_MAX;
        if (round != NULL && tape->nodes[c->node].requires_grad)
            code = push_check_node(round, (uint32_t)c->node, offer->weight, error);
    }
    for (size_t i = 0; round != NULL && i < checked; i++)
        round->slots[list[i].node].offered = 0;
    if (code != CODE_OK || valid < n)
        return error->code;
    probe->ignored = (uint32_t)ignored;
    probe->n_terms = (uint32_t)(n - ignored);
    probe->body_bytes = bytes;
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

/* Lists the contributions to nodes that require a gradient. */
static void fill_terms(struct push *push, const struct push_offer *offer)
{
    uint64_t offset = 0;
    struct term *term = push->terms;
    for (size_t i = 0; i < offer->n_contributions; i++) {
        const struct contribution *c = &offer->contributions[i];
        offset += i > 0 ? valid_bytes(&push->part->tape, c - 1) : 0;
        if (push->part->tape.nodes[c->node].requires_grad)
            *term++ = (struct term){.push = push,
                                    .offset = offset,
                                    .node = (uint32_t)c->node,
                                    .dtype = (enum dtype)c->dtype};
        else if (push->sources != NULL)
            push->sources[i].ignored = true;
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
    push->n_sources = offer->n_contributions;
    push->sources = offer->sources == NULL ? NULL : sources_pin(offer);
    if ((offer->sources != NULL && push->sources == NULL) || !scalars_copy(push, offer)) {
        push_end(core, push);
        return NULL;
    }
    fill_terms(push, offer);
    return push;
}

static bool begin_body_check(struct intake *intake, const struct push_offer *offer)
{
    const struct part *part = intake->push->part;
    bool repeats = intake->push->repeats;
    intake->check = (struct body_check){
        .reject_non_finite = part->rules.non_finite == NON_FINITE_REJECT && !repeats,
        .unrecorded = part->rules.durability == DURABILITY_MEMORY || repeats};
    if (!offer->has_checksum && !repeats)
        return true;
    intake->check.hash = XXH3_createState();
    if (intake->check.hash == NULL)
        return false;
    XXH3_64bits_reset(intake->check.hash);
    return true;
}

static uint64_t push_list_bytes(const struct push *push)
{
    return push->own_bytes + (push->sources == NULL ? 0 : push->n_sources * sizeof *push->sources);
}

/* A push that waits, or that is repeated, has no staging. But its lists can need megabytes. */
static uint64_t long_list_bytes(const struct push *push)
{
    return push_list_bytes(push) <= FREE_PUSH_BYTES ? 0 : push_list_bytes(push);
}

uint64_t peer_unbudgeted_bytes(const struct peer *peer)
{
    const struct push *push = peer->intake.push;
    const uint64_t pulls = pull_bytes(peer->n_pulls, peer->n_pull_nodes);
    const bool is_charged = push == NULL || push->list_bytes > 0 || push->granted;
    const uint64_t lists = is_charged ? 0 : push_list_bytes(push);
    return lists + (pulls < FREE_PULL_BYTES ? pulls : FREE_PULL_BYTES);
}

static bool charge_lists(struct push *push)
{
    const uint64_t bytes = long_list_bytes(push);
    if (bytes == 0)
        return true;
    push->list_bytes = part_charge(push->part, bytes) ? bytes : 0;
    return push->list_bytes > 0;
}

/* Long lists need more than the part has reserved. */
static enum code check_shares(struct core *core, const struct scope *scope, struct push *push,
                              struct error *error)
{
    const struct part *part = push->part;
    const uint64_t lists = long_list_bytes(push);
    if (lists > 0 && part->used_bytes + lists > part->reserved_bytes &&
        share_check(core, scope, part, RESOURCE_LISTS, lists, error) != CODE_OK)
        return error->code;
    if (scope->n > 0 && !push->final && !push->repeats &&
        round_open(part)->keys.count >= LIMIT_SHARED_KEYS)
        return error_set(error, CODE_RESOURCE_EXHAUSTED,
                         "the round has %d pushes, and takes only final ones", LIMIT_SHARED_KEYS);
    return record_charge_push(core, scope, push, error);
}

static enum code begin_intake(struct core *core, const struct event *event, struct push *push,
                              struct error *error)
{
    struct intake *intake = &event->peer->intake;
    must(intake->state == INTAKE_NONE);
    enum code code = CODE_OK;
    intake->push = push;
    if (push_cost(push) > core->config.staging_bytes)
        code = error_set(error, CODE_RESOURCE_EXHAUSTED,
                         "the body of %" PRIu64 " bytes can never fit the staging of %" PRIu64
                         " bytes (--memory)",
                         push->body_bytes, core->config.staging_bytes);
    else if (check_shares(core, &event->peer->scope, push, error) != CODE_OK)
        code = error->code;
    else if (!charge_lists(push))
        code = error_set(error, CODE_RESOURCE_EXHAUSTED,
                         "the pushes that are arriving have too many tensors (--memory)");
    else if (!begin_body_check(intake, event->offer))
        code = error_set(error, CODE_RESOURCE_EXHAUSTED, "memory is exhausted");
    if (code != CODE_OK) {
        part_discharge(push->part, push->list_bytes);
        intake->push = NULL;
        push_end(core, push);
        return code;
    }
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

/* Checks what needs no round, and describes the push in *probe. */
static enum code make_probe(struct core *core, const struct event *event, struct push *probe,
                            struct reply *reply)
{
    const struct push_offer *offer = event->offer;
    struct error *error = &reply->error;
    struct part *part = parts_need(core, offer->job, offer->part, reply);
    if (part == NULL)
        return CODE_NOT_FOUND;
    if (offer->worker >= part->rules.world_size)
        return error_set(error, CODE_INVALID_ARGUMENT,
                         "the job's workers are 0 to %" PRIu32 " (world_size)",
                         part->rules.world_size - 1);
    if (offer->any_round && offer->has_round)
        return error_set(error, CODE_INVALID_ARGUMENT, "the push has both a round and any_round");
    const bool is_limited = event->peer->scope.n > 0 && part->tape.size <= LIMIT_SHARED_NODES;
    const int most = is_limited ? LIMIT_SHARED_NODES : LIMIT_NODES;
    if (offer->n_contributions > (size_t)most)
        return error_set(error, CODE_RESOURCE_EXHAUSTED,
                         "the push has %zu tensors; the limit is %d", offer->n_contributions, most);
    size_t dimensions = 0;
    for (size_t i = 0; i < offer->n_contributions; i++)
        dimensions += offer->contributions[i].ndim;
    if (check_dimensions(dimensions, error) != CODE_OK ||
        share_resume(core, &event->peer->scope, part->job, part->helper, error) != CODE_OK)
        return error->code;
    job_use(core, event->peer, part->job);
    part->job->used_ms = event->now_ms;
    traces_heard(part, event->peer, offer->worker, event->now_ms);
    *probe =
        (struct push){.part = part,
                      .round_number = offer->has_round ? offer->round : round_open(part)->number,
                      .any_round = offer->any_round,
                      .worker = offer->worker,
                      .sequence = offer->sequence,
                      .final = offer->final,
                      .print = make_print(offer)};
    probe->sampled = offer->has_checksum || probe->print.body_bytes == 0;
    push_choose_round(probe);
    return check_weight(part, offer->weight, error);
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
    if (probe->n_terms > 0 && !probe->repeats &&
        parts_reserve_results(core, &event->peer->scope, probe, reply) != CODE_OK) {
        if (!probe->lacks_results)
            return error->code;
        error_clear(error); /* staging.c tries again */
    }
    if (event->offer->skip > 0) {
        interrupted_continue(core, update, event, probe, &reply->received);
        return CODE_OK;
    }
    struct push *push = push_create(core, event, probe);
    if (push == NULL)
        return error_set(error, CODE_RESOURCE_EXHAUSTED, "memory is exhausted");
    return begin_intake(core, event, push, error);
}

void push_offer(struct core *core, const struct event *event, struct update *update)
{
    const uint32_t worker = event->offer->worker;
    struct reply *reply = reply_to(update, event);
    const struct key *used = NULL;
    struct round *round;
    struct push probe;
    if (make_probe(core, event, &probe, reply) != CODE_OK ||
        push_check_round(probe.part, &probe, &round, &used, &reply->error) != CODE_OK) {
        reply_not_counted(core, update, reply, worker, 0, NULL);
        return;
    }
    if (used != NULL &&
        (probe.sampled || event->offer->skip > 0)) { /* the header shows a duplicate */
        reply_not_counted(core, update, reply, worker, probe.round_number, used);
        return;
    }
    if (used != NULL) { /* the verdict needs the tensors */
        probe.repeats = true;
        probe.print.checksum = used->print.checksum;
    }
    if (admit_push(core, update, event, &probe, probe.repeats ? NULL : round, reply) != CODE_OK)
        reply_not_counted(core, update, reply, worker, 0, NULL);
    else if (event->peer->intake.state == INTAKE_NONE) /* the client must offer the push again */
        reply_send(core, update, &update->action, reply);
}
