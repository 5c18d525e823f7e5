#include "core/round.h"

#include <inttypes.h>
#include <stdlib.h>

#include "core/batch.h"
#include "core/in_place.h"
#include "core/state.h"

static size_t final_words(const struct part *part)
{
    return (part->rules.world_size + UINT64_C(63)) / 64;
}

/* -- Memory -- */

/* What a round needs until it is retired, apart from its keys. */
static uint64_t kept_bytes(const struct part *part)
{
    return sizeof(struct round) + 2 * final_words(part) * sizeof(uint64_t) +
           part->tape.size * sizeof(struct node_sum) + traces_bytes(part);
}

uint64_t round_new_bytes(const struct part *part)
{
    return kept_bytes(part) + round_unclosed_bytes(part);
}

uint64_t rounds_overhead(const struct part *part)
{
    enum {
        UNCLOSED = 2 /* one that is open, and one that closes */
    };
    return (part->rules.retain_rounds + UNCLOSED) *
               (kept_bytes(part) + ((uint64_t)part->rules.world_size + KEYS_MIN) * KEY_BYTES) +
           UNCLOSED * round_unclosed_bytes(part) + part->small_sums;
}

static void free_unclosed(struct round *round)
{
    free(round->slots);
    round->slots = NULL;
    round->complete = NULL;
    round->held = NULL;
    part_discharge(round->part, round_unclosed_bytes(round->part));
}

static void free_memory(struct round *round)
{
    if (round->state != ROUND_CLOSED)
        free_unclosed(round);
    traces_free(round->traces, round->part);
    free(round->in_place);
    part_discharge(round->part, kept_bytes(round->part));
    free(round);
}

/* Lists that a closed round keeps lie behind the round, and the others in a second block. Large
 * ones take no memory until they are used. */
static bool allocate_lists(struct round *round)
{
    const struct part *part = round->part;
    round->final = (void *)(round + 1);
    round->pushed = round->final + final_words(part);
    round->traces = (void *)(round->pushed + final_words(part));
    round->slots = calloc(1, round_unclosed_bytes(part));
    if (round->slots == NULL)
        return false;
    struct list *held = (void *)(round->slots + part->tape.size + 1);
    round->held = has_quorum_rule(part) ? held : NULL;
    round->complete = (void *)(held + (has_quorum_rule(part) ? part->rules.world_size : 0));
    return true;
}

struct round *round_new(struct core *core, struct part *part, uint64_t number, uint64_t now_ms)
{
    uint64_t bytes = round_new_bytes(part);
    if (!part_charge(part, bytes))
        return NULL;
    struct round *round =
        calloc(1, sizeof *round + 2 * final_words(part) * sizeof(uint64_t) + traces_bytes(part));
    if (round == NULL) {
        part_discharge(part, bytes);
        return NULL;
    }
    round->part = part;
    round->number = number;
    round->state = ROUND_OPEN;
    round->opened_ms = now_ms;
    if (!allocate_lists(round)) {
        free_memory(round);
        return NULL;
    }
    round->keys.seed = core->config.hash_seed;
    round->keys.hint = list_empty(&part->rounds) ? 0 : round_open(part)->keys.count;
    list_init(&round->staged);
    list_init(&round->due);
    list_init(&round->pulls);
    for (size_t i = 0; i < PULL_LISTS; i++)
        list_init(&round->awaiting[i]);
    list_init(&round->woken);
    list_append(&part->rounds, &round->link);
    return round;
}

enum code round_check_next(struct core *core, const struct scope *scope, const struct part *part,
                           struct error *error)
{
    const uint64_t need = round_new_bytes(part);
    if (scope->n == 0)
        return CODE_OK;
    if (part->n_closing >= LIMIT_CLOSING_OF_PART)
        return error_set(error, CODE_UNAVAILABLE, "%d rounds are closing already; try again",
                         LIMIT_CLOSING_OF_PART);
    if (part->n_closing >= 2 &&
        share_check(core, scope, part, RESOURCE_ROUNDS, 1, error) != CODE_OK)
        return CODE_RESOURCE_EXHAUSTED;
    return part->used_bytes + need <= part->reserved_bytes
               ? CODE_OK
               : share_check(core, scope, part, RESOURCE_LISTS, need, error);
}

