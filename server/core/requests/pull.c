#include "core/requests/pull.h"

#include <errno.h>
#include <inttypes.h>
#include <stdio.h>
#include <stdlib.h>
#include <string.h>

#include "base/must.h"
#include "core/elastic/checkpoint.h"
#include "core/elastic/elastic_job.h"
#include "core/elastic/saves.h"
#include "core/requests/exports.h"
#include "core/requests/pulled_copy.h"
#include "core/requests/reply.h"
#include "core/rounds/admission.h"
#include "core/rounds/damage.h"
#include "core/rounds/jobs.h"
#include "core/rounds/partial_sums.h"
#include "core/rounds/results.h"
#include "core/rounds/round.h"
#include "core/rounds/seats.h"
#include "core/rounds/weights.h"
#include "core/state.h"

/* The keys of round.awaited are the ids of nodes, and these two. */
#define AWAITS_WORKERS (UINT64_MAX - 1) /* absent workers, or those that repeat a finished run */
#define AWAITS_CHECK   UINT64_MAX       /* pull_answer_woken() */

enum {
    CLOSING_WAIT_MS = 60 * 1000 /* even a pull that waits for no worker waits so long for a fold */
};

static uint32_t node_at(const struct pull *pull, size_t i)
{
    return pull->all ? (uint32_t)i : pull->nodes[i];
}

const struct node *pull_node(const struct pull *pull, size_t i)
{
    if (pull->copy != NULL)
        return &pull->copy->nodes[i].node;
    return pull->blob != NULL ? &pull->blob->node : &pull->part->tape.nodes[node_at(pull, i)];
}

void pull_gradient(const struct pull *pull, size_t i, struct gradient *gradient)
{
    must(i < pull->n_nodes);
    uint32_t id = node_at(pull, i);
    const struct node *node = pull_node(pull, i);
    const struct results *results = pull->results;
    *gradient = (struct gradient){.node = node, .id = id};
    if (pull->blob != NULL) {
        gradient->contributions = gradient->weight = 1;
        gradient->data = pull->fetch.data != NULL ? pull->fetch.data : pull->blob->push->body;
    }
    if (pull->part->rules.holds_weights) /* clients take a sum without contributions for zero */
        gradient->contributions = gradient->weight = 1;
    else if (results != NULL) {
        gradient->contributions = results->nodes[id].contributions;
        gradient->weight = results->nodes[id].weight;
    }
    if (pull->copy != NULL)
        gradient->data = pull->copy->data + node->offset;
    if (results == NULL || gradient->contributions == 0)
        return;
    gradient->data = results->data + node->offset;
    if (results->segment != NULL)
        gradient->offset = (uint64_t)(gradient->data - results->segment->data);
}

const struct segment *pull_segment(const struct pull *pull)
{
    return pull->view && pull->results != NULL ? pull->results->segment : NULL;
}

bool pull_is_overdue(const struct core *core, const struct pull *pull)
{
    return results_are_overdue(core, pull->results);
}

/* A restarted server can use the id of a part again, but creates or restores it at a different
 * time. */
uint64_t pull_origin(const struct pull *pull)
{
    return pull->part->created_ms << 20 ^ pull->part->id;
}

/* Returns how many bytes of the sums the client has already. */
static uint64_t pull_skip(const struct pull *pull, const struct pull_offer *ask)
{
    uint64_t bytes = 0;
    if (ask->skip == 0 || ask->origin != pull_origin(pull) || pull->part->rules.holds_weights)
        return 0;
    for (size_t i = 0; i < pull->n_nodes; i++)
        bytes += pull_node(pull, i)->bytes;
    return ask->skip <= bytes ? ask->skip : 0;
}

/* How many nodes and dimensions the answer names. */
static uint64_t count_numbers(const struct pull *pull)
{
    uint64_t n = pull->n_nodes;
    for (size_t i = 0; i < pull->n_nodes; i++)
        n += pull_node(pull, i)->ndim;
    return n;
}

static void pull_start_waiting(struct core *core, struct pull *pull)
{
    struct peer *peer = pull->reply.peer;
    list_append(&peer->pulls, &pull->peer_link);
    peer->n_pulls++;
    peer->n_pull_nodes += pull->n_nodes;
    pull->part->job->waiting_numbers += pull->numbers;
    core->stats.pulls_waiting++;
}

