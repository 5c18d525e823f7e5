#include "collectives/buckets.h"

#include <stdio.h>
#include <stdlib.h>
#include <string.h>

#include "collectives/arithmetic.h"
#include "lib/op.h"
#include "link/report.h"

#define FADING 0.9 /* factor by which a bucket's usual magnitude decays in each step */

enum {
    /* Residuals below this multiple of the usual magnitude are no larger than a gradient. */
    SPIKE_FACTOR = 16,
    /* A new bucket replaces one that was unused for this many steps, plus four per bucket. */
    IDLE_STEPS = 16
};

struct bucket_shard {
    struct shard_part part;
    uint64_t n_nodes; /* number of nodes for chunks; one more node shows the end of a round */
    struct shard_request closing;
    gf_op *deletion;
};

struct chunk_place {
    uint32_t shard;
    uint32_t node;
};

struct bucket {
    struct list entry;
    char name[BUCKET_NAME_MAX + 1];
    uint64_t version;
    gf_dtype format;
    uint64_t count;     /* elements */
    size_t chunk_count; /* elements of a full chunk */
    uint64_t n_chunks;
    struct chunk_place *places;
    float *residuals;
    double usual;   /* the magnitude of the last means */
    float largest;  /* largest magnitude in the means of this step so far */
    bool has_spike; /* a gradient spike has inflated the residuals */
    bool is_in_step;
    uint64_t last_step; /* buckets.steps when the bucket was last used, or when it was replaced */
    size_t n_shards;
    struct bucket_shard shards[];
};

void buckets_init(struct buckets *buckets)
{
    *buckets = (struct buckets){0};
    list_init(&buckets->all);
    list_init(&buckets->replaced);
}

static void bucket_free(struct bucket *bucket)
{
    list_remove(&bucket->entry);
    for (size_t i = 0; i < bucket->n_shards; i++) {
        shard_request_clear(&bucket->shards[i].closing);
        gf_op_free(bucket->shards[i].deletion);
    }
    free(bucket->places);
    free(bucket->residuals);
    free(bucket);
}

void buckets_free(struct buckets *buckets)
{
    list_move(&buckets->all, &buckets->replaced);
    list_each (entry, &buckets->all)
        bucket_free(list_entry(entry, struct bucket, entry));
}

static uint64_t count_of_chunk(const struct bucket *bucket, uint64_t index)
{
    const uint64_t rest = bucket->count - index * bucket->chunk_count;
    return rest < bucket->chunk_count ? rest : bucket->chunk_count;
}

static struct bucket *bucket_new(const struct shards *shards, const struct plan *plan,
                                 uint64_t step)
{
    const gf_collective *collective = plan->next.collective;
    struct shard_loads loads = {0};
    struct bucket *bucket = calloc(1, sizeof *bucket + shards->n * sizeof *bucket->shards);
    if (bucket == NULL)
        return NULL;
    list_init(&bucket->entry);
    memcpy(bucket->name, collective->bucket_name, sizeof bucket->name);
    bucket->version = collective->bucket.version;
    bucket->format = collective->bucket.format;
    bucket->count = collective->segments->count;
    bucket->chunk_count = plan->chunk_count;
    bucket->n_chunks = (bucket->count + plan->chunk_count - 1) / plan->chunk_count;
    bucket->n_shards = shards->n;
    bucket->places = calloc(bucket->n_chunks, sizeof *bucket->places);
    bucket->residuals = calloc(bucket->count, sizeof *bucket->residuals);
    if (bucket->places == NULL || bucket->residuals == NULL) {
        bucket_free(bucket);
        return NULL;
    }
    for (size_t i = 0; i < shards->n; i++) {
        bucket->shards[i].part.shard = &shards->list[i];
        snprintf(bucket->shards[i].part.name, PART_NAME_BYTES, "%s.%s.%" PRIu64 ".%zu",
                 shards->group->name, collective->bucket_name, step, i);
    }
    for (uint64_t index = 0; index < bucket->n_chunks; index++) {
        const uint64_t count = count_of_chunk(bucket, index);
        const size_t i = (size_t)(shards_least_loaded(shards, &loads) - shards->list);
        loads.bytes[i] += (double)count;
        bucket->places[index] =
            (struct chunk_place){(uint32_t)i, (uint32_t)bucket->shards[i].n_nodes++};
    }
    return bucket;
}