enum code round_check_share(struct core *core, const struct scope *scope, struct round *open,
                            uint32_t n, struct error *error)
{
    const struct part *part = open->part;
    struct keys *keys = &open->keys;
    if (scope->n == 0)
        return CODE_OK;
    const uint64_t room = left_of(part->reserved_bytes, part->used_bytes);
    const uint64_t added = keys->count + n > keys->n_buckets ? keys->n_buckets + n + KEYS_MIN : 0;
    const uint64_t hinted = keys->n_buckets == 0 ? keys->hint + keys->hint / 8 : 0;
    const uint64_t most = (added + hinted) * KEY_BYTES;
    if (most == 0 || most < room ||
        share_check(core, scope, part, RESOURCE_LISTS, most, NULL) == CODE_OK)
        return CODE_OK;
    keys->hint = 0; /* the table begins small */
    const uint64_t least = added * KEY_BYTES;
    return least < room ? CODE_OK : share_check(core, scope, part, RESOURCE_LISTS, least, error);
}

bool round_reserve_keys(struct round *round, uint32_t n)
{
    struct keys *keys = &round->keys;
    uint64_t before = keys->n_buckets;
    if (keys->count + (uint64_t)n <= before)
        return true;
    uint64_t most = before + n + KEYS_MIN; /* keys_reserve() adds no more without a hint */
    uint64_t hinted = most + keys->hint + keys->hint / 8;
    if (part_charge(round->part, hinted * KEY_BYTES)) {
        most = hinted;
    } else {
        keys->hint = 0;
        if (!part_charge(round->part, most * KEY_BYTES))
            return false;
    }
    bool reserved = keys_reserve(keys, n);
    part_discharge(round->part, (most - (keys->n_buckets - before)) * KEY_BYTES);
    return reserved;
}

/* The round is closed, or is freed. */
static void end_closing(struct core *core, const struct round *round)
{
    if (round->refolds)
        return;
    core->closing--;
    round->part->n_closing--;
    core->kept_record_bytes -= record_room_of_end(round->part);
}

static void free_pushes(struct core *core, struct list *pushes)
{
    while (!list_empty(pushes) && core->frees < STEP_FREES)
        push_end_soon(core, list_entry(pushes->next, struct push, link));
    list_move(&core->unfreed_pushes, pushes);
}

static void free_all_pushes(struct core *core, struct round *round)
{
    free_pushes(core, &round->staged);
    round->staged_bytes = 0;
    for (uint32_t w = 0; round->n_held > 0 && w < round->part->rules.world_size; w++)
        if ((round->pushed[w / 64] >> (w % 64) & 1) && round->held[w].next != NULL)
            free_pushes(core, &round->held[w]);
    core->stats.pushes_discarded += round->n_held;
    round->n_held = 0;
}

void round_free_sum(struct core *core, struct slot *slot)
{
    if (slot->sum == NULL)
        return;
    accumulator_discard(slot->sum, core->config.trash);
    slot->sum = NULL;
    core->accumulators_freed++;
}

/* A round without pushes has no sums, and its slots may have no memory pages yet. */
static void free_sums(struct core *core, struct round *round)
{
    for (size_t i = 0; round->slots != NULL && round->pushes > 0 && i < round->part->tape.size; i++)
        round_free_sum(core, &round->slots[i]);
}

uint64_t round_list_bytes(const struct round *round)
{
    return kept_bytes(round->part) + round->keys.n_buckets * (uint64_t)KEY_BYTES +
           (round->state == ROUND_CLOSED ? 0 : round_unclosed_bytes(round->part));
}

