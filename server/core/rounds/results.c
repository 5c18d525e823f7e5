#include "core/rounds/results.h"

#include <stdlib.h>
#include <string.h>

#include "core/rounds/memory.h"
#include "core/state.h"

enum {
    /* Data of different segments starts at different offsets, to use all sets of the cache. */
    OFFSETS = 8,
    OFFSET_STEP = 512,          /* alignment in bytes that O_DIRECT needs */
    LARGE_MEAN_BYTES = 4 << 20, /* spare means below this size are not worth a new segment */
};

static struct list *segment_bucket(const struct core *core, uint64_t id)
{
    return (struct list *)(uintptr_t)&core->segments[id % SEGMENT_BUCKETS];
}

bool core_segment_exists(const struct core *core, uint64_t id)
{
    struct list *bucket = segment_bucket(core, id);
    list_each (link, bucket)
        if (list_entry(link, struct segment, link)->id == id)
            return true;
    return false;
}

void core_expose_segment(const struct core *core, uint64_t id)
{
    struct list *bucket = segment_bucket(core, id);
    list_each (link, bucket)
        if (list_entry(link, struct segment, link)->id == id)
            list_entry(link, struct segment, link)->is_exposed = true;
}

bool results_are_shared(const struct core *core, const struct part *part)
{
    return core->config.uses_segments && core->n_segments < core->config.segments_max &&
           part->grads_bytes >= core->config.share_bytes_min && !part->has_tables;
}

/* -- Making and freeing -- */

/* Without memory for the sums, which count for the part already. */
static struct results *allocate_results(struct core *core, struct part *part, uint64_t bytes)
{
    struct results *r = calloc(1, sizeof *r);
    struct node_sum *nodes = calloc(part->tape.size, sizeof *nodes);
    if (r == NULL || nodes == NULL) {
        free(r);
        free(nodes);
        return NULL;
    }
    *r = (struct results){.part = part, .bytes = bytes, .nodes = nodes, .refs = 1};
    list_init(&r->link);
    memory_use(&core->memory, part, USE_SUMS, bytes);
    return r;
}

static void results_free(struct core *core, struct results *r)
{
    if (r->segment != NULL) {
        core->n_segments--;
        segment_free(r->segment);
    } else {
        pool_give(&core->memory.pool, r->data, r->bytes);
    }
    memory_end_use(&core->memory, r->part, USE_SUMS, r->bytes);
    list_remove(&r->link);
    free(r->nodes);
    free(r);
}

bool results_make_room(struct core *core, struct part *part, uint64_t bytes)
{
    while (!memory_fits_reservation(part, USE_SUMS, bytes) && !list_empty(&part->spare))
        results_free(core, list_entry(list_first(&part->spare), struct results, link));
    return memory_fits_reservation(part, USE_SUMS, bytes);
}

static void take_segment(struct core *core, struct results *r)
{
    uint64_t id = core->segments_made + 1;
    memory_trim(&core->memory);
    r->segment = segment_new(id, r->bytes + OFFSETS * OFFSET_STEP);
    if (r->segment == NULL)
        return;
    core->n_segments++;
    core->segments_made = id;
    list_append(segment_bucket(core, id), &r->segment->link);
    r->data = r->segment->data + id % OFFSETS * OFFSET_STEP;
}

static struct results *make_results(struct core *core, struct part *part, uint64_t bytes,
                                    bool shared)
{
    if (!results_make_room(core, part, bytes) && !memory_can_lend(&core->memory, bytes))
        return NULL;
    struct results *r = allocate_results(core, part, bytes);
    if (r != NULL && shared)
        take_segment(core, r);
    if (r != NULL && r->data == NULL) /* small, or the system cannot make a segment */
        r->data = memory_take_block(&core->memory, bytes);
    if (r == NULL || r->data != NULL)
        return r;
    results_free(core, r);
    return NULL;
}

