#include "core/rounds/batch.h"

#include <stdlib.h>

#include "core/rounds/memory.h"
#include "core/rounds/node_runs.h"
#include "core/rounds/part.h"
#include "core/rounds/pins.h"
#include "core/rounds/pushes.h"
#include "core/rounds/recording.h"
#include "core/rounds/results.h"
#include "core/rounds/round.h"
#include "core/rounds/sources.h"
#include "core/rounds/traces.h"
#include "core/rounds/weights.h"
#include "core/rounds/weights_fold.h"
#include "core/state.h"
#include "fold/seeds.h"

enum {
    TASK_BYTES_MIN = 256 * 1024, /* a smaller task costs more than it saves */
    SMALL_BYTES_MAX = 4 << 20,   /* see batch.is_small */
    TENSOR_COST_BYTES = 256,     /* the fixed cost of a tensor, as bytes that are read */
    CACHED_BLOCKS = 32,          /* blocks that are folded, measured and checked together */
    STORED_TASK_BYTES = 2 << 20, /* sums of one task, if a store writes them during the fold */
    STORED_TASKS_MAX = 64,
    MEASURED_PUSHES = 16, /* nodes with more contributions a worker give no norms */
};

/* -- Running -- */

/* A job that rejects infinities must not get one from finite tensors. Even their mean can overflow,
 * because a scale times a code can. An in-place fold checks only the sums, not the tensors. */
static bool must_be_finite(const struct batch *batch)
{
    const struct part *part = batch->round->part;
    return part->rules.non_finite == NON_FINITE_REJECT &&
           (part->kind == PART_PLAIN || batch->purpose == BATCH_IN_PLACE);
}

/* Returns false if the item has failed. */
static bool fold_blocks_of(const struct batch *batch, struct fold_item *item, uint64_t block,
                           uint64_t blocks)
{
    if (item->out == NULL)
        return accumulator_add(item->sum, &item->terms, block, blocks);
    if (batch->round->part->rules.holds_weights) {
        weights_fold_blocks(batch, item, block, blocks);
        return true;
    }
    if (item->feedback.after != NULL) {
        fold_read_with_feedback(&item->rule, &item->feedback, item->sum, &item->terms,
                                item->contributions, item->elements, item->out, block, blocks);
        return !must_be_finite(batch) ||
               fold_result_finite(item->rule.dtype, item->out, item->elements, block, blocks);
    }
    if (must_be_finite(batch))
        return fold_read_finite(&item->rule, item->sum, &item->terms, item->contributions,
                                item->elements, item->out, block, blocks);
    return fold_read(&item->rule, item->sum, &item->terms, item->contributions, item->elements,
                     item->out, block, blocks);
}

/* Hashes the tensors in shared memory while these blocks of them are in the cache. */
static void hash_in_place(const struct batch *batch, const struct fold_item *item, uint64_t block,
                          uint64_t blocks)
{
    const struct tensor_source *sources = batch->sources + (item->terms.tensors - batch->tensors);
    const uint64_t all_blocks = fold_blocks(item->elements);
    for (size_t i = 0; i < item->terms.count; i++) {
        if (sources[i].push == NULL)
            continue;
        const uint64_t bytes = dtype_array_bytes(item->terms.tensors[i].dtype, item->elements);
        const uint64_t block_bytes = (bytes + all_blocks - 1) / all_blocks;
        sources_hash(sources[i].push, sources[i].index, least(block * block_bytes, bytes),
                     least((block + blocks) * block_bytes, bytes));
    }
}

/* Each block can depend on each byte of a packed tensor, so the whole tensor is hashed. */
static void check_lent_tensors(struct batch *batch, const struct fold_item *item)
{
    const struct tensor_source *sources = batch->sources + (item->terms.tensors - batch->tensors);
    for (size_t i = 0; i < item->terms.count; i++)
        if (sources[i].push != NULL && sources_lent_has_changed(sources[i].push, sources[i].index))
            atomic_store(&batch->is_spoiled, true);
}