void round_free(struct core *core, struct round *round)
{
    must(list_empty(&round->pulls) && round->batch == NULL && !round->storing);
    must(round->in_place == NULL || list_empty(&round->in_place->pushes));
    free_all_pushes(core, round);
    free_sums(core, round);
    if (round->state == ROUND_CLOSING)
        end_closing(core, round);
    part_discharge(round->part, round->keys.n_buckets * (uint64_t)KEY_BYTES);
    keys_free(&round->keys);
    for (int r = 0; r < STORED_COUNT; r++)
        round->part->stored[r] -= round->stored[r];
    results_retire(core, round->results);
    results_unref(core, round->results);
    results_unref(core, round->rests);
    heap_remove(&core->graces, &round->grace);
    list_remove(&round->due);
    list_remove(&round->woken);
    list_remove(&round->link);
    free_memory(round);
}

struct round *round_find(const struct part *part, uint64_t number)
{
    for (const struct list *link = part->rounds.prev; link != &part->rounds; link = link->prev) {
        struct round *round = list_entry(link, struct round, link);
        if (round->number == number)
            return round;
    }
    return NULL;
}

struct round *round_before(const struct round *round)
{
    const struct list *head = &round->part->rounds;
    return round->link.prev == head ? NULL : list_entry(round->link.prev, struct round, link);
}

struct round *round_need(const struct part *part, uint64_t number, const char *verb,
                         struct error *error)
{
    struct round *round = round_find(part, number);
    const uint64_t open = round_open(part)->number;
    if (round == NULL)
        error_set(error, number > open ? CODE_FUTURE_ROUND : CODE_NOT_FOUND,
                  "cannot %s round %" PRIu64 ": it %s; round %" PRIu64 " is open", verb, number,
                  number > open ? "has not begun" : "is retired", open);
    return round;
}

struct round *round_open(const struct part *part)
{
    return list_entry(part->rounds.prev, struct round, link);
}

struct round *round_newest_closed(const struct part *part)
{
    for (const struct list *link = part->rounds.prev; link != &part->rounds; link = link->prev) {
        struct round *round = list_entry(link, struct round, link);
        if (round->state == ROUND_CLOSED || round->refolds)
            return round;
    }
    return NULL;
}

void round_due(struct core *core, struct round *round)
{
    if (list_empty(&round->due))
        list_append(&core->due_rounds, &round->due);
}

bool round_worker_final(const struct round *round, uint32_t worker)
{
    return round->final[worker / 64] >> (worker % 64) & 1;
}

uint64_t round_final_bits(const struct round *round, size_t word)
{
    return round->final[word];
}

uint64_t round_unfinished_bits(const struct round *round, size_t word)
{
    return round->pushed[word] & ~round->final[word];
}

uint64_t round_missing_bits(const struct round *round, size_t word)
{
    const struct round *before = round_before(round);
    if (!has_quorum_rule(round->part) || round->number == 0)
        return ~round->final[word];
    return before != NULL ? before->final[word] & ~round->final[word] : 0;
}

/* True if all workers that were final in the round before are final in this one. */
static bool members_are_back(const struct round *round)
{
    const struct round *before = round_before(round);
    for (size_t i = 0; before != NULL && i < final_words(round->part); i++)
        if ((before->final[i] & ~round->final[i]) != 0)
            return false;
    return before != NULL;
}

/* Marks the worker as final. Returns true if all workers are. */
static bool set_final(struct core *core, struct round *round, uint32_t worker, uint64_t now_ms)
{
    const struct part *part = round->part;
    round->final[worker / 64] |= UINT64_C(1) << (worker % 64);
    round->n_final++;
    bool quorum = has_quorum_rule(part) && round->n_final >= part->rules.quorum;
    bool over = quorum && members_are_back(round);
    if (over) /* the next step closes the round */
        heap_remove(&core->graces, &round->grace);
    if (quorum && !heap_contains(&round->grace)) /* a request to close it may wait for memory */
        heap_insert(&core->graces, &round->grace, over ? now_ms : now_ms + part->rules.grace_ms);
    return round->n_final == part->rules.world_size;
}