struct results *results_new(struct core *core, struct part *part)
{
    list_each (link, &part->spare)
        if (list_entry(link, struct results, link)->segment->is_exposed)
            results_free(core, list_entry(link, struct results, link));
    if (list_empty(&part->spare))
        return make_results(core, part, part->version_bytes, results_are_shared(core, part));
    struct results *r = list_entry(list_first(&part->spare), struct results, link);
    list_remove(&r->link);
    memset(r->nodes, 0, part->tape.size * sizeof *r->nodes);
    r->refs = 1;
    r->retired = false;
    return r;
}

/* New pages are zeros without being touched, unlike a block that the pool has kept. */
struct results *results_new_zeros(struct core *core, struct part *part)
{
    struct results *r =
        make_results(core, part, part->version_bytes, results_are_shared(core, part));
    if (r == NULL || r->segment != NULL)
        return r;
    pool_free_block(r->data, r->bytes);
    r->data = pool_new_zeros(r->bytes);
    if (r->data != NULL)
        return r;
    results_free(core, r);
    return NULL;
}

struct results *results_new_residuals(struct core *core, struct part *part)
{
    return make_results(core, part, part->residuals_bytes, false);
}

struct results *results_restore(struct core *core, struct part *part, const struct record *record)
{
    struct results *r = allocate_results(core, part, record->sums.bytes);
    if (r == NULL)
        return NULL;
    if (record->kind == RECORD_SUMS)
        memcpy(r->nodes, record->sums.nodes, part->tape.size * sizeof *r->nodes);
    r->data = record->sums.data;
    memory_trim(&core->memory);
    return r;
}

void results_ref(struct results *results)
{
    if (results != NULL)
        results->refs++;
}

void results_unref(struct core *core, struct results *results)
{
    if (results == NULL || --results->refs > 0)
        return;
    struct part *part = results->part;
    /* An elastic job retires many means at once when a worker has caught up, and reuses only one. */
    const bool is_surplus = part_takes_partial_sums(part) && !list_empty(&part->spare) &&
                            results->bytes >= LARGE_MEAN_BYTES;
    const bool is_reusable = results->segment != NULL && !results->view_lost && !is_surplus;
    if (is_reusable && !part->deleted && !core->stopping)
        list_append(&part->spare, &results->link);
    else
        results_free(core, results);
    results_make_room(core, part, 0);
}

void results_free_spare(struct core *core, struct part *part)
{
    list_each (link, &part->spare)
        results_free(core, list_entry(link, struct results, link));
}

/* -- Readers -- */

void results_retire(struct core *core, struct results *results)
{
    if (results != NULL)
        results->retired = true;
    results_unref(core, results);
}

bool results_are_overdue(const struct core *core, const struct results *results)
{
    if (results == NULL || !results->retired || results->views > 0)
        return false;
    const struct part *part = results->part;
    if (!list_empty(&core->waiting_jobs) && !memory_fits_reservation(part, USE_SUMS, 0))
        return true;
    list_each (link, &core->due_rounds) /* these rounds have found no memory */
        if (list_entry(link, struct round, due)->part == part)
            return true;
    return false;
}

bool results_begin_view(struct core *core, struct results *results)
{
    struct memory *memory = &core->memory;
    if (results == NULL || results->segment == NULL)
        return false;
    if (results->views == 0) {
        if (memory->pinned + core->lost_bytes + results->bytes > memory->max / 4 ||
            !memory_can_lend(memory, results->bytes))
            return false;
        memory_pin(memory, results->part, results->bytes);
    }
    results->views++;
    core->stats.views++;
    return true;
}

void results_end_view(struct core *core, struct results *results, bool lost)
{
    core->stats.views--;
    if (--results->views == 0) {
        memory_unpin(&core->memory, results->part, results->bytes);
        results_make_room(core, results->part, 0);
    }
    if (lost && !results->view_lost)
        core->lost_bytes += results->bytes;
    results->view_lost |= lost;
}