/* A row that a push names twice counts as two rows. */
static void measure_rows(const struct batch *batch, const struct fold_item *item)
{
    const struct round *round = batch->round;
    if (item->rows == nullptr || item->terms.count > batch->measured_max)
        return;
    for (const struct term *t = round->slots[item->node_id].first; t != nullptr; t = t->next) {
        const uint64_t elements = term_elements(t, &round->part->tape.nodes[item->node_id]);
        if (t->push->place < TRACED_WORKERS)
            add_squares(
                &round->traces->workers[t->push->place].squares,
                fold_squares(t->dtype, term_tensor(t).data, elements, 0, fold_blocks(elements)));
    }
}

static void measure(const struct batch *batch, struct fold_item *item, uint64_t block,
                    uint64_t blocks)
{
    struct traces *traces = batch->round->traces;
    const struct terms *terms = &item->terms;
    const uint32_t *places = batch->places + (terms->tensors - batch->tensors);
    const struct node *nodes = &batch->round->part->tape.nodes[item->node_id];
    if (!batch->measures || nodes[0].auxiliary)
        return;
    if (nodes[0].rows > 0) {
        measure_rows(batch, item);
        return;
    }
    for (uint32_t k = 0; k < item->n_nodes && item->out != NULL; k++) {
        const unsigned char *sum = (unsigned char *)item->out + (nodes[k].offset - nodes[0].offset);
        add_squares(&item->nodes[k].squares,
                    fold_squares(item->rule.dtype, sum, nodes[k].elements, block, blocks));
    }
    if (terms->count > batch->measured_max)
        return;
    for (size_t i = 0; i < terms->count; i++)
        if (places[i] < TRACED_WORKERS)
            add_squares(&traces->workers[places[i]].squares,
                        fold_squares(terms->tensors[i].dtype, terms->tensors[i].data,
                                     item->elements, block, blocks));
}

/* Folds each node of a failed run again, so that only the pulls of the guilty ones fail. This uses
 * up the item's list of tensors. */
static void find_failed_nodes(struct batch *batch, const struct fold_item *run)
{
    const struct node *nodes = &batch->round->part->tape.nodes[run->node_id];
    struct tensor *tensors = batch->tensors + (run->terms.tensors - batch->tensors);
    struct fold_item single = *run;
    for (uint32_t k = 0; k < run->n_nodes; k++) {
        single.elements = nodes[k].elements;
        const bool is_folded = fold_blocks_of(batch, &single, 0, 1);
        atomic_store(&run->nodes[k].failed, !is_folded);
        single.out = (unsigned char *)single.out + nodes[k].bytes;
        for (size_t i = 0; i < run->terms.count; i++)
            tensors[i].data = (const unsigned char *)tensors[i].data +
                              dtype_array_bytes(tensors[i].dtype, nodes[k].elements);
    }
}

static void note_failure(struct batch *batch, const struct fold_item *item)
{
    if (batch->purpose == BATCH_IN_PLACE) /* its sums are not used, so other tasks stop */
        atomic_store(&batch->failed, true);
    else if (item->n_nodes > 1)
        find_failed_nodes(batch, item);
    else
        atomic_store(&item->nodes[0].failed, true);
}

static void fold_item_blocks(struct batch *batch, struct fold_item *item, uint64_t block,
                             uint64_t blocks)
{
    bool in_place = batch->purpose == BATCH_IN_PLACE;
    while (blocks > 0 && !(in_place && atomic_load(&batch->failed))) {
        uint64_t n = blocks < CACHED_BLOCKS ? blocks : CACHED_BLOCKS;
        const bool is_folded = fold_blocks_of(batch, item, block, n);
        if (is_folded || item->out != NULL) /* an early fold that has failed is repeated */
            measure(batch, item, block, n);
        if (in_place)
            hash_in_place(batch, item, block, n);
        if (!is_folded)
            note_failure(batch, item);
        block += n;
        blocks -= n;
    }
    if (batch->sources != NULL && !in_place)
        check_lent_tensors(batch, item);
}