bool round_start_closing(struct core *core, struct round *round, uint64_t now_ms)
{
    must(round->state == ROUND_OPEN);
    heap_remove(&core->graces, &round->grace);
    bool next_is_open = round_open(round->part) != round; /* after an in-place fold */
    if (!next_is_open && round_new(core, round->part, round->number + 1, now_ms) == NULL) {
        heap_insert(&core->graces, &round->grace, now_ms + RETRY_MS);
        return false;
    }
    round->state = ROUND_CLOSING;
    round->closing_ms = now_ms;
    core->closing++;
    round->part->n_closing++;
    core->kept_record_bytes += record_room_of_end(round->part);
    record_closing(core, round);
    round_due(core, round);
    return true;
}

void round_set_refolds(struct core *core, struct round *round, uint64_t now_ms)
{
    end_closing(core, round);
    round->refolds = true;
    round->closed_ms = now_ms;
}

void round_cancel_fold(struct round *round)
{
    if (round->batch != NULL && round->reads_file)
        atomic_store(&round->batch->failed, true);
}

void round_set_closed(struct core *core, struct round *round, uint64_t now_ms)
{
    end_closing(core, round);
    free_all_pushes(core, round);
    free_sums(core, round);
    free_unclosed(round);
    round->state = ROUND_CLOSED;
    round->closed_ms = now_ms;
}

/* Appends the terms of the push to their slots. */
static void make_eligible(struct core *core, struct round *round, struct push *push)
{
    const struct node *nodes = round->part->tape.nodes;
    for (uint32_t i = 0; i < push->n_terms; i++) {
        struct term *term = &push->terms[i];
        struct slot *slot = &round->slots[term->node];
        if (slot->last == NULL)
            slot->first = term;
        else
            slot->last->next = term;
        slot->last = term;
        slot->eligible++;
        slot->weight += push->print.weight;
        if (nodes[term->node].expected > 0 && slot->eligible == nodes[term->node].expected)
            round->complete[round->n_complete++] = term->node;
    }
    list_append(&round->staged, &push->link);
    round->staged_bytes += push_cost(push);
    round->stuck_at = 0;
    if (round->n_complete > 0)
        round_due(core, round);
}

static void make_worker_eligible(struct core *core, struct round *round, uint32_t worker)
{
    if (round->held[worker].next == NULL)
        return;
    list_each (link, &round->held[worker]) {
        list_remove(link);
        round->n_held--;
        make_eligible(core, round, list_entry(link, struct push, link));
    }
}

static void hold_push(struct round *round, struct push *push)
{
    struct list *held = &round->held[push->worker];
    if (held->next == NULL)
        list_init(held);
    list_append(held, &push->link);
    round->n_held++;
}

const struct key *round_count_push(struct round *round, const struct push *push)
{
    struct keys *keys = &round->keys;
    must(keys->count < keys->n_buckets);
    struct key *key = keys_insert(keys, push->worker, push->sequence);
    key->print = push->print;
    key->ignored = push->ignored;
    round->pushed[push->worker / 64] |= UINT64_C(1) << (push->worker % 64);
    round->pushes++;
    round->bytes += push->print.body_bytes;
    slots_accept(round->slots, push->terms, push->n_terms);
    for (uint32_t i = 0; i < push->n_terms; i++)
        round->slots[push->terms[i].node].accepted_weight += push->print.weight;
    return key;
}

void round_take_push(struct core *core, struct round *round, struct push *push, uint64_t now_ms)
{
    uint32_t worker = push->worker;
    for (int r = 0; r < STORED_COUNT; r++) {
        round->stored[r] += push->stored[r];
        push->stored[r] = 0;
    }
    traces_push(round->traces, push, now_ms);
    bool all_final = push->final && set_final(core, round, worker, now_ms);
    bool held = has_quorum_rule(round->part) && !round_worker_final(round, worker);
    if (round->held != NULL && !held)
        make_worker_eligible(core, round, worker);
    if (push->n_terms == 0)
        push_end(core, push);
    else if (held)
        hold_push(round, push);
    else
        make_eligible(core, round, push);
    if (all_final)
        round_start_closing(core, round, now_ms);
    else if (round->in_place != NULL)
        round_due(core, round);
}
