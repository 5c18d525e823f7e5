/* The named collectives, as lists of segments. */
#include <stdio.h>

#include "collectives/engine.h"
#include "link/report.h"

/* Owns the collective, which is NULL if there was no memory. */
static gf_code submit_collective(gf_comm *comm, gf_collective *made, const gf_call *call,
                                 gf_collective **collective, gf_error *error)
{
    gf_error refusal;
    if (made == NULL)
        return report(error, GF_CLIENT_NO_MEMORY, "no memory for a collective");
    if (collective_prepare(made, &comm->group, call, &refusal) != GF_OK) {
        collective_complete(made, &refusal);
        gf_collective_free(made);
        return report_copy(error, &refusal);
    }
    *collective = made;
    engine_submit(comm, made);
    return report_ok(error);
}

static gf_collective *new_reduction(const char *name, size_t n_segments, uint64_t count,
                                    gf_dtype dtype, gf_reduction reduction)
{
    gf_collective *made = collective_new(n_segments);
    if (made == NULL)
        return NULL;
    made->dtype = dtype;
    made->reduction = reduction != 0 ? reduction : GF_SUM;
    snprintf(made->signature.description, DESCRIPTION_BYTES, "%s(%s[%" PRIu64 "], %s)", name,
             gf_dtype_name(dtype), count, reduction == GF_MEAN ? "mean" : "sum");
    return made;
}

static gf_collective *new_move(const char *name, size_t n_segments, uint64_t bytes)
{
    gf_collective *made = collective_new(n_segments);
    if (made != NULL)
        snprintf(made->signature.description, DESCRIPTION_BYTES, "%s(%" PRIu64 " bytes)", name,
                 bytes);
    return made;
}

/* NULL stays NULL, so that collective_prepare() can refuse it. */
static void *segment_part(const void *memory, uint32_t index, uint64_t bytes)
{
    return memory != NULL ? (void *)((uintptr_t)memory + index * bytes) : NULL;
}

/* Does a part overlap the parts of all ranks in `whole`, without being the rank's own one? */
static bool overlaps_others(const gf_comm *comm, const void *part, const void *whole,
                            uint64_t bytes)
{
    const uintptr_t at = (uintptr_t)part, start = (uintptr_t)whole;
    return at != start + comm->group.rank * bytes && at + bytes > start &&
           at < start + comm->group.size * bytes;
}

static gf_code refuse_overlap(const char *name, gf_error *error)
{
    return report(error, GF_INVALID_ARGUMENT,
                  "cannot start %s: input and output overlap. One may only be the rank's own part "
                  "of the other",
                  name);
}

gf_code gf_exchange(gf_comm *comm, const gf_segment *segments, size_t n, gf_dtype dtype,
                    gf_reduction reduction, const gf_call *call, gf_collective **collective,
                    gf_error *error)
{
    if (n > 0 && segments == NULL)
        return report(error, GF_INVALID_ARGUMENT, "cannot start an exchange: segments is NULL");
    gf_collective *made = collective_new(n);
    if (made != NULL) {
        made->dtype = dtype;
        made->reduction = reduction;
        snprintf(made->signature.description, DESCRIPTION_BYTES, "exchange(%zu segments)", n);
        for (size_t i = 0; i < n; i++)
            made->segments[i] = segments[i];
    }
    return submit_collective(comm, made, call, collective, error);
}

gf_code gf_all_reduce(gf_comm *comm, const void *send, void *recv, uint64_t count, gf_dtype dtype,
                      gf_reduction reduction, const gf_call *call, gf_collective **collective,
                      gf_error *error)
{
    gf_collective *made = new_reduction("all_reduce", 1, count, dtype, reduction);
    if (made != NULL)
        made->segments[0] = (gf_segment){GF_ALL_RANKS, GF_ALL_RANKS, count, send, recv};
    return submit_collective(comm, made, call, collective, error);
}

static gf_code check_bucket(const gf_bucket *bucket, gf_error *error)
{
    if (bucket != NULL && bucket->format != 0 && group_is_name(bucket->name, BUCKET_NAME_MAX))
        return GF_OK;
    return report(error, GF_INVALID_ARGUMENT,
                  "cannot use the bucket: it needs a format, and a name of 1 to %d of the "
                  "characters A-Z a-z 0-9 . _ -",
                  BUCKET_NAME_MAX);
}