/* Does nothing for a pull that does not wait. */
static void pull_stop_waiting(struct core *core, struct pull *pull)
{
    if (list_empty(&pull->peer_link))
        return;
    pull->round = NULL;
    key_tree_remove(&pull->awaited);
    core->stats.pulls_waiting--;
    pull->reply.peer->n_pulls--;
    pull->reply.peer->n_pull_nodes -= pull->n_nodes;
    pull->part->job->waiting_numbers -= pull->numbers;
    heap_remove(&core->pull_deadlines, &pull->deadline);
    list_remove(&pull->link);
    list_remove(&pull->peer_link);
}

void pull_end(struct core *core, struct pull *pull, bool view_lost)
{
    pull_stop_waiting(core, pull);
    list_remove(&pull->link);
    if (pull->view && pull->results != NULL)
        results_end_view(core, pull->results, view_lost);
    results_unref(core, pull->results);
    pulled_copy_free(core, pull->part, pull->copy);
    blob_unref(core, pull->blob);
    if (pull->fetch.data != NULL) {
        pool_give(&core->memory.pool, pull->fetch.data, pull->fetch.bytes);
        memory_end_use(&core->memory, pull->part, USE_STAGING, pull->fetch.bytes);
    }
    part_unref(pull->part);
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

/* The seat in which the pull's client repeats the round of a run that is over. NULL: none. */
static const struct seat *repeating_seat(const struct pull *pull, const struct round *round)
{
    if (round->number > 0 || !seats_run_is_over(round->part))
        return NULL;
    return seats_find_repeating(round->part, pull->reply.peer);
}

static bool awaits_workers(const struct pull *pull, const struct round *round)
{
    return repeating_seat(pull, round) != NULL ||
           (round->state == ROUND_OPEN && round->part->n_absent > 0);
}

static bool pull_ready(struct pull *pull, const struct round *round)
{
    if (awaits_workers(pull, round))
        return false;
    if (round->state == ROUND_CLOSED)
        return true;
    if (round->part->rules.holds_weights)
        return false;
    while (pull->ready < pull->n_nodes && has_final_sum(round, node_at(pull, pull->ready)))
        pull->ready++;
    return pull->ready == pull->n_nodes;
}

static void set_awaited(struct pull *pull, uint64_t key)
{
    key_tree_remove(&pull->awaited);
    key_tree_insert(&pull->round->awaited, &pull->awaited, key);
}

/* Call it when pull_ready() has returned false. */
static void note_awaited(struct pull *pull)
{
    set_awaited(pull,
                awaits_workers(pull, pull->round) ? AWAITS_WORKERS : node_at(pull, pull->ready));
}

static void take_first_piece(struct core *core, struct pull *pull, uint64_t version)
{
    struct peer *peer = pull->reply.peer;
    struct error *error = &pull->reply.error;
    if (export_begin(core, pull->part, peer, version, error) == CODE_OK)
        error->code = export_read(core, pull->part, peer, pull->copy, &pull->number, error);
}

/* From now on, the pull does not need the round. */
static void take_sums(struct core *core, struct pull *pull, const struct round *round)
{
    heap_remove(&core->pull_deadlines, &pull->deadline);
    pull->round = NULL;
    key_tree_remove(&pull->awaited);
    /* No fold changes the weights now, because the pull has waited for all closing rounds. */
    if (pull->copy != NULL && pull->copy->is_piece) {
        take_first_piece(core, pull, round->number);
    } else if (pull->copy != NULL &&
               !pulled_copy_fill(core, round->part, pull->copy, &pull->reply.error)) {
        pulled_copy_free(core, round->part, pull->copy);
        pull->copy = NULL;
    }
    if (pull->copy == NULL)
        pull->results = round->part->rules.holds_weights ? round->part->weights : round->results;
    results_ref(pull->results);
    if (pull->view)
        pull->view = results_begin_view(core, pull->results);
    pull->number = round->number;
    pull->state = round->state == ROUND_CLOSED ? ROUND_CLOSED : ROUND_OPEN;
    if (round_find(round->part, 0) != NULL) /* only that round can be repeated by a new run */
        seats_note_sums(round->part, pull->reply.peer, round->number);
}

/* Zeros in place of such a mean would erase the model of workers that average their weights. */
static bool is_mean_of_nothing(const struct pull *pull)
{
    const struct part *part = pull->part;
    bool has_sums = false;
    if (part->kind != PART_PLAIN || part->rules.reduction != REDUCTION_MEAN ||
        pull->state != ROUND_CLOSED || part->rules.holds_weights || part_is_share(part))
        return false;
    for (size_t i = 0; i < part->tape.size; i++) {
        if (pull->results != NULL && pull->results->nodes[i].contributions > 0)
            return false;
        has_sums |= part->tape.nodes[i].requires_grad;
    }
    return has_sums;
}

static void explain_overflow(struct pull *pull, uint32_t id)
{
    const struct node *node = &pull->part->tape.nodes[id];
    const bool is_integer = node->dtype == DTYPE_I32 || node->dtype == DTYPE_I64;
    char what[LIMIT_NAME + 16];
    if (part_is_share(pull->part)) /* the user does not know the ids of a share's nodes */
        snprintf(what, sizeof what, "slice '%s'", node->name);
    else
        snprintf(what, sizeof what, "node %" PRIu32, id);
    error_set(&pull->reply.error, CODE_OUT_OF_RANGE,
              "cannot pull round %" PRIu64 ": %s: the sum is out of the range of %s%s",
              pull->number, what, dtype_name((int)node->dtype),
              is_integer ? ""
                         : ". Use a wider dtype, or create the job with "
                           "non_finite=\"propagate\" to get an infinity");
}

/* Refuses the pull if a sum does not fit the type of its node, or there is no mean. Returns the
 * cost. */
static uint64_t answer_pull(struct core *core, struct update *update, struct pull *pull)
{
    if (is_mean_of_nothing(pull))
        error_set(&pull->reply.error, CODE_OUT_OF_RANGE,
                  "cannot pull round %" PRIu64 ": it has no mean, because no worker has pushed a "
                  "tensor to it. Keep the values that you have, and go on with the next round",
                  pull->number);
    if (pull->reply.error.code != CODE_OK) {
        refuse_pull(core, update, pull);
        return pull->numbers + NUMBERS_PER_PULL;
    }
    const bool has_sums = pull->results != NULL && !pull->part->rules.holds_weights;
    for (size_t i = 0; i < pull->n_nodes && has_sums; i++) {
        const uint32_t id = node_at(pull, i);
        if (!pull->results->nodes[id].out_of_range)
            continue;
        explain_overflow(pull, id);
        refuse_pull(core, update, pull);
        return i + NUMBERS_PER_PULL;
    }
    pull_stop_waiting(core, pull);
    pull->reply.pull = pull;
    reply_send(core, update, &pull->action, &pull->reply);
    return pull->numbers + NUMBERS_PER_PULL;
}

/* numbers: the cost of the answers of this step so far. */
static void answer_if_ready(struct core *core, struct update *update, struct pull *pull,
                            uint64_t *numbers)
{
    if (!pull_ready(pull, pull->round)) {
        note_awaited(pull);
        return;
    }
    take_sums(core, pull, pull->round);
    list_remove(&pull->link);
    if (*numbers < STEP_NUMBERS)
        *numbers += answer_pull(core, update, pull);
    else
        list_append(&core->ready_pulls, &pull->link);
}

void pull_answer_ready(struct core *core, struct update *update, struct round *round)
{
    uint64_t numbers = 0;
    list_each (link, &round->pulls)
        answer_if_ready(core, update, list_entry(link, struct pull, link), &numbers);
}

/* The pull that has waited longest with this key. NULL: there is none. */
static struct pull *first_awaiting(const struct round *round, uint64_t key)
{
    struct key_node *node = key_tree_find(&round->awaited, key);
    return node == NULL ? NULL : list_entry(node, struct pull, awaited);
}

void pull_wake(struct round *round, uint64_t awaited)
{
    struct pull *pull;
    while ((pull = first_awaiting(round, awaited)) != NULL)
        set_awaited(pull, AWAITS_CHECK);
}

void pull_answer_woken(struct core *core, struct update *update, struct round *round)
{
    uint64_t numbers = 0;
    struct pull *pull;
    pull_wake(round, AWAITS_WORKERS);
    while ((pull = first_awaiting(round, AWAITS_CHECK)) != NULL)
        answer_if_ready(core, update, pull, &numbers);
}

void pull_resume_round(struct core *core, struct update *update, struct part *part)
{
    struct round *open = round_open(part);
    if (part->n_absent > 0)
        return;
    pull_answer_ready(core, update, open);
    round_close_if_final(core, open);
    if (open->in_place != NULL) /* its held pushes may have waited only for the absent worker */
        round_due(core, open);
}

void pull_answer_more(struct core *core, struct update *update)
{
    for (uint64_t numbers = 0; numbers < STEP_NUMBERS && !list_empty(&core->ready_pulls);)
        numbers += answer_pull(core, update, list_entry(core->ready_pulls.next, struct pull, link));
}

void pull_refuse_all(struct core *core, struct update *update, struct round *round, enum code code,
                     const char *why)
{
    list_each (link, &round->pulls) {
        struct pull *pull = list_entry(link, struct pull, link);
        error_set(&pull->reply.error, code, "cannot pull round %" PRIu64 ": %s", round->number,
                  why);
        refuse_pull(core, update, pull);
    }
}

/* Looks only at the first workers of a large part, because any client can cause many timeouts. */
static void explain_timeout(const struct round *round, struct error *error)
{
    const uint32_t world_size = round->part->rules.world_size;
    char missing[64] = "";
    if (weights_are_loading(round->part)) {
        error_set(error, CODE_DEADLINE_EXCEEDED,
                  "cannot pull: the initial weights have not arrived in time");
        return;
    }
    if (round->part->starved_ms != 0) {
        error_set(error, CODE_DEADLINE_EXCEEDED,
                  "cannot pull round %" PRIu64 ": it has not closed in time; " PART_LACKS_MEMORY,
                  round->number);
        return;
    }
    if (round->state == ROUND_OPEN && part_has_quorum(round->part)) {
        const struct part_rules *rules = &round->part->rules;
        error_set(error, CODE_DEADLINE_EXCEEDED,
                  "cannot pull round %" PRIu64 ": it has not closed in time; %" PRIu32
                  " of %" PRIu32 " workers are final, and the quorum is %" PRIu32 "%s",
                  round->number, round->n_final, world_size, rules->quorum,
                  round->n_final >= rules->quorum ? ". The others have until the grace is over"
                                                  : "");
        return;
    }
    for (uint32_t w = 0; w < world_size && w < TRACED_WORKERS && missing[0] == '\0'; w++)
        if (round->state == ROUND_OPEN && round_worker_missing(round, w))
            snprintf(missing, sizeof missing, ", the final push of worker %" PRIu32 " is missing",
                     w);
    error_set(error, CODE_DEADLINE_EXCEEDED,
              "cannot pull round %" PRIu64 ": it has not closed in time; %" PRIu32 " of %" PRIu32
              " workers are final%s",
              round->number, round->n_final, world_size, missing);
}

/* Returns false if the pull does not wait because of another run with its job's name. */
static bool explain_reuse(struct pull *pull, const struct round *round)
{
    const struct part *part = round->part;
    struct error why;
    if (repeating_seat(pull, round) != NULL) {
        error_set(&why, CODE_OK,
                  "a finished run has the sum of this round, and not all workers have repeated "
                  "its pushes");
    } else if (round->state == ROUND_OPEN && part->n_absent > 0) {
        uint32_t worker = 0;
        while (seat_of(part, worker)->state != SEAT_ABSENT)
            worker++;
        error_set(&why, CODE_OK,
                  "the round has a push of worker %" PRIu32 ", which has vanished and has not "
                  "repeated it. Restart that worker, or count the push with `gradfoldctl close`",
                  worker);
    } else {
        return false;
    }
    error_set(&pull->reply.error, CODE_DEADLINE_EXCEEDED,
              "cannot pull round %" PRIu64 ": " NAME_IN_USE, round->number, part->job->name,
              why.message, job_advise_new_run(part->job).text);
    return true;
}

void pull_expire(struct core *core, struct update *update, uint64_t now_ms)
{
    for (;;) {
        struct heap_node *first = heap_first(&core->pull_deadlines);
        if (first == NULL || first->key > now_ms)
            return;
        struct pull *pull = list_entry(first, struct pull, deadline);
        if (!explain_reuse(pull, pull->round))
            explain_timeout(pull->round, &pull->reply.error);
        refuse_pull(core, update, pull);
    }
}

/* A client whose worker another client has taken over, as after it has pushed the first weights,
 * only reads the job from then on. */
static bool wants_own_round(const struct part *part, const struct event *event,
                            const struct round *newest_closed)
{
    const struct own_push *own = &event->ask->own;
    if (!own->exists || part->kind != PART_PLAIN || part_has_quorum(part))
        return false;
    const struct seat *seat = seat_of(part, own->worker);
    const bool is_worker = seat != NULL && seat->client == peer_client(event->peer);
    return is_worker || newest_closed == NULL || own->round >= newest_closed->number;
}

static bool has_pushed_to_open_round(const struct part *part, const struct event *event)
{
    const uint64_t open = round_open(part)->number;
    if (event->ask->own.exists && event->ask->own.round == open)
        return true;
    list_each (link, &event->peer->seats) { /* the client may not know the round of its push yet */
        const struct seat *seat = list_entry(link, struct seat, link);
        if (seat->part == part && seat->round == open)
            return true;
    }
    return false;
}

/* A version that has the round of the pull, or else the client's last push, and all rounds that have
 * begun to close. */
static uint64_t asked_version(const struct part *part, const struct event *event)
{
    const struct round *open = round_open(part);
    const uint64_t newest = round_before(open) != NULL ? open->number - 1 : open->number;
    if (event->ask->has_round)
        return most(event->ask->round, newest);
    return has_pushed_to_open_round(part, event) ? open->number : newest;
}

/* Without a number: the round of the client's own push, or the newest closed round, or else the
 * first that will be closed. */
static struct round *asked_round(const struct part *part, const struct event *event,
                                 struct error *error)
{
    const struct pull_offer *ask = event->ask;
    if (part->rules.holds_weights) {
        const uint64_t version = asked_version(part, event);
        const bool may_be_lost = part->weights == nullptr || version >= round_open(part)->number;
        return may_be_lost && damage_check(part, error) != CODE_OK
                   ? nullptr
                   : round_need(part, version, "pull", error);
    }
    if (ask->has_round)
        return round_need(part, ask->round, "pull", error);
    struct round *closed = round_newest_closed(part);
    if (wants_own_round(part, event, closed))
        return round_need(part, ask->own.round, "pull", error);
    return closed != NULL ? closed : list_entry(part->rounds.next, struct round, link);
}

/* The sums of such a round are zeros. Earlier means lead to no later state, so they are of no use. */
static enum code check_has_mean(const struct round *round, struct error *error)
{
    if (round->number < round->part->kept_until)
        return error_set(error, CODE_NOT_FOUND, "cannot pull round %" PRIu64 ": " MEAN_IS_KEPT,
                         round->number);
    return CODE_OK;
}

/* Only an export reads the state of an optimizer. */
static bool names_array(const struct part *part, const struct pull_offer *ask, uint64_t id)
{
    return array_by_id(part, id).exists &&
           (ask->piece.exists || id >> ARRAY_KIND_SHIFT == ARRAY_IDS);
}

static enum code check_asked_nodes(const struct part *part, const struct pull_offer *ask,
                                   struct error *error)
{
    if (ask->n_nodes > LIMIT_NODES)
        return error_set(error, CODE_RESOURCE_EXHAUSTED,
                         "cannot pull %zu nodes at once; the limit is %d", ask->n_nodes,
                         LIMIT_NODES);
    if (ask->n_nodes == 0 && part->n_id_tables > 0)
        return error_set(error, CODE_INVALID_ARGUMENT,
                         "cannot pull: the job has tables with raw ids, so a pull lists its nodes");
    for (size_t i = 0; i < ask->n_nodes; i++)
        if (ask->nodes[i] >= part->tape.size && !names_array(part, ask, ask->nodes[i]))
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
    list_init(&pull->peer_link);
    pull->part = part;
    part_ref(part);
    pull->all = ask->n_nodes == 0;
    pull->view = ask->view;
    pull->as_list = ask->as_list;
    pull->n_nodes = pull->all ? part->tape.size : ask->n_nodes;
    for (size_t i = 0; i < ask->n_nodes; i++)
        pull->nodes[i] = (uint32_t)ask->nodes[i];
    pull->skip = pull_skip(pull, ask);
    return pull;
}

/* The older version of weights is gone while a round closes. */
static uint64_t wait_ms_for(const struct pull_offer *ask, const struct round *round)
{
    if (ask->wait_ms == 0 && round->part->rules.holds_weights && round->state == ROUND_CLOSING)
        return CLOSING_WAIT_MS;
    return least(ask->wait_ms, LIMIT_TIME_MS);
}

static void wait_for_round(struct core *core, const struct event *event, struct pull *pull,
                           struct round *round)
{
    const uint64_t wait_ms = wait_ms_for(event->ask, round);
    pull->round = round;
    list_append(&round->pulls, &pull->link);
    note_awaited(pull);
    pull_start_waiting(core, pull);
    heap_insert(&core->pull_deadlines, &pull->deadline, event->now_ms + wait_ms);
}

static enum code check_peer_limits(const struct event *event, const struct pull *pull,
                                   struct error *error)
{
    if (event->peer->n_pulls >= LIMIT_WAITING_PULLS)
        return error_set(error, CODE_RESOURCE_EXHAUSTED,
                         "cannot wait for a pull: %d pulls of this connection already wait",
                         LIMIT_WAITING_PULLS);
    if (pull->n_nodes > LIMIT_WAITING_PULL_NODES - event->peer->n_pull_nodes)
        return error_set(
            error, CODE_RESOURCE_EXHAUSTED,
            "cannot wait for a pull of %zu nodes: %d may wait on a connection, %" PRIu64 " do",
            pull->n_nodes, LIMIT_WAITING_PULL_NODES, event->peer->n_pull_nodes);
    return CODE_OK;
}

static enum code check_wait(const struct event *event, struct pull *pull, const struct round *round,
                            struct error *error)
{
    const struct seat *repeating = repeating_seat(pull, round);
    const struct job *job = pull->part->job;
    if (repeating != NULL && repeating->repetition == REPETITION_DIFFERENT)
        return error_set(error, CODE_ALREADY_EXISTS, "cannot pull round 0: " NAME_IN_USE, job->name,
                         RUN_HAS_OTHER_PUSHES, job_advise_new_run(job).text);
    if (event->ask->wait_ms == 0 && explain_reuse(pull, round))
        return error->code;
    if (wait_ms_for(event->ask, round) == 0)
        return error_set(error, CODE_DEADLINE_EXCEEDED,
                         "cannot pull round %" PRIu64 ": it is not closed, and wait_ms is 0",
                         round->number);
    if (check_peer_limits(event, pull, error) != CODE_OK)
        return error->code;
    pull->numbers = count_numbers(pull);
    if (pull->part->job->waiting_numbers + pull->numbers > LIMIT_WAITING_NUMBERS)
        return error_set(error, CODE_RESOURCE_EXHAUSTED,
                         "cannot wait for a pull: the waiting pulls of the job have too many "
                         "nodes and dimensions");
    return CODE_OK;
}

static enum code refuse_dropped_blob(struct error *error)
{
    return error_set(error, CODE_STALE_ROUND, "cannot pull a blob: no checkpoint has it");
}

/* The bytes use the staging of their part until they are sent. */
static enum code begin_fetch(struct core *core, struct update *update, struct pull *pull)
{
    struct error *error = &pull->reply.error;
    struct part *part = pull->part;
    const uint64_t bytes = pull->blob->name.bytes;
    if (core->stopping)
        return error_set(error, CODE_UNAVAILABLE, "the server is stopping");
    if (blob_is_dropped(pull->blob))
        return refuse_dropped_blob(error);
    struct reservation reservation = part->reservation;
    reservation.staging = most(reservation.staging, part->staged_bytes + bytes);
    if (admission_grow(core, part, &reservation, &pull->reply) != CODE_OK) {
        error_prefix(error, "cannot pull a blob: ");
        error->code = CODE_UNAVAILABLE; /* the client retries: other transfers free the memory */
        return error->code;
    }
    memory_use(&core->memory, part, USE_STAGING, bytes);
    pull->fetch = (struct blob_fetch){.action = {.kind = ACTION_FETCH, .fetch = &pull->fetch},
                                      .stored = pull->blob->stored,
                                      .data = memory_take_block(&core->memory, bytes),
                                      .bytes = bytes};
    if (pull->fetch.data == NULL) {
        memory_end_use(&core->memory, part, USE_STAGING, bytes);
        return error_set(error, CODE_RESOURCE_EXHAUSTED, "cannot pull: memory is exhausted");
    }
    list_append(&update->actions, &pull->fetch.action.link);
    return CODE_OK;
}

/* The limit is for each connection, so that a frozen reader delays no other. A connection gets more
 * than one blob at a time only while that leaves reserved memory for other connections. */
static void fetch_next_blobs(struct core *core, struct update *update, struct peer *peer)
{
    unsigned n = 0;
    list_each (link, &peer->blob_pulls) {
        struct pull *pull = list_entry(link, struct pull, link);
        const uint64_t with_spare = (uint64_t)pull->blob->name.bytes * (1 + LIMIT_FETCHED_BLOBS);
        if (pull->fetch.data != NULL)
            n++;
        else if (blob_is_in_memory(pull->blob)) /* a damaged blob was uploaded again */
            answer_pull(core, update, pull);
        else if (n == LIMIT_FETCHED_BLOBS ||
                 (n > 0 && !memory_fits_reservation(pull->part, USE_STAGING, with_spare)))
            return;
        else if (begin_fetch(core, update, pull) == CODE_OK)
            n++;
        else
            refuse_pull(core, update, pull);
    }
}

void pull_on_fetched(struct core *core, struct update *update, struct blob_fetch *fetch)
{
    struct pull *pull = list_entry(fetch, struct pull, fetch);
    struct peer *peer = pull->reply.peer;
    if (peer == NULL) {
        pull_end(core, pull, false);
        return;
    }
    if (blob_is_dropped(pull->blob)) { /* its range of the file may have other contents now */
        refuse_dropped_blob(&pull->reply.error);
    } else if (fetch->error != 0) {
        pull->blob->is_damaged = true;
        saves_restart_timer(pull->blob->push->part->elastic, core->now_ms);
        error_set(&pull->reply.error, CODE_CHECKSUM_MISMATCH,
                  "cannot pull a blob: the checkpoint is damaged on the server's disk: %s. If a "
                  "worker runs, it replaces the checkpoint after its step. Then try again",
                  fetch->error == EBADMSG ? "its hash is wrong" : strerror(fetch->error));
    } else {
        answer_pull(core, update, pull);
        list_append(peer->blob_pulls.next, &pull->link); /* in front of the pulls that wait */
        return;
    }
    refuse_pull(core, update, pull);
    fetch_next_blobs(core, update, peer);
}

void pull_on_sent(struct core *core, struct update *update, struct pull *pull)
{
    struct peer *reader = pull->fetch.data != NULL ? pull->reply.peer : NULL;
    pull_end(core, pull, false);
    if (reader != NULL)
        fetch_next_blobs(core, update, reader);
}

void pull_forget_peer(struct core *core, struct peer *peer)
{
    list_each (link, &peer->blob_pulls) {
        struct pull *pull = list_entry(link, struct pull, link);
        if (pull->fetch.data == NULL)
            continue;
        pull_stop_waiting(core, pull);
        list_remove(link);
        pull->reply.peer = NULL;
    }
    list_each (link, &peer->pulls) {
        struct pull *pull = list_entry(link, struct pull, peer_link);
        const struct round *round = pull->round;
        if (round != NULL && round->state == ROUND_OPEN && seats_await_absent(pull->part))
            seats_note_absence(pull->part, peer, round->number);
        pull_end(core, pull, false);
    }
}

/* Returns the blob that the pull asks for. NULL: see reply->error. */
static struct blob *asked_blob(const struct core *core, const struct pull_offer *ask,
                               struct reply *reply)
{
    const struct elastic_job *elastic = elastic_job_need(core, ask->job, reply);
    if (elastic == NULL)
        return NULL;
    struct blob *blob = blob_find(&elastic->checkpoints, ask->blob);
    if (blob == NULL || blob->push == NULL) {
        refuse_dropped_blob(&reply->error);
        return NULL;
    }
    return blob;
}

/* A blob is small, so it is always sent whole. */
static void pull_blob(struct core *core, const struct event *event, struct update *update)
{
    struct reply *reply = reply_to(update, event);
    struct blob *blob = asked_blob(core, event->ask, reply);
    if (blob == NULL) {
        reply_send(core, update, &update->action, reply);
        return;
    }
    struct pull *pull = pull_create(reply->part, &(struct pull_offer){0});
    if (pull == NULL) {
        error_set(&reply->error, CODE_RESOURCE_EXHAUSTED, "cannot pull: memory is exhausted");
        reply_send(core, update, &update->action, reply);
        return;
    }
    blob->refs++;
    pull->blob = blob;
    pull->n_nodes = 1;
    pull->as_list = event->ask->as_list;
    pull->state = ROUND_CLOSED;
    pull->reply = *reply;
    if (blob_is_in_memory(blob)) {
        answer_pull(core, update, pull);
    } else if (check_peer_limits(event, pull, &pull->reply.error) != CODE_OK) {
        refuse_pull(core, update, pull);
    } else {
        pull_start_waiting(core, pull);
        list_append(&event->peer->blob_pulls, &pull->link);
        fetch_next_blobs(core, update, event->peer);
    }
}

/* A pull can show that an absent worker has returned, or that the next round has to begin. */
static void note_puller(struct core *core, const struct event *event, struct update *update,
                        struct part *part)
{
    const bool had_absent = part->n_absent > 0;
    if (event->peer->reads_only)
        return;
    seats_note_pull(part, event->peer, &event->ask->own);
    event->peer->owes_goodbye |= event->ask->own.exists;
    if (had_absent)
        pull_resume_round(core, update, part);
    if (event->ask->has_round)
        round_make_way_for(core, part, event->ask->round);
}

static bool continues_export(const struct pull_offer *ask)
{
    return ask->piece.exists && !ask->piece.begins;
}

/* Only a later piece of an export gets its values now. */
static enum code make_copy(struct core *core, const struct event *event, struct pull *pull)
{
    struct error *error = &pull->reply.error;
    if (!event->ask->piece.exists)
        return pulled_copy_new(core, pull->part, event->ask, &pull->copy, error);
    const enum code code =
        export_piece_new(pull->part, event->peer, event->ask, &pull->copy, error);
    return code == CODE_OK && continues_export(event->ask)
               ? export_read(core, pull->part, event->peer, pull->copy, &pull->number, error)
               : code;
}

void pull_ask(struct core *core, const struct event *event, struct update *update)
{
    if (event->ask->has_blob) {
        pull_blob(core, event, update);
        return;
    }
    struct reply *reply = reply_to(update, event);
    struct part *part = parts_need(core, event->ask->job, event->ask->part, reply);
    if (part == NULL || part_check_client(part, event, &reply->error) != CODE_OK) {
        reply_send(core, update, &update->action, reply);
        return;
    }
    note_puller(core, event, update, part);
    struct round *round = asked_round(part, event, &reply->error);
    if (round == NULL) {
        reply_send(core, update, &update->action, reply);
        return;
    }
    if (check_has_mean(round, &reply->error) != CODE_OK) {
        reply_send(core, update, &update->action, reply);
        return;
    }
    if (check_asked_nodes(part, event->ask, &reply->error) != CODE_OK) {
        reply_send(core, update, &update->action, reply);
        return;
    }
    if (part->rules.holds_weights)
        job_read_weights(core, event->peer, part->job);
    else
        job_use(core, event->peer, part->job);
    struct pull *pull = pull_create(part, event->ask);
    if (pull == NULL) {
        error_set(&reply->error, CODE_RESOURCE_EXHAUSTED, "cannot pull: memory is exhausted");
        reply_send(core, update, &update->action, reply);
        return;
    }
    pull->reply = *reply;
    if (make_copy(core, event, pull) != CODE_OK) {
        error_prefix(&pull->reply.error, "cannot pull: ");
        refuse_pull(core, update, pull);
    } else if (continues_export(event->ask)) {
        pull->state = ROUND_CLOSED;
        answer_pull(core, update, pull);
    } else if (pull_ready(pull, round)) {
        take_sums(core, pull, round);
        answer_pull(core, update, pull);
    } else if (check_wait(event, pull, round, &pull->reply.error) == CODE_OK) {
        wait_for_round(core, event, pull, round);
    } else {
        refuse_pull(core, update, pull);
    }
}
