#include "collectives/collective.h"

#include <stdio.h>
#include <stdlib.h>
#include <string.h>

#define XXH_INLINE_ALL
#include <xxhash.h>

#include "lib/client.h"
#include "link/clock.h"
#include "link/report.h"

#define COUNT_MAX (UINT64_C(1) << 44) /* most elements in all segments of a collective together */

gf_collective *collective_new(size_t n_segments)
{
    if (n_segments > UINT32_MAX)
        return NULL;
    gf_collective *collective = calloc(1, sizeof *collective + n_segments * sizeof(gf_segment));
    if (collective == NULL)
        return NULL;
    collective->n_segments = n_segments;
    list_init(&collective->entry);
    pthread_mutex_init(&collective->lock, NULL);
    pthread_condattr_t monotonic;
    pthread_condattr_init(&monotonic);
    pthread_condattr_setclock(&monotonic, CLOCK_MONOTONIC);
    pthread_cond_init(&collective->completed, &monotonic);
    pthread_condattr_destroy(&monotonic);
    return collective;
}

size_t collective_element_bytes(const gf_collective *collective)
{
    return collective->dtype == 0 ? 1 : (size_t)gf_dtype_bytes(collective->dtype, 1);
}

/* Returns what is wrong with the kind of a collective, or NULL. */
static const char *kind_problem(const gf_collective *collective)
{
    const gf_dtype dtype = collective->dtype, format = collective->bucket.format;
    const bool is_float = dtype == GF_F32 || dtype == GF_F64 || dtype == GF_F16 || dtype == GF_BF16;
    const bool is_integer = dtype == GF_I32 || dtype == GF_I64;
    if (format != 0 && format != GF_BF16 && format != GF_I8_BLOCK && format != GF_I4_BLOCK)
        return "the format of a bucket must be bf16, i8_block or i4_block";
    if ((dtype == 0 && collective->reduction == 0) ||
        (collective->reduction == GF_SUM && (is_float || is_integer)) ||
        (collective->reduction == GF_MEAN && is_float))
        return NULL;
    return "a sum needs floats or integers, and a mean needs floats";
}

static const char *segments_problem(const gf_collective *collective, const struct comm_group *group)
{
    uint64_t total = 0;
    for (size_t i = 0; i < collective->n_segments; i++) {
        const gf_segment *segment = &collective->segments[i];
        if (collective->dtype != 0 ? segment->source != GF_ALL_RANKS
                                   : segment->source >= group->size)
            return "a reduction needs all ranks as its source, and a copy needs one rank of the "
                   "group";
        if (segment->target != GF_ALL_RANKS && segment->target >= group->size)
            return "the target is not a rank of the group";
        if (segment->count > COUNT_MAX || (total += segment->count) > COUNT_MAX)
            return "it is too large";
        if (segment->count > 0 && segment_has_source(segment, group->rank) && !segment->send)
            return "the data to send is NULL";
    }
    return NULL;
}

static int64_t hash_of_call(const gf_collective *collective, const char *description)
{
    const uint64_t kind[] = {collective->dtype, collective->reduction, collective->bucket.format,
                             collective->bucket.version};
    uint64_t hash = XXH3_64bits(kind, sizeof kind);
    hash = XXH3_64bits_withSeed(description, strlen(description), hash);
    hash = XXH3_64bits_withSeed(collective->bucket_name, strlen(collective->bucket_name), hash);
    for (size_t i = 0; i < collective->n_segments; i++) {
        const gf_segment *segment = &collective->segments[i];
        const uint64_t shape[] = {segment->source, segment->target, segment->count};
        hash = XXH3_64bits_withSeed(shape, sizeof shape, hash);
    }
    return (int64_t)(hash >> 24);
}

gf_code collective_prepare(gf_collective *collective, const struct comm_group *group,
                           const gf_call *call, gf_error *error)
{
    struct signature *signature = &collective->signature;
    gf_call known = {0};
    gf_code code = call != NULL ? args_read(&known, sizeof known, call, "gf_call", error) : GF_OK;
    if (code != GF_OK)
        return code;
    if (known.description != NULL)
        snprintf(signature->description, DESCRIPTION_BYTES, "%s", known.description);
    const char *problem = kind_problem(collective);
    if (problem == NULL)
        problem = segments_problem(collective, group);
    if (problem != NULL)
        return report(error, GF_INVALID_ARGUMENT, "cannot start %s: %s", signature->description,
                      problem);
    collective->timeout_ms = known.timeout_ms;
    signature->hash = hash_of_call(collective, known.description != NULL ? known.description
                                                                         : signature->description);
    if (known.shape != NULL) {
        const size_t length = strlen(signature->description);
        snprintf(signature->description + length, DESCRIPTION_BYTES - length, " with the shape %s",
                 known.shape);
        signature->shape = (int64_t)(XXH3_64bits(known.shape, strlen(known.shape)) >> 39) + 1;
    }
    return GF_OK;
}

void collective_complete(gf_collective *collective, const gf_error *outcome)
{
    pthread_mutex_lock(&collective->lock);
    collective->outcome = *outcome;
    collective->is_complete = true;
    pthread_cond_broadcast(&collective->completed);
    pthread_mutex_unlock(&collective->lock);
}

gf_code gf_collective_wait(gf_collective *collective, uint32_t wait_ms, gf_error *error)
{
    const uint64_t until_ms = clock_after(clock_now_ms(), wait_ms);
    const struct timespec until = {.tv_sec = (time_t)(until_ms / 1000),
                                   .tv_nsec = (long)(until_ms % 1000) * 1000000};
    pthread_mutex_lock(&collective->lock);
    while (!collective->is_complete && clock_now_ms() < until_ms) {
        if (until_ms == NEVER)
            pthread_cond_wait(&collective->completed, &collective->lock);
        else
            pthread_cond_timedwait(&collective->completed, &collective->lock, &until);
    }
    const bool is_complete = collective->is_complete;
    pthread_mutex_unlock(&collective->lock);
    return is_complete ? report_copy(error, &collective->outcome)
                       : report(error, GF_CLIENT_PENDING, "the collective is not complete yet");
}

void gf_collective_free(gf_collective *collective)
{
    if (collective == NULL)
        return;
    gf_collective_wait(collective, GF_NO_TIMEOUT, NULL);
    pthread_cond_destroy(&collective->completed);
    pthread_mutex_destroy(&collective->lock);
    free(collective);
}
