#include "core/batch.h"

#include <stdlib.h>

#include "base/mapping.h"
#include "core/in_place.h"
#include "core/pushes.h"
#include "core/state.h"

enum {
    TASK_BYTES_MIN = 256 * 1024, /* a smaller task costs more than it saves */
    CACHED_BLOCKS = 32,          /* blocks that are folded, measured and checked together */
    SLICE_WORK = 64,             /* blocks of tensors after which a task can pause */
    SLOW_VALUES = 1 << 20,       /* in one block; chosen values take 50 ns each */
    TENSOR_VALUES = 16,          /* an empty tensor takes as long as so many values */
    LISTED_TERMS = 1 << 15,      /* most terms that a step lists for nodes with several tasks */
    DROPPED_ITEMS = 16,          /* items whose terms are dropped side by side */
    RESTORED_TERMS = 64,         /* terms that a restart adds to an accumulator at once */
    LOADED_BYTES = 16 << 20,     /* a task unloads the file after it has read so much */
    MEASURED_PUSHES = 16,        /* nodes with more contributions a worker give no norms */
};

/* -- Running -- */

static uint32_t common_divisor(uint32_t a, uint32_t b)
{
    while (b != 0) {
        uint32_t rest = a % b;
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
    uint32_t divisor = 0;
    item->terms.weight = item->weight;
    if (item->rule.reduction != REDUCTION_MEAN || item->sum != NULL)
        return;
    for (size_t i = 0; i < item->terms.count && divisor != 1; i++)
        divisor = common_divisor(tensors[i].weight, divisor);
    if (divisor <= 1)
        return;
    for (size_t i = 0; i < item->terms.count; i++)
        tensors[i].weight /= divisor;
    item->terms.weight /= divisor;
}

/* Lists the item's staged contributions, unless that is done. */
static void list_staged(struct batch *batch, struct fold_item *item)
{
    const size_t first = (size_t)(item->terms.tensors - batch->tensors);
    const struct term *t = NULL;
    uint64_t bytes = 0;
    if (item->is_listed)
        return;
    for (size_t at = first; at < first + item->n_staged; at++) {
        t = t == NULL ? item->staged : t->next; /* the core may change `next` of the last term */
        batch->places[at] = t->push->place;
        batch->tensors[at] = (struct tensor){
            .data = t->push->body + t->offset, .dtype = t->dtype, .weight = t->push->print.weight};
        bytes += dtype_array_bytes(t->dtype, item->elements);
    }
    atomic_fetch_add(&batch->bytes, bytes);
    reduce_weights(batch, item);
    item->is_listed = true;
}

static bool fold_blocks_of(struct fold_item *item, uint64_t block, uint64_t blocks)
{
    if (item->out == NULL)
        return accumulator_add(item->sum, &item->terms, block, blocks);
    if (item->carry.after != NULL) {
        fold_read_carried(&item->rule, &item->carry, item->sum, &item->terms, item->contributions,
                          item->elements, item->out, block, blocks);
        return true;
    }
    return fold_read(&item->rule, item->sum, &item->terms, item->contributions, item->elements,
                     item->out, block, blocks);
}

/* The sums of a failed in-place fold are not used. So other tasks stop. */
static void check_in_place(struct batch *batch, struct fold_item *item, uint64_t block,
                           uint64_t blocks)
{
    if (atomic_load(&item->failed) ||
        (batch->round->part->rules.non_finite == NON_FINITE_REJECT &&
         !fold_result_finite(item->rule.dtype, item->out, item->elements, block, blocks)))
        atomic_store(&batch->failed, true);
}

static void measure(const struct batch *batch, struct fold_item *item, uint64_t block,
                    uint64_t blocks)
{
    struct traces *traces = batch->round->traces;
    const struct terms *terms = &item->terms;
    const uint32_t *places = batch->places + (terms->tensors - batch->tensors);
    if (batch->round->part->tape.nodes[item->node_id].auxiliary)
        return;
    if (item->out != NULL)
        add_squares(&item->squares,
                    fold_squares(item->rule.dtype, item->out, item->elements, block, blocks));
    if (terms->count > batch->measured_max)
        return;
    for (size_t i = 0; i < terms->count; i++)
        if (places[i] < TRACED_WORKERS)
            add_squares(&traces->workers[places[i]].squares,
                        fold_squares(terms->tensors[i].dtype, terms->tensors[i].data,
                                     item->elements, block, blocks));
}

static void count_loaded(struct batch *batch, uint64_t bytes)
{
    batch->loaded_bytes += bytes;
    if (batch->loaded_bytes < LOADED_BYTES)
        return;
    mapping_unload(batch->file->mapping, batch->file->fd);
    batch->loaded_bytes = 0;
}

/* Checks the next piece of the first body that is not checked yet. */
static void check_piece(struct batch *batch)
{
    const struct push *push = batch->round->unchecked;
    const uint64_t at = batch->checked_bytes, piece = batch->file->piece;
    const uint64_t n = least_of(push->body_bytes - at, piece);
    batch->is_damaged = !mapping_load(push->body + at, n);
    if (!batch->is_damaged)
        batch->hash += stored_piece_hash(push->body + at, n, at / piece);
    count_loaded(batch, n);
    batch->checked_bytes += n;
    batch->is_damaged |= batch->checked_bytes == push->body_bytes && batch->hash != push->hash;
    if (batch->is_damaged) {
        atomic_store(&batch->failed, true);
    } else if (batch->checked_bytes == push->body_bytes) {
        batch->round->unchecked = push->unchecked;
        batch->checked_bytes = batch->hash = 0;
    }
}

/* The work of one block: each tensor is read, and the sum is written. */
static uint64_t block_work(const struct fold_item *item)
{
    return item->terms.count + 1;
}

/* Folds at most CACHED_BLOCKS. Returns how many: fewer than `blocks` if the task must pause. */
static uint64_t fold_item_blocks(struct batch *batch, struct fold_item *item, uint64_t block,
                                 uint64_t blocks, bool must_pause(void *ctx), void *ctx)
{
    const bool in_place = batch->purpose == BATCH_IN_PLACE;
    const uint64_t slice = SLICE_WORK / block_work(item) + 1;
    bool is_folded = true;
    uint64_t done = 0;
    if (blocks == 0 || ((in_place || batch->file != NULL) && atomic_load(&batch->failed)))
        return blocks;
    do {
        const uint64_t n = blocks - done < slice ? blocks - done : slice;
        is_folded &= fold_blocks_of(item, block + done, n);
        done += n;
        if (batch->file != NULL)
            count_loaded(batch, item->terms.count * n * FOLD_BLOCK * sizeof(float));
    } while (done < blocks && !must_pause(ctx));
    if (is_folded)
        measure(batch, item, block, done);
    else
        atomic_store(&item->failed, true);
    if (in_place)
        check_in_place(batch, item, block, done);
    return done;
}

bool fold_task_continue(struct fold_task *task, bool must_pause(void *ctx), void *ctx)
{
    struct batch *batch = task->batch;
    struct fold_item *item = &batch->items[task->item];
    for (size_t i = 0; i < 2; i++)
        while (results_lack_pages(batch->fresh[i])) {
            if (!results_populate(batch->fresh[i])) {
                atomic_store(&batch->failed, true);
                return true;
            }
            if (must_pause(ctx))
                return false;
        }
    while (batch->file != NULL && batch->round->unchecked != NULL && !atomic_load(&batch->failed)) {
        check_piece(batch);
        if (must_pause(ctx))
            return false;
    }
    for (uint64_t block = task->block, left = task->blocks; left > 0;) {
        uint64_t n = least_of(fold_blocks(item->elements) - block, least_of(left, CACHED_BLOCKS));
        list_staged(batch, item);
        n = fold_item_blocks(batch, item, block, n, must_pause, ctx);
        left -= n;
        block += n;
        if (block == fold_blocks(item->elements)) {
            item++;
            block = 0;
        }
        if (left > 0 && must_pause(ctx)) {
            task->item = (size_t)(item - batch->items);
            task->block = block;
            task->blocks = left;
            return false;
        }
    }
    if (batch->file != NULL)
        count_loaded(batch, LOADED_BYTES);
    return true;
}

static bool never_pause(void *ctx)
{
    (void)ctx;
    return false;
}

void fold_task_run(struct fold_task *task)
{
    fold_task_continue(task, never_pause, NULL);
}

/* -- Making -- */

/* What rounding took away from the round before, which is closed. NULL: nothing is carried on. */
static struct results *rests_before(const struct round *round)
{
    return round_before(round) == NULL ? NULL : round_before(round)->rests;
}

/* all: nodes without contributions take part, too, if they carry on what rounding took away. */
static bool takes_part(const struct round *round, uint32_t id, enum batch_purpose purpose, bool all)
{
    const struct slot *slot = &round->slots[id];
    if (purpose == BATCH_EARLY)
        return slot->first != NULL;
    return !slot->complete &&
           (slot->eligible + slot->offered > 0 || (all && round->part->tape.nodes[id].carries));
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

static void count_items(const struct round *round, enum batch_purpose purpose, bool all,
                        size_t *items, size_t *tensors)
{
    *items = 0;
    *tensors = 0;
    for (size_t i = 0; i < n_candidates(round, purpose); i++) {
        uint32_t id = candidate(round, purpose, i);
        if (!takes_part(round, id, purpose, all))
            continue;
        *items += 1;
        const struct slot *slot = &round->slots[id];
        *tensors += slot->eligible + slot->offered - slot->folded;
    }
}

/* The batch and its arrays share one allocation. */
static struct batch *batch_new(size_t items, size_t tensors, unsigned tasks)
{
    struct batch *batch =
        malloc(sizeof *batch + items * sizeof *batch->items + tasks * sizeof *batch->tasks +
               tensors * (sizeof *batch->tensors + sizeof *batch->places));
    if (batch == NULL)
        return NULL;
    *batch = (struct batch){.items = (void *)(batch + 1)};
    batch->tasks = (void *)(batch->items + items);
    batch->tensors = (void *)(batch->tasks + tasks);
    batch->places = (void *)(batch->tensors + tensors);
    return batch;
}

/* What rounding took away from the sums of the node. */
static float *rests_of(const struct results *results, const struct node *node)
{
    return (float *)(void *)(results->data + node->rests_offset);
}

/* Skips the node of an early fold if there is no memory for its accumulator, or if the fold has
 * made enough of them: to clear their memory takes time. */
static void add_item(struct core *core, struct batch *batch, uint32_t id, struct tensor **tensors)
{
    struct round *round = batch->round;
    const struct node *node = &round->part->tape.nodes[id];
    struct slot *slot = &round->slots[id];
    struct fold_rule rule = part_rule(round->part, id);
    if (batch->purpose == BATCH_EARLY && slot->sum == NULL && node->elements > 0) {
        struct job *job = round->part->job;
        if (batch->new_elements >= FOLD_NEW_ELEMENTS)
            return;
        slot->sum = accumulator_new(
            &rule, node->elements, job->scope_bytes > 0 ? &job->accumulators : &core->accumulators);
        if (slot->sum == NULL)
            return;
        batch->new_elements += node->elements + TENSOR_VALUES;
    }
    struct fold_item *item = &batch->items[batch->n_items++];
    *item = (struct fold_item){.slot = slot};
    item->node_id = id;
    item->rule = rule;
    item->elements = node->elements;
    item->contributions = slot->eligible + slot->offered;
    item->weight = slot->weight;
    item->sum = slot->sum;
    item->staged = slot->first;
    item->n_staged = (uint32_t)(slot->eligible - slot->folded);
    item->terms =
        (struct terms){.tensors = *tensors, .count = item->n_staged, .first = slot->folded};
    item->out = batch->purpose == BATCH_EARLY ? NULL : round->results->data + node->offset;
    if (item->out != NULL && node->carries)
        item->carry.after = rests_of(round->rests, node);
    if (item->carry.after != NULL && batch->before != NULL)
        item->carry.before = rests_of(batch->before, node);
    *tensors += item->terms.count + slot->offered;
}

static struct fold_item *item_of(struct batch *batch, uint32_t id)
{
    size_t low = 0;
    size_t high = batch->n_items;
    while (high - low > 1) {
        size_t middle = low + (high - low) / 2;
        if (batch->items[middle].node_id <= id)
            low = middle;
        else
            high = middle;
    }
    return &batch->items[low];
}

/* Appends the tensors of a push in shared memory to the lists of their items. */
static void add_in_place(struct batch *batch, const struct push *push)
{
    uint64_t bytes = 0;
    const struct pinned_source *source = push->sources;
    const uint32_t place = traces_place(batch->round->traces, push->part, push->worker);
    for (uint32_t i = 0; i < push->n_terms; i++) {
        const struct term *t = &push->terms[i];
        struct fold_item *item = item_of(batch, t->node);
        while (source->ignored)
            source++;
        size_t at = (size_t)(item->terms.tensors - batch->tensors) + item->terms.count++;
        batch->tensors[at] = (struct tensor){
            .data = source++->data, .dtype = t->dtype, .weight = push->print.weight};
        item->weight += push->print.weight;
        if (item->weight > UINT32_MAX) /* each push was checked only by itself */
            atomic_store(&batch->failed, true);
        batch->places[at] = place;
        bytes += dtype_array_bytes(t->dtype, item->elements);
    }
    atomic_fetch_add(&batch->bytes, bytes);
}

/* The work of one task. A batch has fewer tasks than tasks_max if it is small. */
static uint64_t task_work(const struct batch *batch, unsigned tasks_max)
{
    const struct node *nodes = batch->round->part->tape.nodes;
    uint64_t bytes = 0;
    uint64_t total = 0;
    for (size_t i = 0; i < batch->n_items; i++) {
        const struct fold_item *item = &batch->items[i];
        bytes += item->terms.count * nodes[item->node_id].bytes;
        total += fold_blocks(item->elements) * block_work(item);
    }
    const uint64_t tasks = bytes / TASK_BYTES_MIN + 1;
    return total / (tasks < tasks_max ? tasks : tasks_max) + 1;
}

/* Gives the blocks of all items to a task until it has its work, and then to the next task. */
static void cut_into_tasks(struct batch *batch, unsigned tasks_max)
{
    const uint64_t share = task_work(batch, tasks_max);
    struct fold_task *task = batch->tasks;
    uint64_t given = 0; /* work of this task */
    uint64_t listed = 0;
    *task = (struct fold_task){.batch = batch};
    for (size_t i = 0; i < batch->n_items; i++) {
        const uint64_t work = block_work(&batch->items[i]);
        const uint64_t blocks = fold_blocks(batch->items[i].elements);
        batch->has_slow_blocks |=
            work * least_of(batch->items[i].elements + TENSOR_VALUES, FOLD_BLOCK) > SLOW_VALUES;
        for (uint64_t block = 0, n; block < blocks; block += n) {
            const uint64_t unlisted = batch->items[i].is_listed ? 0 : batch->items[i].n_staged;
            if (given >= share) {
                task++;
                must(task < batch->tasks + tasks_max);
                *task = (struct fold_task){.batch = batch, .item = i, .block = block};
                given = 0;
            }
            n = least_of((share - given + work - 1) / work, blocks - block);
            if (listed + unlisted > LISTED_TERMS)
                n = blocks - block;
            if (n < blocks - block) { /* two tasks share the item */
                listed += unlisted;
                list_staged(batch, &batch->items[i]);
            }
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
        round->results = results_new(core, round->part);
    const bool carries = round->part->rests_bytes > 0;
    if (carries && round->results != NULL && round->rests == NULL)
        round->rests = results_new_rests(core, round->part);
    round->lacks_results = round->results == NULL || (carries && round->rests == NULL);
    return !round->lacks_results;
}

bool batch_start(struct core *core, struct update *update, struct round *round,
                 enum batch_purpose purpose, struct batch **started)
{
    size_t items;
    size_t tensors;
    *started = NULL;
    if (purpose != BATCH_EARLY && round->lacks_results && !ensure_results(core, round))
        return false; /* every step tries again, so this must not take long */
    count_items(round, purpose, false, &items, &tensors);
    const bool all = round->part->rules.carry &&
                     (purpose == BATCH_CLOSE || purpose == BATCH_IN_PLACE) &&
                     (items > 0 || round->results != NULL || rests_before(round) != NULL);
    if (all)
        count_items(round, purpose, true, &items, &tensors);
    if (items == 0)
        return true;
    if (purpose != BATCH_EARLY && !ensure_results(core, round))
        return false;
    struct batch *batch = batch_new(items, tensors, core->config.fold_tasks);
    if (batch == NULL)
        return false;
    batch->round = round;
    batch->purpose = purpose;
    batch->owner = owner_of_job(core, round->part->job);
    if (purpose != BATCH_EARLY)
        batch->before = rests_before(round);
    struct tensor *at = batch->tensors;
    for (size_t i = 0; i < n_candidates(round, purpose); i++) {
        uint32_t id = candidate(round, purpose, i);
        if (takes_part(round, id, purpose, all))
            add_item(core, batch, id, &at);
    }
    if (batch->n_items == 0) { /* no accumulator could be made */
        free(batch);
        return false;
    }
    if (purpose == BATCH_COMPLETE)
        round->n_complete = 0;
    if (purpose == BATCH_IN_PLACE)
        list_each (wait, &round->in_place->pushes)
            add_in_place(batch, list_entry(wait, struct intake, wait)->push);
    batch->measured_max = (uint64_t)MEASURED_PUSHES * round->traces->n_workers;
    if (purpose != BATCH_EARLY && results_lack_pages(round->results))
        batch->fresh[0] = round->results;
    if (purpose != BATCH_EARLY && results_lack_pages(round->rests))
        batch->fresh[1] = round->rests;
    batch->file = round->reads_file ? core->bodies : NULL;
    const bool is_serial = batch->fresh[0] || batch->fresh[1] || round->reads_file;
    cut_into_tasks(batch, is_serial ? 1 : core->config.fold_tasks);
    fold_batch(core, update, batch);
    *started = batch;
    return true;
}

/* -- Finishing -- */

void batch_drop(struct core *core, struct batch *batch)
{
    const bool is_repeated = batch->purpose == BATCH_COMPLETE && atomic_load(&batch->failed);
    for (size_t i = 0; is_repeated && i < batch->n_items; i++)
        batch->round->complete[batch->round->n_complete++] = batch->items[i].node_id;
    results_unref(core, batch->before);
    batch->round->batch = NULL;
    free(batch);
}

/* Removes the first term of the slot, which is in a sum now. Frees a push without terms, unless a
 * store may need its body until the round is closed. Returns the bytes that this frees. */
static uint64_t drop_term(struct core *core, struct round *round, struct slot *slot)
{
    struct push *push = slot->first->push;
    slot->folded++;
    slot->first = slot->first->next;
    if (slot->first == NULL)
        slot->last = NULL;
    __builtin_prefetch(slot->first);
    if (--push->unfolded > 0 || keeps_staging(core))
        return 0;
    const uint64_t freed = push_cost(push);
    round->staged_bytes -= freed;
    push_end_soon(core, push);
    return freed;
}

/* Drops n_staged terms of each item. Each term is a cache miss that depends on the one before. So
 * several items take turns, and their misses overlap. */
static uint64_t drop_folded(struct core *core, struct batch *batch)
{
    uint64_t freed = 0;
    for (size_t first = 0; first < batch->n_items; first += DROPPED_ITEMS) {
        const size_t end = least_of(first + DROPPED_ITEMS, batch->n_items);
        uint32_t most = 1;
        for (uint32_t done = 0; done < most; done++)
            for (struct fold_item *item = batch->items + first; item < batch->items + end; item++) {
                most = item->n_staged > most ? item->n_staged : most;
                if (done < item->n_staged)
                    freed += drop_term(core, batch->round, item->slot);
            }
    }
    return freed;
}

/* Leaves in n_staged the terms that the accumulator has taken. */
static void finish_early(struct core *core, struct fold_item *item)
{
    uint64_t taken = item->terms.count;
    if (item->sum != NULL)
        taken = accumulator_floor(item->sum) - item->terms.first;
    if (taken > 0)
        core->folded_nodes[core->folds.folds.n_nodes++] =
            (struct node_fold){item->node_id, (uint32_t)(item->terms.first + taken)};
    item->n_staged = (uint32_t)taken;
}

static void finish_read(struct core *core, struct round *round, struct fold_item *item)
{
    struct slot *slot = item->slot;
    round_free_sum(core, slot);
    slot->complete = true;
    list_move(&round->awaiting[WOKEN_WORKERS], &round->awaiting[item->node_id % NODE_LISTS]);
    round->results->nodes[item->node_id] =
        (struct node_sum){.contributions = (uint32_t)item->contributions,
                          .weight = (uint32_t)item->weight,
                          .out_of_range = atomic_load(&item->failed),
                          .squares = atomic_load(&item->squares)};
}

void batch_finish(struct core *core, struct batch *batch)
{
    struct round *round = batch->round;
    uint64_t freed = 0;
    core->folds = (struct record){
        .kind = RECORD_FOLDS, .round = round->number, .folds = {core->folded_nodes}};
    for (size_t i = 0; i < batch->n_items; i++) {
        if (batch->purpose == BATCH_EARLY)
            finish_early(core, &batch->items[i]);
        else
            finish_read(core, round, &batch->items[i]);
    }
    if (batch->purpose == BATCH_EARLY || batch->purpose == BATCH_COMPLETE)
        freed = drop_folded(core, batch); /* else the round closes, and frees all pushes */
    if (batch->purpose == BATCH_EARLY && freed == 0 && batch->new_elements < FOLD_NEW_ELEMENTS &&
        !share_more_accumulators(core, round->part))
        round->stuck_at = core->accumulators_freed + 1;
    if (core->folds.folds.n_nodes > 0 && !round->part->deleted && !core->store_is_full)
        record_add(core, round->part, &core->folds, core->folds);
    core->stats.folded_bytes += atomic_load(&batch->bytes);
    core->stats.rounds_in_place += batch->purpose == BATCH_IN_PLACE;
    batch_drop(core, batch);
}

bool batch_restore(struct core *core, struct round *round, const struct record *record)
{
    struct budget *budget = &round->part->job->accumulators;
    if (core->bodies != NULL)
        return true;
    budget->bytes_max = core->accumulators.bytes_max = UINT64_MAX; /* the earlier core had them */
    for (size_t i = 0; i < record->folds.n_nodes && round->state != ROUND_CLOSED; i++) {
        const struct node_fold fold = record->folds.nodes[i];
        if (fold.node >= round->part->tape.size || keeps_staging(core))
            return false;
        const uint64_t elements = round->part->tape.nodes[fold.node].elements;
        const struct fold_rule rule = part_rule(round->part, fold.node);
        struct slot *slot = &round->slots[fold.node];
        while (slot->first != NULL && slot->folded < fold.folded) {
            struct tensor tensors[RESTORED_TERMS];
            struct terms terms = {.tensors = tensors, .first = slot->folded};
            const uint64_t most = least_of(fold.folded - slot->folded, RESTORED_TERMS);
            for (const struct term *t = slot->first; t != NULL && terms.count < most; t = t->next)
                tensors[terms.count++] =
                    (struct tensor){t->push->body + t->offset, t->dtype, t->push->print.weight};
            if (slot->sum == NULL && elements > 0)
                slot->sum = accumulator_new(&rule, elements, budget);
            if (elements > 0 && (slot->sum == NULL ||
                                 !accumulator_add(slot->sum, &terms, 0, fold_blocks(elements))))
                break;
            for (size_t k = 0; k < terms.count; k++)
                drop_term(core, round, slot);
        }
    }
    budget->bytes_max = 0; /* share_more_accumulators() raises the limit */
    core->accumulators.bytes_max = core->config.accumulator_bytes;
    return true;
}
