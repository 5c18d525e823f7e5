#include "core/pulls.h"

#include <inttypes.h>
#include <stdio.h>
#include <stdlib.h>

#include "base/must.h"
#include "core/state.h"

enum {
    AHEAD = 8 /* nodes between a prefetch and its use */
};

static uint32_t node_at(const struct pull *pull, size_t i)
{
    return pull->all ? (uint32_t)i : pull->nodes[i];
}

void pull_gradient(const struct pull *pull, size_t i, struct gradient *gradient)
{
    must(i < pull->n_nodes);
    uint32_t id = node_at(pull, i);
    const struct node *nodes = pull->part->tape.nodes, *node = &nodes[id];
    const struct results *results = pull->results;
    if (i + 2 * AHEAD < pull->n_nodes) { /* a client can ask for the nodes in any order */
        const uint32_t later = node_at(pull, i + 2 * AHEAD);
        __builtin_prefetch(&nodes[later].shape);
        __builtin_prefetch(&nodes[later].offset);
        __builtin_prefetch(nodes[node_at(pull, i + AHEAD)].shape);
        if (results != NULL)
            __builtin_prefetch(&results->nodes[later]);
    }
    *gradient = (struct gradient){.node = node, .id = id};
    if (results == NULL || results->nodes[id].contributions == 0)
        return;
    gradient->contributions = results->nodes[id].contributions;
    gradient->weight = results->nodes[id].weight;
    gradient->data = results->data + node->offset;
    if (results->segment != NULL)
        gradient->offset = (uint64_t)(gradient->data - results->segment->data);
}

const struct segment *pull_segment(const struct pull *pull)
{
    return pull->view && pull->results != NULL ? pull->results->segment : NULL;
}

/* A restarted server can use the id of a part again, but creates or restores it at another time. */
uint64_t pull_origin(const struct pull *pull)
{
    return pull->part->created_ms << 20 ^ pull->part->id;
}

bool pull_has_old_sums(const struct pull *pull)
{
    const struct part *part = pull->part;
    return part->deleted ||
           pull->number < list_entry(part->rounds.next, struct round, link)->number;
}

/* Ended jobs and expendable parts count for no share, because the server can take their memory
 * back. So a reply must not keep that memory. A reply that keeps the sums of a retired round can
 * make a later round wait. A worker may cause that wait, but a reader may not. */
bool pull_is_overdue(const struct pull *pull)
{
    const struct part *part = pull->part;
    const bool reads_only = pull->reply.peer->reads_only;
    const bool is_charged = pull->results != NULL && pull->results->charged;
    if (part->deleted)
        return reads_only || part->job->ended_ms != 0 || (part->expendable && is_charged);
    return reads_only && is_charged && pull_has_old_sums(pull);
}

/* Returns how many bytes of the sums the client has already. */
static uint64_t pull_skip(const struct pull *pull, const struct pull_offer *ask)
{
    uint64_t bytes = 0;
    if (ask->skip == 0 || ask->origin != pull_origin(pull))
        return 0;
    for (size_t i = 0; i < pull->n_nodes; i++)
        bytes += pull->part->tape.nodes[node_at(pull, i)].bytes;
    return ask->skip <= bytes ? ask->skip : 0;
}

static uint64_t count_numbers(const struct pull *pull)
{
    uint64_t n = pull->n_nodes;
    for (size_t i = 0; i < pull->n_nodes; i++)
        n += pull->part->tape.nodes[node_at(pull, i)].ndim;
    return n;
}

/* Does nothing for a pull that does not wait. */
static void pull_stop_waiting(struct core *core, struct pull *pull)
{
    if (list_empty(&pull->peer_link))
        return;
    pull->round = NULL;
    core->stats.pulls_waiting--;
    pull->reply.peer->n_pulls--;
    pull->reply.peer->n_pull_nodes -= pull->n_nodes;
    pull->part->job->waiting_numbers -= pull->numbers;
    heap_remove(&core->pull_deadlines, &pull->deadline);
    if (!list_empty(&pull->link) && !list_empty(&pull->same_token)) /* the next takes its place */
        list_append(&pull->link, &list_entry(pull->same_token.next, struct pull, same_token)->link);
    list_remove(&pull->same_token);
    list_remove(&pull->link);
    list_remove(&pull->awaits);
    list_remove(&pull->peer_link);
}

