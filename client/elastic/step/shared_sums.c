#include "elastic/step/shared_sums.h"

#include <sys/param.h>

#include "lib/buffer.h"

enum {
    /* A block takes memory from its first use on, and has over twice the bytes of its gradients. So
     * large gradients get only two, and their worker asks for one assignment in each step. */
    SHARED_BLOCKS_MIN = 2,
    SPARE_BLOCKS_BYTES = 64 << 20,
    GRADIENT_BYTES_MIN = 64 << 10, /* a socket is as fast for smaller gradients */
    ASK_MS = 1000                  /* no health check runs during this wait */
};

/* For each chunk. */
static unsigned count_blocks(const struct local_sum *sum)
{
    uint64_t bytes = 0;
    if (sum->is_single)
        return 1;
    for (uint32_t chunk = 0; chunk < sum->layout->n_chunks; chunk++)
        bytes += sum->shared[chunk].block_bytes;
    return (unsigned)MIN(MAX(SPARE_BLOCKS_BYTES / bytes, SHARED_BLOCKS_MIN), SHARED_BLOCKS_MAX);
}

bool shared_sums_are_scarce(const struct shared_sums *shared, const struct local_sum *sum)
{
    return shared->n > 0 && count_blocks(sum) < SHARED_BLOCKS_MAX;
}

void shared_sums_end_loans(struct local_sum *sum)
{
    for (uint32_t chunk = 0; chunk < sum->layout->n_chunks; chunk++)
        sum->shared[chunk].lent = 0;
}

void shared_sums_drop(struct shared_sums *shared, struct local_sum *sum, struct uploads *uploads)
{
    if (shared->n == 0)
        return;
    uploads_recycle(uploads, sum);
    for (uint32_t chunk = 0; chunk < sum->layout->n_chunks; chunk++)
        local_sum_share(sum, chunk, NULL, 0);
    while (shared->n > 0)
        gf_buffer_free(shared->all[--shared->n].buffer);
}

/* A server forgets the buffers of a connection that ends. */
static bool has_forgotten_buffer(const struct shared_sums *shared)
{
    for (size_t i = 0; i < shared->n; i++)
        if (!buffer_is_readable(shared->all[i].buffer, shared->all[i].link))
            return true;
    return false;
}

void shared_sums_drop_forgotten(struct shared_sums *shared, struct local_sum *sum,
                                struct uploads *uploads)
{
    if (!uploads_are_running(uploads) && has_forgotten_buffer(shared))
        shared_sums_drop(shared, sum, uploads);
}

static bool is_sent_on(const struct loop_job *job, const struct layout *layout, uint32_t chunk,
                       const struct link *link)
{
    return placement_of_chunk(job, layout, chunk).link == link;
}

static void share_chunks_of_link(struct loop_job *job, struct shared_sums *shared,
                                 struct local_sum *sum, struct link *link)
{
    const struct layout *layout = sum->layout;
    const unsigned n_blocks = count_blocks(sum);
    uint64_t bytes = 0;
    for (uint32_t chunk = 0; chunk < layout->n_chunks; chunk++)
        if (is_sent_on(job, layout, chunk, link))
            bytes += n_blocks * sum->shared[chunk].block_bytes;
    gf_buffer *buffer = buffer_new_shared(job->client, link, bytes, ASK_MS);
    if (buffer == NULL)
        return;
    shared->all[shared->n++] = (struct shared_buffer){link, buffer};
    uint8_t *next = gf_buffer_data(buffer);
    for (uint32_t chunk = 0; chunk < layout->n_chunks; chunk++) {
        if (!is_sent_on(job, layout, chunk, link))
            continue;
        local_sum_share(sum, chunk, next, n_blocks);
        next += n_blocks * sum->shared[chunk].block_bytes;
    }
}

void shared_sums_prepare(struct loop_job *job, struct shared_sums *shared, struct local_sum *sum,
                         struct uploads *uploads)
{
    const struct layout *layout = sum->layout;
    if (layout_gradient_bytes(layout) < GRADIENT_BYTES_MIN)
        return;
    shared_sums_drop_forgotten(shared, sum, uploads);
    for (uint32_t chunk = 0; chunk < layout->n_chunks; chunk++) {
        struct link *link = placement_of_chunk(job, layout, chunk).link;
        if (sum->shared[chunk].data == NULL && buffer_may_ask(job->client, link))
            share_chunks_of_link(job, shared, sum, link);
    }
}