void fold_task_run(struct fold_task *task)
{
    struct batch *batch = task->batch;
    uint64_t left = task->blocks;
    uint64_t block = task->block;
    if (task == batch->tasks && batch->purpose == BATCH_CLOSE &&
        batch->round->part->rules.holds_weights)
        weights_fold_begin(batch);
    for (struct fold_item *item = &batch->items[task->item]; left > 0; item++, block = 0) {
        uint64_t n = fold_blocks(item->elements) - block;
        if (n > left)
            n = left;
        fold_item_blocks(batch, item, block, n);
        left -= n;
    }
}

/* -- Making -- */

/* The quantization error of the round before, which is closed. NULL: no error feedback. */
static struct results *residuals_before(const struct round *round)
{
    return round_before(round) == NULL ? NULL : round_before(round)->residuals;
}

/* all: nodes without contributions take part, too, if they have residuals or weights to copy. */
static bool takes_part(const struct round *round, uint32_t id, enum batch_purpose purpose, bool all)
{
    const struct slot *slot = &round->slots[id];
    if (purpose == BATCH_EARLY)
        return slot->first != NULL;
    const struct part *part = round->part;
    if (weights_are_loading(part))
        return part->held[id].awaits_init;
    if (round->changes != nullptr && round->changes[id].claimed_rows > 0)
        return true; /* also if the pushes that have claimed the rows are discarded */
    const bool has_past = part->tape.nodes[id].has_residuals || part->rules.holds_weights;
    return !slot->complete && (slot->eligible + slot->offered > 0 || (all && has_past));
}

/* The i-th node that may take part: of the complete nodes, or of all. */
static uint32_t candidate(const struct round *round, enum batch_purpose purpose, size_t i)
{
    return purpose == BATCH_COMPLETE ? round->complete[i] : (uint32_t)i;
}

static size_t n_candidates(const struct round *round, enum batch_purpose purpose)
{
    return purpose == BATCH_COMPLETE ? round->n_complete : round->part->tape.size;
}

/* Returns a fold_node for each candidate. NULL: no memory. */
static struct fold_node *fold_nodes_new(const struct round *round, enum batch_purpose purpose)
{
    struct fold_node *nodes = calloc(n_candidates(round, purpose) + 1, sizeof *nodes);
    if (nodes == NULL || purpose != BATCH_IN_PLACE)
        return nodes;
    list_each (wait, &round->in_place->pushes) {
        const struct push *push = list_entry(wait, struct intake, wait)->push;
        for (uint32_t i = 0; i < push->n_terms; i++)
            nodes[push->terms[i].node].neighbors += run_continues_in_push(push, i);
    }
    return nodes;
}

/* The tensors that an item has besides its staged ones. */
static size_t further_tensors(const struct round *round, const struct slot *slot)
{
    return round->part->rules.holds_weights ? seeds_max(slot->weight) : slot->offered;
}

/* Divides the nodes that take part into items, and counts the items and their tensors. */
static void plan_items(const struct round *round, enum batch_purpose purpose, bool all,
                       struct fold_node *nodes, size_t *items, size_t *tensors)
{
    struct fold_node *first = NULL; /* of the item that ends with the candidate before */
    uint64_t elements = 0;          /* of that item, with the present candidate */
    *items = 0;
    *tensors = 0;
    for (size_t i = 0; i < n_candidates(round, purpose); i++) {
        const uint32_t id = candidate(round, purpose, i);
        if (!takes_part(round, id, purpose, all)) {
            first = NULL;
            continue;
        }
        elements += round->part->tape.nodes[id].elements;
        const bool has_room = first != NULL && purpose != BATCH_EARLY && elements <= FOLD_BLOCK &&
                              candidate(round, purpose, i - 1) + 1 == id;
        if (has_room && run_continues_in_round(round, id, nodes[i].neighbors)) {
            first->run++;
            continue;
        }
        first = &nodes[i];
        first->run = 1;
        elements = round->part->tape.nodes[id].elements;
        *items += 1;
        const struct slot *slot = &round->slots[id];
        *tensors += slot->eligible - slot->folded + further_tensors(round, slot);
    }
}