void pull_end(struct core *core, struct pull *pull, bool view_lost)
{
    pull_stop_waiting(core, pull);
    list_remove(&pull->link);
    if (pull->view && pull->results != NULL)
        results_take_back(core, pull->results, view_lost);
    pull->part->job->pull_bytes -= pull->charged;
    pull->part->n_answers -= pull->results != NULL;
    pull->part->n_readers -= pull->is_readers;
    results_unref(core, pull->results);
    part_unref(pull->part);
    budget_discharge(&core->overhead, pull->charged);
    free(pull);
}

static void refuse_pull(struct core *core, struct update *update, struct pull *pull)
{
    pull_stop_waiting(core, pull);
    list_append(&core->refused_pulls, &pull->link);
    reply_send(core, update, &pull->action, &pull->reply);
}

/* True if the sum of the node is final. The sum of a frozen node is always zero. */
static bool has_final_sum(const struct round *round, uint32_t id)
{
    return round->slots[id].complete || !round->part->tape.nodes[id].requires_grad;
}

static bool pull_ready(struct pull *pull, const struct round *round)
{
    if (round->state == ROUND_CLOSED)
        return true;
    while (pull->ready < pull->n_nodes && has_final_sum(round, node_at(pull, pull->ready)))
        pull->ready++;
    return pull->ready == pull->n_nodes;
}

static void take_sums(struct core *core, struct pull *pull, const struct round *round)
{
    pull->results = round->results;
    results_ref(pull->results);
    pull->view = pull->view && results_lend(core, pull->results);
    pull->is_readers = pull->results != NULL && pull->reply.peer->reads_only && !pull->view;
    pull->part->n_answers += pull->results != NULL;
    pull->part->n_readers += pull->is_readers;
    pull->number = round->number;
    pull->state = round->state == ROUND_CLOSED ? ROUND_CLOSED : ROUND_OPEN;
}

/* Refuses the pull if it has an error, or if an integer sum does not fit the type of its node. */
static void answer_pull(struct core *core, struct update *update, struct pull *pull)
{
    for (size_t i = 0; i < pull->n_nodes && pull->results != NULL; i++) {
        const uint32_t id = node_at(pull, i);
        if (!pull->results->nodes[id].out_of_range)
            continue;
        error_set(&pull->reply.error, CODE_OUT_OF_RANGE,
                  "cannot pull round %" PRIu64 ": node %" PRIu32
                  ": the sum is out of the range of %s",
                  pull->number, id, dtype_name((int)pull->part->tape.nodes[id].dtype));
        core->answered_numbers += i;
        break;
    }
    core->answered_numbers += NUMBERS_PER_PULL;
    if (pull->reply.error.code != CODE_OK) {
        refuse_pull(core, update, pull);
        return;
    }
    core->answered_numbers += pull->numbers;
    pull_stop_waiting(core, pull);
    pull->reply.pull = pull;
    reply_send(core, update, &pull->action, &pull->reply);
}

static bool have_same_token(const struct peer *a, const struct peer *b)
{
    return a->reads_only == b->reads_only && a->scope.n == b->scope.n &&
           (a->scope.n == 0 || memcmp(a->scope.job, b->scope.job, a->scope.n) == 0);
}

/* The waiting pull has its sums. From now on, it does not need the round. */
static void answer_soon(struct core *core, struct update *update, struct pull *pull)
{
    heap_remove(&core->pull_deadlines, &pull->deadline);
    pull->round = NULL;
    list_remove(&pull->link);
    list_remove(&pull->awaits);
    if (core->answered_numbers < STEP_NUMBERS) {
        answer_pull(core, update, pull);
        return;
    }
    list_each (link, &core->ready_pulls) {
        struct pull *first = list_entry(link, struct pull, link);
        if (!have_same_token(first->reply.peer, pull->reply.peer))
            continue;
        list_append(&first->same_token, &pull->same_token);
        return;
    }
    list_append(&core->ready_pulls, &pull->link);
}

void pull_answer_all(struct core *core, struct update *update, struct round *round)
{
    list_remove(&round->woken);
    while (!list_empty(&round->pulls) && core->checked_pulls < STEP_NUMBERS) {
        struct pull *pull = list_entry(round->pulls.next, struct pull, link);
        core->checked_pulls += NUMBERS_PER_PULL;
        take_sums(core, pull, round);
        answer_soon(core, update, pull);
    }
    if (list_empty(&round->pulls))
        return;
    for (size_t i = 0; i < NODE_LISTS; i++)
        list_move(&round->awaiting[WOKEN_WORKERS], &round->awaiting[i]);
    list_move(&round->awaiting[WOKEN_READERS], &round->awaiting[READER_PULLS]);
    list_append(&core->woken_rounds, &round->woken);
}

