#include "core/results.h"

#include <stdlib.h>
#include <string.h>

#include "core/state.h"

enum {
    /* Data of different segments starts at different offsets, to use all sets of the cache. */
    OFFSETS = 8,
    OFFSET_STEP = 512, /* what O_DIRECT needs */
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

static bool is_shared(const struct core *core, const struct part *part)
{
    return core->config.uses_segments && core->n_segments < core->config.segments_max &&
           part->grads_bytes >= core->config.share_bytes_min;
}

static void set_charged(struct results *r, bool charged)
{
    uint64_t cost = pool_cost(r->bytes);
    r->charged = charged;
    r->part->charged_bytes += charged ? cost : -cost;
}

/* A part uses no more than it has reserved. So it never takes what others have reserved. But a
 * deleted part can still use the pool. */
static bool fits_part(const struct core *core, const struct results *r)
{
    return r->part->charged_bytes + pool_cost(r->bytes) <= r->part->result_bytes &&
           pool_fits(&core->results, r->bytes);
}

static void charge_results(struct core *core, struct results *r)
{
    pool_charge(&core->results, pool_cost(r->bytes));
    set_charged(r, true);
}

static void discharge_results(struct core *core, struct results *r)
{
    if (!r->charged)
        return;
    pool_discharge(&core->results, pool_cost(r->bytes));
    set_charged(r, false);
}

static void take_segment(struct core *core, struct results *r)
{
    uint64_t id = core->segments_made + 1;
    r->segment = segment_new(core->config.segments, id, r->bytes + OFFSETS * OFFSET_STEP);
    if (r->segment == NULL)
        return;
    core->n_segments++;
    core->segments_made = id;
    list_append(segment_bucket(core, id), &r->segment->link);
    r->data = r->segment->data + id % OFFSETS * OFFSET_STEP;
    charge_results(core, r);
}

static void results_free(struct core *core, struct results *r)
{
    if (r->data != NULL && !r->charged)
        core->retired_bytes -= pool_cost(r->bytes);
    if (r->unread)
        core->unread_bytes -= pool_cost(r->bytes);
    if (r->segment != NULL) {
        core->n_segments--;
        segment_free(core->config.segments, r->segment);
        discharge_results(core, r);
    } else if (r->data != NULL) {
        if (r->charged)
            set_charged(r, false);
        else
            pool_charge(&core->results, pool_cost(r->bytes)); /* pool_give() ends that */
        pool_give(&core->results, r->data, r->bytes);
    }
    list_remove(&r->link);
    free(r->nodes);
    free(r);
}

static struct results *take_spare(struct core *core, struct part *part)
{
    struct list *link = list_first(&part->spare);
    if (link == NULL)
        return NULL;
    struct results *r = list_entry(link, struct results, link);
    list_remove(link);
    core->stats.results_spare -= pool_cost(r->bytes);
    memset(r->nodes, 0, part->tape.size * sizeof *r->nodes);
    return r;
}

/* Without memory for the sums. */
static struct results *allocate_results(struct part *part, uint64_t bytes)
{
    struct results *r = calloc(1, sizeof *r);
    if (r == NULL)
        return NULL;
    list_init(&r->link);
    r->part = part;
    r->bytes = bytes;
    r->refs = 1;
    r->nodes = calloc(part->tape.size, sizeof *r->nodes);
    if (r->nodes != NULL)
        return r;
    free(r);
    return NULL;
}

/* Clients of the earlier server may read a restored segment for ever. */
struct results *results_restore(struct core *core, struct part *part, const struct record *record)
{
    struct results *r = allocate_results(part, record->sums.bytes);
    if (r == NULL)
        return NULL;
    if (record->kind == RECORD_SUMS)
        memcpy(r->nodes, record->sums.nodes, part->tape.size * sizeof *r->nodes);
    r->data = record->sums.data;
    r->segment = record->sums.segment;
    if (r->segment == NULL) {
        charge_results(core, r);
        return r;
    }
    core->n_segments++;
    r->view_lost = true;
    charge_results(core, r);
    list_append(segment_bucket(core, r->segment->id), &r->segment->link);
    if (core->segments_made < r->segment->id)
        core->segments_made = r->segment->id;
    return r;
}

/* Returns the results with memory of the pool, or frees them. */
static struct results *take_from_pool(struct core *core, struct results *r)
{
    r->data = fits_part(core, r) ? pool_take(&core->results, r->bytes) : NULL;
    if (r->data == NULL) {
        results_free(core, r);
        return NULL;
    }
    set_charged(r, true);
    return r;
}

struct results *results_new(struct core *core, struct part *part)
{
    struct results *r = take_spare(core, part);
    if (r == NULL) {
        r = allocate_results(part, part->grads_bytes);
        if (r == NULL)
            return NULL;
        if (is_shared(core, part) && fits_part(core, r))
            take_segment(core, r);
        if (r->data == NULL) /* small, or the system cannot make a segment */
            return take_from_pool(core, r);
    }
    r->refs = 1;
    return r;
}

struct results *results_new_rests(struct core *core, struct part *part)
{
    struct results *r = allocate_results(part, part->rests_bytes);
    if (r == NULL)
        return NULL;
    if (!fits_part(core, r))
        results_free_spare(core, part);
    return take_from_pool(core, r);
}

void results_ref(struct results *results)
{
    if (results != NULL)
        results->refs++;
}

/* Returns true if later rounds of the part can use the segment. */
static bool keep_spare(struct core *core, struct results *r)
{
    if (r->segment == NULL || r->segment->is_exposed || r->view_lost || r->part->deleted ||
        core->stopping)
        return false;
    if (!r->charged && !fits_part(core, r))
        return false;
    if (!r->charged) {
        core->retired_bytes -= pool_cost(r->bytes);
        charge_results(core, r);
    }
    return true;
}

void results_unref(struct core *core, struct results *results)
{
    if (results == NULL || --results->refs > 0)
        return;
    if (!keep_spare(core, results)) {
        results_free(core, results);
        return;
    }
    if (results->unread)
        core->unread_bytes -= pool_cost(results->bytes);
    results->unread = false;
    core->stats.results_spare += pool_cost(results->bytes);
    list_append(&results->part->spare, &results->link);
}

static uint64_t lendable_max(const struct core *core)
{
    uint64_t quarter = core->config.memory_bytes / 4;
    return core->config.result_bytes < quarter ? core->config.result_bytes : quarter;
}

/* How many bytes may still be read by clients after their rounds are retired. */
static uint64_t lendable_bytes(const struct core *core)
{
    uint64_t lent = core->stats.lent_bytes + core->unread_bytes + core->lost_bytes;
    uint64_t left = lent < lendable_max(core) ? lendable_max(core) - lent : 0;
    uint64_t memory = memory_for_readers(core);
    return left < memory ? left : memory;
}

void results_retire(struct core *core, struct results *results)
{
    if (results == NULL || !results->charged)
        return;
    uint64_t cost = pool_cost(results->bytes);
    const bool unread = results->views == 0 && results->refs > 1; /* a reply reads from them */
    if (unread &&
        (cost > lendable_bytes(core) ||
         core->unread_bytes + 2 * cost > memory_for_readers(core))) /* half is for others */
        return;
    if (unread) {
        core->unread_bytes += cost;
        results->unread = true;
    }
    core->retired_bytes += cost;
    discharge_results(core, results);
}

bool core_readers_hurry(const struct core *core)
{
    return core->unread_bytes > lendable_max(core) / 2 || !list_empty(&core->due_rounds);
}

bool results_lend(struct core *core, struct results *results)
{
    if (results == NULL || results->segment == NULL)
        return false;
    if (results->views == 0) {
        uint64_t cost = pool_cost(results->bytes);
        if (cost > lendable_bytes(core))
            return false;
        core->stats.lent_bytes += cost;
    }
    results->views++;
    core->stats.views++;
    return true;
}

void results_take_back(struct core *core, struct results *results, bool lost)
{
    core->stats.views--;
    if (--results->views == 0)
        core->stats.lent_bytes -= pool_cost(results->bytes);
    if (lost && !results->view_lost)
        core->lost_bytes += pool_cost(results->bytes);
    results->view_lost |= lost;
}

void results_free_spare(struct core *core, struct part *part)
{
    struct results *r;
    while ((r = take_spare(core, part)) != NULL)
        results_free(core, r);
}