/* The batch and its arrays share one allocation. */
static struct batch *batch_new(size_t items, size_t tensors, unsigned tasks, bool has_sources)
{
    const size_t sources = has_sources ? tensors : 0;
    struct batch *batch =
        calloc(1, sizeof *batch + items * sizeof *batch->items + tasks * sizeof *batch->tasks +
                      sources * sizeof *batch->sources +
                      tensors * (sizeof *batch->tensors + sizeof *batch->places));
    if (batch == NULL)
        return NULL;
    batch->items = (void *)(batch + 1);
    batch->tasks = (void *)(batch->items + items);
    batch->tensors = (void *)(batch->tasks + tasks);
    struct tensor_source *after_tensors = (void *)(batch->tensors + tensors);
    batch->sources = has_sources ? after_tensors : NULL;
    batch->places = (void *)(after_tensors + sources);
    return batch;
}

/* Lists the slot's staged contributions at `tensors`. */
static struct terms list_staged(struct batch *batch, uint64_t elements, const struct slot *slot,
                                struct tensor *tensors)
{
    size_t n = 0;
    uint32_t *places = batch->places + (tensors - batch->tensors);
    for (const struct term *t = slot->first; t != NULL; t = t->next) {
        places[n] = t->push->place;
        if (t->push->body_place == BODY_LENT)
            batch->sources[tensors + n - batch->tensors] =
                (struct tensor_source){t->push, (uint32_t)(t - t->push->terms)};
        tensors[n++] = term_tensor(t);
        batch->bytes += dtype_array_bytes(t->dtype, elements);
    }
    return (struct terms){.tensors = tensors,
                          .count = n,
                          .first = slot->folded,
                          .are_partial_sums = part_takes_partial_sums(batch->round->part)};
}

/* The quantization error of the sums of the node. */
static float *residuals_of(const struct results *results, const struct node *node)
{
    return (float *)(void *)(results->data + node->residuals_offset);
}

/* Skips the node of an early fold if there is no memory for its accumulator. */
static void add_item(struct batch *batch, uint32_t id, struct fold_node *first,
                     struct tensor **tensors)
{
    struct round *round = batch->round;
    const struct node *node = &round->part->tape.nodes[id];
    struct slot *slot = &round->slots[id];
    struct fold_rule rule = part_rule(round->part, id);
    if (batch->purpose == BATCH_EARLY && slot->sum == NULL && node->elements > 0) {
        slot->sum = accumulator_new(&rule, node->elements, &round->part->accumulators);
        if (slot->sum == NULL)
            return;
    }
    first->item = (uint32_t)batch->n_items++;
    struct fold_item *item = &batch->items[first->item];
    item->node_id = id;
    item->n_nodes = first->run;
    item->nodes = first;
    item->rule = rule;
    for (uint32_t k = 0; k < item->n_nodes; k++)
        item->elements += node->rows > 0 ? 1 : node[k].elements;
    item->contributions = slot->eligible + slot->offered;
    item->weight = slot->weight;
    item->sum = slot->sum;
    item->terms = list_staged(batch, item->elements, slot, *tensors);
    item->out = batch->purpose == BATCH_EARLY ? NULL : round->results->data + node->offset;
    if (item->out != NULL && node->has_residuals)
        item->feedback.after = residuals_of(round->residuals, node);
    if (item->feedback.after != NULL && batch->before != NULL)
        item->feedback.before = residuals_of(batch->before, node);
    *tensors += item->terms.count + further_tensors(round, slot);
}