/* A final push that has failed shows in the next step, as a round that has not begun. */
static bool bucket_is_idle(struct bucket *bucket)
{
    bool is_idle = !bucket->is_in_step;
    for (size_t i = 0; i < bucket->n_shards; i++) {
        struct bucket_shard *shard = &bucket->shards[i];
        if (shard_request_has_ended(&shard->closing)) {
            shard_request_clear(&shard->closing);
            shard_request_release(&shard->closing);
        } else {
            is_idle = false;
        }
        if (shard->deletion != NULL && !gf_op_test(shard->deletion))
            is_idle = false;
    }
    return is_idle;
}

static void bucket_replace(struct buckets *buckets, struct bucket *bucket)
{
    list_remove(&bucket->entry);
    list_append(&buckets->replaced, &bucket->entry);
    bucket->last_step = buckets->steps;
}

static void replace_unused(struct buckets *buckets)
{
    uint64_t idle_steps = IDLE_STEPS;
    list_each (entry, &buckets->all)
        idle_steps += 4;
    list_each (entry, &buckets->all) {
        struct bucket *bucket = list_entry(entry, struct bucket, entry);
        if (bucket->last_step + idle_steps < buckets->steps)
            bucket_replace(buckets, bucket);
    }
}

static struct bucket *buckets_find(struct buckets *buckets, const char *name)
{
    list_each (entry, &buckets->all) {
        struct bucket *bucket = list_entry(entry, struct bucket, entry);
        if (strcmp(bucket->name, name) == 0)
            return bucket;
    }
    return NULL;
}

gf_code buckets_begin_step(struct buckets *buckets, const struct shards *shards,
                           const struct plan *plan, struct bucket **bucket, gf_error *error)
{
    const gf_collective *collective = plan->next.collective;
    struct bucket *old = buckets_find(buckets, collective->bucket_name), *next = old;
    *bucket = NULL;
    if (old != NULL && !bucket_is_idle(old))
        return GF_OK;
    buckets->steps++;
    const bool is_same = old != NULL && old->version == collective->bucket.version &&
                         old->format == collective->bucket.format &&
                         old->count == collective->segments->count &&
                         old->chunk_count == plan->chunk_count;
    if (!is_same || old->has_spike) {
        next = bucket_new(shards, plan, buckets->steps);
        if (next == NULL)
            return report(error, GF_CLIENT_NO_MEMORY, "no memory for the residuals of a bucket");
        next->usual = is_same ? old->usual : 0;
        if (old != NULL)
            bucket_replace(buckets, old);
        else
            replace_unused(buckets);
        list_append(&buckets->all, &next->entry);
    }
    next->last_step = buckets->steps;
    next->is_in_step = true;
    next->largest = 0;
    *bucket = next;
    return GF_OK;
}

/* Starts the request that creates the bucket's part on a shard. */
static gf_code bucket_create_part(const struct bucket *bucket, const struct shards *shards,
                                  size_t shard, struct shard_request *request, gf_push_args push,
                                  gf_error *error)
{
    gf_node *nodes = calloc(bucket->n_chunks + 1, sizeof *nodes);
    uint64_t *counts = calloc(bucket->n_chunks + 1, sizeof *counts);
    if (nodes == NULL || counts == NULL) {
        free(nodes);
        free(counts);
        return report(error, GF_CLIENT_NO_MEMORY, "no memory for a part");
    }
    gf_job_args spec = shard_part_spec(shards);
    spec.reduction = GF_MEAN;
    spec.error_feedback = true;
    spec.nodes = nodes;
    for (uint64_t index = 0; index < bucket->n_chunks; index++) {
        if (bucket->places[index].shard != shard)
            continue;
        counts[index] = count_of_chunk(bucket, index);
        nodes[spec.n_nodes++] = (gf_node){.dtype = bucket->format,
                                          .shape = &counts[index],
                                          .ndim = 1,
                                          .expected = shards->group->workers,
                                          .auxiliary = true};
    }
    nodes[spec.n_nodes++] = (gf_node){.dtype = GF_F32, .auxiliary = true};
    const gf_code code = shard_request_start(request, shards, &spec, push, 1, error);
    free(nodes);
    free(counts);
    return code;
}