gf_code gf_all_reduce_quantized(gf_comm *comm, void *buffer, uint64_t count, gf_dtype dtype,
                                const gf_bucket *bucket, const gf_call *call,
                                gf_collective **collective, gf_error *error)
{
    const gf_code code = check_bucket(bucket, error);
    if (code != GF_OK)
        return code;
    gf_collective *made = new_reduction("all_reduce_quantized", 1, count, dtype, GF_MEAN);
    if (made != NULL) {
        made->segments[0] = (gf_segment){GF_ALL_RANKS, GF_ALL_RANKS, count, buffer, buffer};
        snprintf(made->bucket_name, sizeof made->bucket_name, "%s", bucket->name);
        made->bucket = (gf_bucket){made->bucket_name, bucket->version, bucket->format};
    }
    return submit_collective(comm, made, call, collective, error);
}

gf_code gf_reduce_scatter(gf_comm *comm, const void *send, void *recv, uint64_t count,
                          gf_dtype dtype, gf_reduction reduction, const gf_call *call,
                          gf_collective **collective, gf_error *error)
{
    const uint32_t size = comm->group.size;
    const uint64_t bytes = gf_dtype_bytes(dtype, count);
    if (overlaps_others(comm, recv, send, bytes))
        return refuse_overlap("reduce_scatter", error);
    gf_collective *made = new_reduction("reduce_scatter", size, count, dtype, reduction);
    for (uint32_t rank = 0; made != NULL && rank < size; rank++)
        made->segments[rank] =
            (gf_segment){GF_ALL_RANKS, rank, count, segment_part(send, rank, bytes), recv};
    return submit_collective(comm, made, call, collective, error);
}

gf_code gf_all_gather(gf_comm *comm, const void *send, void *recv, uint64_t bytes,
                      const gf_call *call, gf_collective **collective, gf_error *error)
{
    const uint32_t size = comm->group.size;
    if (overlaps_others(comm, send, recv, bytes))
        return refuse_overlap("all_gather", error);
    gf_collective *made = new_move("all_gather", size, bytes);
    for (uint32_t rank = 0; made != NULL && rank < size; rank++)
        made->segments[rank] =
            (gf_segment){rank, GF_ALL_RANKS, bytes, send, segment_part(recv, rank, bytes)};
    return submit_collective(comm, made, call, collective, error);
}

gf_code gf_broadcast(gf_comm *comm, void *buffer, uint64_t bytes, uint32_t root,
                     const gf_call *call, gf_collective **collective, gf_error *error)
{
    gf_collective *made = collective_new(1);
    if (made != NULL) {
        snprintf(made->signature.description, DESCRIPTION_BYTES,
                 "broadcast(%" PRIu64 " bytes, root %" PRIu32 ")", bytes, root);
        made->segments[0] = (gf_segment){root, GF_ALL_RANKS, bytes, buffer, buffer};
    }
    return submit_collective(comm, made, call, collective, error);
}

gf_code gf_all_to_all(gf_comm *comm, const void *send, void *recv, uint64_t bytes,
                      const gf_call *call, gf_collective **collective, gf_error *error)
{
    const uint32_t size = comm->group.size;
    const uintptr_t from = (uintptr_t)send, to = (uintptr_t)recv;
    if (from < to + size * bytes && to < from + size * bytes)
        return report(error, GF_INVALID_ARGUMENT,
                      "cannot start all_to_all: input and output overlap");
    gf_collective *made = new_move("all_to_all", (size_t)size * size, bytes);
    for (uint32_t i = 0; made != NULL && i < size * size; i++) {
        const uint32_t source = i % size,
                       target = (source + i / size) % size; /* all links at once */
        made->segments[i] = (gf_segment){source, target, bytes, segment_part(send, target, bytes),
                                         segment_part(recv, source, bytes)};
    }
    return submit_collective(comm, made, call, collective, error);
}

gf_code gf_barrier(gf_comm *comm, const gf_call *call, gf_collective **collective, gf_error *error)
{
    gf_collective *made = collective_new(0);
    if (made != NULL)
        snprintf(made->signature.description, DESCRIPTION_BYTES, "barrier()");
    return submit_collective(comm, made, call, collective, error);
}