/* Appends the tensors of a push in shared memory to the lists of their items. */
static void add_in_place(struct batch *batch, struct push *push)
{
    const uint32_t place = traces_place(batch->round->traces, push->part, push->worker);
    for (uint32_t i = 0; i < push->n_terms; i++) {
        const struct term *t = &push->terms[i];
        if (batch->nodes[t->node].run == 0) /* the tensor continues the one before */
            continue;
        struct fold_item *item = &batch->items[batch->nodes[t->node].item];
        size_t at = (size_t)(item->terms.tensors - batch->tensors) + item->terms.count++;
        batch->tensors[at] = in_place_tensor(push, i);
        if (push->hold != HOLD_ARRIVED)
            batch->sources[at] = (struct tensor_source){push, i};
        item->weight += push->digest.weight;
        batch->places[at] = place;
        batch->bytes += dtype_array_bytes(t->dtype, item->elements);
    }
}

static uint64_t common_divisor(uint64_t a, uint64_t b)
{
    while (b != 0) {
        uint64_t rest = a % b;
        a = b;
        b = rest;
    }
    return a;
}

/* Sets the weight that a mean is divided by. Only the ratio of the weights matters to a mean. So
 * equal weights become 1, which is the fastest. */
static void reduce_weights(struct batch *batch, struct fold_item *item)
{
    struct tensor *tensors = batch->tensors + (item->terms.tensors - batch->tensors);
    const bool is_of_loss =
        optimizer_takes_gradients(part_optimizer_kind(batch->round->part, item->node_id));
    uint64_t divisor = is_of_loss ? batch->round->eligible_weight : item->weight;
    item->terms.weight = divisor;
    if (item->rule.reduction != REDUCTION_MEAN || item->sum != NULL || item->out == NULL)
        return;
    for (size_t i = 0; i < item->terms.count && divisor != 1; i++)
        divisor = common_divisor(tensors[i].weight, divisor);
    if (divisor <= 1)
        return;
    for (size_t i = 0; i < item->terms.count; i++)
        tensors[i].weight /= divisor;
    item->terms.weight /= divisor;
}

/* The work of one block: each tensor is read, and the sum is written. */
static uint64_t block_work(const struct fold_item *item)
{
    return item->terms.count + 1;
}

/* Counts the sums, too: a fold without tensors may still read accumulators. */
static bool is_small(const struct batch *batch)
{
    uint64_t bytes = batch->bytes;
    for (size_t i = 0; i < batch->n_items && bytes <= SMALL_BYTES_MAX; i++)
        bytes += batch->items[i].elements * sizeof(float) +
                 block_work(&batch->items[i]) * TENSOR_COST_BYTES;
    return bytes <= SMALL_BYTES_MAX;
}

/* The work of one task. A batch has fewer tasks than tasks_max if it is small. */
static uint64_t task_work(const struct batch *batch, unsigned tasks_max)
{
    const uint64_t tasks = batch->bytes / TASK_BYTES_MIN + 1;
    uint64_t total = 0;
    for (size_t i = 0; i < batch->n_items; i++)
        total += fold_blocks(batch->items[i].elements) * block_work(&batch->items[i]);
    return total / (tasks < tasks_max ? tasks : tasks_max) + 1;
}

/* Gives the blocks of all items to a task until it has its work, and then to the next task. */
static void cut_into_tasks(struct batch *batch, unsigned tasks_max)
{
    const uint64_t share = task_work(batch, tasks_max);
    struct fold_task *task = batch->tasks;
    uint64_t given = 0; /* work of this task */
    *task = (struct fold_task){.batch = batch};
    for (size_t i = 0; i < batch->n_items; i++) {
        const uint64_t work = block_work(&batch->items[i]);
        const uint64_t blocks = fold_blocks(batch->items[i].elements);
        for (uint64_t block = 0, n; block < blocks; block += n) {
            if (given >= share) {
                task++;
                must(task < batch->tasks + tasks_max);
                *task = (struct fold_task){.batch = batch, .item = i, .block = block};
                given = 0;
            }
            n = (share - given + work - 1) / work;
            n = n < blocks - block ? n : blocks - block;
            task->blocks += n;
            given += n * work;
        }
    }
    batch->n_tasks = (unsigned)(task - batch->tasks) + 1;
}