/* The pull is not ready. */
static void await_node(struct pull *pull, struct round *round)
{
    const bool reads_only = pull->reply.peer->reads_only;
    const size_t i = reads_only ? READER_PULLS : node_at(pull, pull->ready) % NODE_LISTS;
    list_remove(&pull->awaits);
    list_append(&round->awaiting[i], &pull->awaits);
}

static void check_woken(struct core *core, struct update *update, struct round *round)
{
    const bool is_closed = round->state == ROUND_CLOSED;
    while (core->checked_pulls < STEP_NUMBERS) {
        const bool of_worker = !list_empty(&round->awaiting[WOKEN_WORKERS]);
        struct list *link = list_first(&round->awaiting[of_worker ? WOKEN_WORKERS : WOKEN_READERS]);
        if (link == NULL && is_closed && !round->part->deleted)
            round_due(core, list_entry(round->link.next, struct round, link));
        if (link == NULL)
            return;
        struct pull *pull = list_entry(link, struct pull, awaits);
        const size_t before = pull->ready;
        const bool is_ready = pull_ready(pull, round);
        core->checked_pulls +=
            pull->ready - before + (of_worker || is_closed ? NUMBERS_PER_PULL : NUMBERS_PER_READER);
        if (is_ready) {
            take_sums(core, pull, round);
            answer_soon(core, update, pull);
        } else {
            await_node(pull, round);
        }
    }
    if (list_empty(&round->woken))
        list_append(&core->woken_rounds, &round->woken);
}

void pull_answer_ready(struct core *core, struct update *update, struct round *round)
{
    list_move(&round->awaiting[WOKEN_READERS], &round->awaiting[READER_PULLS]);
    check_woken(core, update, round);
}

static void explain_drop(const struct core *core, struct pull *pull)
{
    const bool stops = core->stopping && !pull->part->deleted;
    error_set(&pull->reply.error, stops ? CODE_UNAVAILABLE : CODE_NOT_FOUND,
              "cannot pull round %" PRIu64 ": %s", pull->number,
              stops ? "the server is stopping" : "the job was deleted");
}

static void refuse_dropped(struct core *core, struct update *update)
{
    while (core->answered_numbers < STEP_NUMBERS && !list_empty(&core->dropped_pulls)) {
        struct pull *pull = list_entry(core->dropped_pulls.next, struct pull, link);
        explain_drop(core, pull);
        answer_pull(core, update, pull);
    }
}

void pull_answer_more(struct core *core, struct update *update)
{
    bool has_more = false; /* the token of the last answer has further pulls */
    while (core->answered_numbers < STEP_NUMBERS && !list_empty(&core->ready_pulls)) {
        struct pull *pull = list_entry(core->ready_pulls.next, struct pull, link);
        has_more = !list_empty(&pull->same_token);
        answer_pull(core, update, pull);
    }
    if (has_more) {
        struct list *first = core->ready_pulls.next;
        list_remove(first);
        list_append(&core->ready_pulls, first);
    }
    refuse_dropped(core, update);
    while (core->checked_pulls < STEP_NUMBERS && !list_empty(&core->woken_rounds)) {
        struct list *woken = core->woken_rounds.next;
        list_remove(woken);
        check_woken(core, update, list_entry(woken, struct round, woken));
    }
}

void pull_refuse_all(struct core *core, struct update *update, struct round *round)
{
    if (list_empty(&round->pulls))
        return;
    for (size_t i = 0; i < PULL_LISTS; i++)
        list_remove(&round->awaiting[i]);
    list_move(&round->pulls, &core->dropped_pulls); /* the newest come first */
    list_move(&core->dropped_pulls, &round->pulls);
    refuse_dropped(core, update);
}

/* Looks only at the first workers of a large part, because any client can cause many timeouts. */
static void explain_timeout(const struct round *round, struct error *error)
{
    const uint32_t world_size = round->part->rules.world_size;
    char missing[48] = "";
    for (uint32_t w = 0; w < world_size && w < TRACED_WORKERS && missing[0] == '\0'; w++)
        if (round->state == ROUND_OPEN && (round_missing_bits(round, w / 64) >> (w % 64) & 1))
            snprintf(missing, sizeof missing, ", worker %" PRIu32 " is missing", w);
    error_set(error, CODE_DEADLINE_EXCEEDED,
              "cannot pull round %" PRIu64 ": it did not close within wait_ms; %" PRIu32
              " of %" PRIu32 " workers are final%s",
              round->number, round->n_final, world_size, missing);
}