void bucket_reserve(struct bucket *bucket, const struct shards *shards, const struct chunk *chunk,
                    struct shard_request *request)
{
    shard_request_reserve(request, shards, &bucket->shards[bucket->places[chunk->index].shard].part,
                          false, true);
}

gf_code bucket_send(const struct bucket *bucket, const struct shards *shards,
                    const struct chunk *chunk, const uint8_t *data, uint8_t *wire,
                    struct shard_request *request, gf_error *error)
{
    const struct chunk_place place = bucket->places[chunk->index];
    const uint64_t count = chunk->count;
    const size_t first = chunk->index * bucket->chunk_count;
    float *residuals = bucket->residuals + first;
    arithmetic_quantize(chunk->collective->dtype, bucket->format, data, chunk->count, residuals,
                        wire);
    const gf_push_args push = {.sequence = 1 + place.node,
                               .tensors = &(gf_tensor){place.node, bucket->format, &count, 1, wire},
                               .n_tensors = 1,
                               .weight = shards->group->local_size};
    request->gradients[0] = (gf_gradient){
        .node = place.node, .data = wire, .bytes = gf_dtype_bytes(bucket->format, count)};
    if (request->creates)
        return bucket_create_part(bucket, shards, place.shard, request, push, error);
    return shard_request_start(request, shards, NULL, push, 1, error);
}

/* All workers have pushed to the buckets' successor, so none uses the replaced parts. */
static gf_code delete_replaced(struct buckets *buckets, const struct shards *shards, uint64_t step,
                               gf_error *error)
{
    gf_code code = GF_OK;
    list_each (entry, &buckets->replaced) {
        struct bucket *bucket = list_entry(entry, struct bucket, entry);
        for (size_t i = 0; bucket->last_step == step && i < bucket->n_shards; i++) {
            const struct shard_part *part = &bucket->shards[i].part;
            if (code == GF_OK && part->creator != NULL)
                code = job_delete_start(part->shard->connections->client, shards->group->job,
                                        &(gf_part){part->name, part->shard->number}, GF_NO_TIMEOUT,
                                        &bucket->shards[i].deletion, error);
        }
        if (bucket->last_step == step)
            bucket->last_step = 0;
    }
    return code;
}

static gf_code bucket_end_step(struct buckets *buckets, struct bucket *bucket,
                               const struct shards *shards, gf_error *error)
{
    const double largest = bucket->largest, faded = FADING * bucket->usual;
    bucket->is_in_step = false;
    bucket->has_spike = bucket->usual > 0 && largest > SPIKE_FACTOR * bucket->usual;
    bucket->usual = bucket->has_spike ? 2 * bucket->usual : largest > faded ? largest : faded;
    gf_code code = delete_replaced(buckets, shards, bucket->last_step, error);
    for (size_t i = 0; i < bucket->n_shards && code == GF_OK; i++) {
        struct bucket_shard *shard = &bucket->shards[i];
        shard->closing.gradients[0] = (gf_gradient){
            .node = shard->n_nodes, .data = &shard->closing.ignored, .bytes = sizeof(float)};
        if (shard->n_nodes > 0) {
            shard_request_reserve(&shard->closing, shards, &shard->part, true, false);
            code = shard_request_start(&shard->closing, shards, NULL, (gf_push_args){0}, 1, error);
        }
    }
    return code;
}

float bucket_receive(const struct bucket *bucket, const struct chunk *chunk, const uint8_t *wire,
                     uint8_t *result)
{
    return arithmetic_dequantize(bucket->format, chunk->collective->dtype, wire, chunk->count,
                                 result);
}

gf_code bucket_retire(struct buckets *buckets, struct bucket *bucket, const struct shards *shards,
                      const struct chunk *chunk, float largest, gf_error *error)
{
    bucket->largest = largest > bucket->largest ? largest : bucket->largest;
    return chunk->is_last ? bucket_end_step(buckets, bucket, shards, error) : GF_OK;
}

void buckets_tidy(struct buckets *buckets)
{
    list_each (entry, &buckets->replaced) {
        struct bucket *bucket = list_entry(entry, struct bucket, entry);
        if (bucket->last_step == 0 && bucket_is_idle(bucket))
            bucket_free(bucket);
    }
}