static void fold_batch(struct core *core, struct update *update, struct batch *batch)
{
    batch->round->batch = batch;
    results_ref(batch->before);
    part_ref(batch->round->part);
    core->stats.folds++;
    core->stats.folds_early += batch->purpose == BATCH_EARLY;
    core->stats.folds_in_place += batch->purpose == BATCH_IN_PLACE;
    batch->running = batch->n_tasks;
    core->stats.folds_running += batch->n_tasks;
    for (unsigned i = 0; i < batch->n_tasks; i++) {
        struct action *action = &batch->tasks[i].action;
        action->kind = ACTION_FOLD;
        action->task = &batch->tasks[i];
        list_append(&update->actions, &action->link);
    }
}

static bool ensure_results(struct core *core, struct round *round)
{
    if (round->results == NULL)
        round->results =
            (round->part->weights != NULL ? weights_next : results_new)(core, round->part);
    const bool has_residuals = round->part->residuals_bytes > 0;
    if (has_residuals && round->results != NULL && round->residuals == NULL)
        round->residuals = results_new_residuals(core, round->part);
    return round->results != NULL && (!has_residuals || round->residuals != NULL);
}

/* The threads take tasks in their order. With short ones, the first sums are ready early. */
static unsigned most_tasks(const struct core *core, const struct part *part,
                           enum batch_purpose purpose)
{
    if (purpose != BATCH_IN_PLACE || !is_recorded(core, part))
        return core->config.fold_tasks;
    return (unsigned)most(core->config.fold_tasks,
                          least(part->grads_bytes / STORED_TASK_BYTES, STORED_TASKS_MAX));
}

/* Like batch_start(). A batch that has started owns `nodes`. */
static bool start_with_nodes(struct core *core, struct update *update, struct round *round,
                             enum batch_purpose purpose, struct fold_node *nodes,
                             struct batch **started)
{
    size_t items;
    size_t tensors;
    plan_items(round, purpose, false, nodes, &items, &tensors);
    const bool all = round->part->rules.error_feedback &&
                     (purpose == BATCH_CLOSE || purpose == BATCH_IN_PLACE) &&
                     (items > 0 || round->results != NULL || residuals_before(round) != NULL);
    if (all)
        plan_items(round, purpose, true, nodes, &items, &tensors);
    const bool changes_weights = purpose == BATCH_CLOSE && round->part->rules.holds_weights;
    if (items == 0)
        return true;
    if (purpose != BATCH_EARLY && !ensure_results(core, round))
        return false;
    if (changes_weights && round->results != round->part->weights)
        plan_items(round, purpose, true, nodes, &items, &tensors);
    const bool has_sources = purpose == BATCH_IN_PLACE || part_takes_partial_sums(round->part);
    const unsigned tasks_max = most_tasks(core, round->part, purpose);
    struct batch *batch = batch_new(items, tensors, tasks_max, has_sources);
    if (batch == NULL)
        return false;
    batch->round = round;
    batch->purpose = purpose;
    batch->nodes = nodes;
    if (purpose != BATCH_EARLY)
        batch->before = changes_weights ? round->part->weights : residuals_before(round);
    struct tensor *at = batch->tensors;
    for (size_t i = 0; i < n_candidates(round, purpose); i++)
        if (nodes[i].run > 0)
            add_item(batch, candidate(round, purpose, i), &nodes[i], &at);
    if (batch->n_items == 0) { /* no accumulator could be made */
        free(batch);
        return false;
    }
    if (purpose == BATCH_COMPLETE)
        round->n_complete = 0;
    if (purpose == BATCH_IN_PLACE)
        list_each (wait, &round->in_place->pushes)
            add_in_place(batch, list_entry(wait, struct intake, wait)->push);
    for (size_t i = 0; i < batch->n_items; i++) {
        reduce_weights(batch, &batch->items[i]);
        if (batch->items[i].weight > UINT32_MAX) /* the pushes were only checked one by one */
            atomic_store(&batch->failed, true);
    }
    if (changes_weights && !weights_fold_prepare(batch, core->config.hash_seed)) {
        free(batch);
        return false;
    }
    batch->measures = !round->traces->skips_norms;
    if (round->partial_sums == NULL) /* partial sums give no per-worker norms */
        batch->measured_max = (uint64_t)MEASURED_PUSHES * round->traces->n_workers;
    batch->is_small = is_small(batch);
    const bool saves_rows = changes_weights && weights_fold_take_pins(batch);
    cut_into_tasks(batch, batch->is_small || saves_rows ? 1 : tasks_max);
    fold_batch(core, update, batch);
    *started = batch;
    return true;
}