void pull_expire(struct core *core, struct update *update, uint64_t now_ms)
{
    for (int i = 0; i < STEP_TIMEOUTS; i++) {
        struct heap_node *first = heap_first(&core->pull_deadlines);
        if (first == NULL || first->key > now_ms)
            return;
        struct pull *pull = list_entry(first, struct pull, deadline);
        if (pull->part->deleted || core->stopping)
            explain_drop(core, pull);
        else if (pull->round->state == ROUND_CLOSED)
            take_sums(core, pull, pull->round);
        else
            explain_timeout(pull->round, &pull->reply.error);
        if (pull->reply.error.code == CODE_OK)
            answer_soon(core, update, pull);
        else
            refuse_pull(core, update, pull);
    }
}

/* Without a number: the newest closed round, or else the first that will be closed. */
static struct round *asked_round(const struct part *part, const struct pull_offer *ask,
                                 struct error *error)
{
    if (ask->has_round)
        return round_need(part, ask->round, "pull", error);
    struct round *closed = round_newest_closed(part);
    return closed != NULL ? closed : list_entry(part->rounds.next, struct round, link);
}

static enum code check_asked_nodes(const struct part *part, const struct pull_offer *ask,
                                   struct error *error)
{
    if (ask->n_nodes > LIMIT_NODES)
        return error_set(error, CODE_RESOURCE_EXHAUSTED,
                         "cannot pull %zu nodes at once; the limit is %d", ask->n_nodes,
                         LIMIT_NODES);
    for (size_t i = 0; i < ask->n_nodes; i++)
        if (ask->nodes[i] >= part->tape.size)
            return error_set(error, CODE_UNKNOWN_NODE,
                             "cannot pull node %" PRIu64 ": the job has %zu nodes", ask->nodes[i],
                             part->tape.size);
    return CODE_OK;
}

static struct pull *pull_create(struct part *part, const struct pull_offer *ask)
{
    struct pull *pull = calloc(1, sizeof *pull + ask->n_nodes * sizeof *pull->nodes);
    if (pull == NULL)
        return NULL;
    list_init(&pull->link);
    list_init(&pull->awaits);
    list_init(&pull->same_token);
    list_init(&pull->peer_link);
    pull->part = part;
    part_ref(part);
    pull->all = ask->n_nodes == 0;
    pull->view = ask->view;
    pull->n_nodes = pull->all ? part->tape.size : ask->n_nodes;
    for (size_t i = 0; i < ask->n_nodes; i++)
        pull->nodes[i] = (uint32_t)ask->nodes[i];
    pull->numbers = count_numbers(pull);
    pull->skip = pull_skip(pull, ask);
    return pull;
}

static void wait_for_round(struct core *core, const struct event *event, struct pull *pull,
                           struct round *round)
{
    uint64_t wait_ms = event->ask->wait_ms < LIMIT_TIME_MS ? event->ask->wait_ms : LIMIT_TIME_MS;
    pull->round = round;
    pull->number = round->number;
    list_append(&round->pulls, &pull->link);
    await_node(pull, round);
    list_append(&event->peer->pulls, &pull->peer_link);
    event->peer->n_pulls++;
    event->peer->n_pull_nodes += pull->n_nodes;
    pull->part->job->waiting_numbers += pull->numbers;
    core->stats.pulls_waiting++;
    heap_insert(&core->pull_deadlines, &pull->deadline, event->now_ms + wait_ms);
}

/* What the pulls of all jobs of the client's token use. A client that may push to all jobs has no
 * share, so only the job of the pull counts. If the pull is for the job of a narrower token, the
 * jobs of all narrower tokens count, too. Else each of them would give the client a new limit. */
static uint64_t own_pull_bytes(const struct core *core, const struct peer *peer,
                               const struct job *asked)
{
    const struct scope *scope = &peer->scope;
    uint64_t bytes = 0;
    if (scope->n == 0 && !peer->reads_only)
        return asked->pull_bytes;
    bool (*const counts)(const struct scope *, const struct job *) =
        scope_has(scope, asked) ? scope_has : scope_names;
    list_each (link, &core->jobs) {
        const struct job *job = list_entry(link, struct job, link);
        bytes += counts(scope, job) ? job->pull_bytes : 0;
    }
    list_each (link, &core->lingering_parts) { /* replies outlast a deleted job */
        const struct job *job = list_entry(link, struct part, link)->job;
        if (job->n_parts == 0 && counts(scope, job))
            bytes += job->pull_bytes;
    }
    return bytes;
}

