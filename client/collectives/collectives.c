/* Submits collectives, which are lists of segments. */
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
    gf_collective *made = collective_new(1);
    if (made != NULL) {
        made->dtype = dtype;
        made->reduction = GF_MEAN;
        snprintf(made->signature.description, DESCRIPTION_BYTES,
                 "all_reduce_quantized(%s[%" PRIu64 "], mean)", gf_dtype_name(dtype), count);
        made->segments[0] = (gf_segment){GF_ALL_RANKS, GF_ALL_RANKS, count, buffer, buffer};
        snprintf(made->bucket_name, sizeof made->bucket_name, "%s", bucket->name);
        made->bucket = (gf_bucket){made->bucket_name, bucket->version, bucket->format};
    }
    return submit_collective(comm, made, call, collective, error);
}