bool batch_start(struct core *core, struct update *update, struct round *round,
                 enum batch_purpose purpose, struct batch **started)
{
    *started = NULL;
    struct fold_node *nodes = fold_nodes_new(round, purpose);
    if (nodes == NULL)
        return false;
    const bool has_memory = start_with_nodes(core, update, round, purpose, nodes, started);
    if (*started == NULL)
        free(nodes);
    return has_memory;
}

/* -- Finishing -- */

uint64_t batch_ready_bytes(const struct batch *batch)
{
    const struct fold_task *task = batch->tasks;
    while (task->has_ended)
        task++;
    const struct node *node = &batch->round->part->tape.nodes[batch->items[task->item].node_id];
    if (dtype_has_scales(node->dtype)) /* the scales of all blocks come first */
        return node->offset;
    return node->offset + task->block * FOLD_BLOCK * dtype_size(node->dtype);
}

void batch_drop(struct core *core, struct batch *batch)
{
    results_unref(core, batch->before);
    for (size_t kind = 0; kind < PIN_KINDS; kind++)
        pin_unref(core, batch->pins[kind]);
    batch->round->batch = NULL;
    for (size_t i = 0; i < batch->n_items && batch->round->part->has_tables; i++)
        free(batch->items[i].rows);
    free(batch->nodes);
    free(batch);
}

/* Removes the first n terms of the slot, which are in a sum now. Frees pushes without terms. */
static uint64_t drop_terms(struct core *core, struct round *round, struct slot *slot, uint64_t n)
{
    uint64_t freed = 0;
    slot->folded += n;
    for (; n > 0; n--) {
        struct term *term = slot->first;
        struct push *push = term->push;
        slot->first = term->next;
        if (slot->first == NULL)
            slot->last = NULL;
        if (--push->unfolded > 0)
            continue;
        round->staged_bytes -= push_cost(push);
        freed += push_cost(push);
        push_end(core, push);
    }
    return freed;
}

static uint64_t finish_early(struct core *core, struct round *round, struct fold_item *item)
{
    uint64_t taken = item->terms.count;
    if (item->sum != NULL)
        taken = accumulator_floor(item->sum) - item->terms.first;
    return drop_terms(core, round, &round->slots[item->node_id], taken);
}

static void finish_read(struct core *core, struct round *round, struct fold_item *item)
{
    for (uint32_t k = 0; k < item->n_nodes; k++) {
        struct slot *slot = &round->slots[item->node_id + k];
        drop_terms(core, round, slot, item->terms.count);
        accumulator_free(slot->sum);
        slot->sum = NULL;
        slot->complete = true;
        round->results->nodes[item->node_id + k] =
            (struct node_sum){.contributions = (uint32_t)item->contributions,
                              .weight = (uint32_t)item->weight,
                              .out_of_range = atomic_load(&item->nodes[k].failed),
                              .squares = atomic_load(&item->nodes[k].squares)};
    }
}

void batch_finish(struct core *core, struct batch *batch)
{
    struct round *round = batch->round;
    uint64_t freed = 0;
    for (size_t i = 0; i < batch->n_items; i++) {
        if (batch->purpose == BATCH_EARLY)
            freed += finish_early(core, round, &batch->items[i]);
        else
            finish_read(core, round, &batch->items[i]);
    }
    if (batch->purpose == BATCH_EARLY && freed == 0)
        round->stuck = true;
    core->stats.folded_bytes += batch->bytes;
    core->stats.rounds_in_place += batch->purpose == BATCH_IN_PLACE;
    batch_drop(core, batch);
}