/* Readers get half of a limit for waiting pulls, so that they leave room for workers. */
static uint64_t limit_for(const struct peer *peer, uint64_t limit)
{
    return peer->reads_only ? limit / 2 : limit;
}

/* A few short pulls of a connection can always wait. The other pulls of a token may use only as
 * much memory as stays free for new jobs, which cannot use the last eighth. */
static bool charge_pull(struct core *core, const struct peer *peer, struct pull *pull)
{
    struct job *job = pull->part->job;
    const uint64_t page = peer->scope.n > 0 || peer->reads_only ? share_block_cost(core, 0) : 0;
    const uint64_t least = least_of(page, core->overhead.bytes_max / PULLS_IN_SMALL_LISTS);
    const uint64_t bytes = pull_size(pull) < least ? least : pull_size(pull);
    const uint64_t kept = peer->scope.n > 0 ? KEPT_FOR_OTHERS(core->overhead.bytes_max) : 0;
    const uint64_t cap = peer->scope.n > 0 ? share_cap(core, core->overhead.bytes_max) : UINT64_MAX;
    const uint64_t left = least_of(left_of(budget_left(&core->overhead), kept), cap);
    if (pull_bytes(peer->n_pulls, peer->n_pull_nodes) + pull_size(pull) <= FREE_PULL_BYTES &&
        peer->n_pulls * page < FREE_PULL_BYTES)
        return true;
    if (own_pull_bytes(core, peer, job) + bytes > limit_for(peer, left) ||
        !budget_charge(&core->overhead, bytes))
        return false;
    job->pull_bytes += bytes;
    pull->charged = bytes;
    return true;
}

static enum code check_wait(struct core *core, const struct event *event, struct pull *pull,
                            const struct round *round, struct error *error)
{
    if (event->ask->wait_ms == 0)
        return error_set(error, CODE_DEADLINE_EXCEEDED,
                         "cannot pull round %" PRIu64 ": it is not closed, and wait_ms is 0",
                         round->number);
    if (event->peer->n_pulls >= LIMIT_WAITING_PULLS)
        return error_set(error, CODE_RESOURCE_EXHAUSTED,
                         "cannot wait for a pull: %d pulls of this connection already wait",
                         LIMIT_WAITING_PULLS);
    if (pull->n_nodes > LIMIT_WAITING_PULL_NODES - event->peer->n_pull_nodes)
        return error_set(
            error, CODE_RESOURCE_EXHAUSTED,
            "cannot wait for a pull of %zu nodes: %d may wait on a connection, %" PRIu64 " do",
            pull->n_nodes, LIMIT_WAITING_PULL_NODES, event->peer->n_pull_nodes);
    if (pull->part->job->waiting_numbers + pull->numbers >
        limit_for(event->peer, LIMIT_WAITING_NUMBERS))
        return error_set(error, CODE_RESOURCE_EXHAUSTED,
                         "cannot wait for a pull: the waiting pulls of the job have too many "
                         "nodes and dimensions");
    if (!charge_pull(core, event->peer, pull))
        return error_set(error, CODE_RESOURCE_EXHAUSTED,
                         "cannot wait for a pull: the waiting pulls of all connections need too "
                         "much memory (--memory)");
    return CODE_OK;
}

void pull_ask(struct core *core, const struct event *event, struct update *update)
{
    struct reply *reply = reply_to(update, event);
    struct part *part = parts_need(core, event->ask->job, event->ask->part, reply);
    struct round *round = part == NULL ? NULL : asked_round(part, event->ask, &reply->error);
    if (round == NULL || check_asked_nodes(part, event->ask, &reply->error) != CODE_OK) {
        reply_send(core, update, &update->action, reply);
        return;
    }
    job_use(core, event->peer, part->job);
    struct pull *pull = pull_create(part, event->ask);
    if (pull == NULL) {
        error_set(&reply->error, CODE_RESOURCE_EXHAUSTED, "cannot pull: memory is exhausted");
        reply_send(core, update, &update->action, reply);
        return;
    }
    pull->reply = *reply;
    if (!pull->all &&
        check_dimensions(pull->numbers - pull->n_nodes, &pull->reply.error) != CODE_OK) {
        error_prefix(&pull->reply.error, "cannot pull: ");
        refuse_pull(core, update, pull);
    } else if (pull_ready(pull, round)) {
        take_sums(core, pull, round);
        answer_pull(core, update, pull);
    } else if (check_wait(core, event, pull, round, &pull->reply.error) == CODE_OK) {
        wait_for_round(core, event, pull, round);
    } else {
        refuse_pull(core, update, pull);
    }
}
