#include "elastic/step/means.h"

#include <stdlib.h>
#include <string.h>
#include <sys/param.h>

#include "link/clock.h"

bool means_init(struct means *means, const struct layout *layout)
{
    const uint64_t *offsets = layout->offsets;
    const uint64_t gradients_bytes = offsets[layout->n_gradients];
    *means = (struct means){.layout = layout,
                            .arrays = calloc(layout->n_arrays, sizeof *means->arrays),
                            .offered = calloc(layout->n_gradients, sizeof *means->offered),
                            .auxiliary = calloc(1, offsets[layout->n_arrays] - gradients_bytes),
                            .slices = calloc(layout->n_slices, sizeof *means->slices),
                            .pulls = calloc(layout->n_chunks, sizeof *means->pulls)};
    if (means->arrays == NULL || means->offered == NULL || means->auxiliary == NULL ||
        means->slices == NULL || means->pulls == NULL)
        return false;
    for (size_t i = layout->n_gradients; i < layout->n_arrays; i++)
        means->arrays[i] = means->auxiliary + (offsets[i] - gradients_bytes);
    return true;
}

void means_offer_memory(struct means *means, void *const *gradients)
{
    means->has_offer = gradients != NULL;
    if (gradients != NULL)
        memcpy(means->offered, gradients, means->layout->n_gradients * sizeof *gradients);
}

static void aim_slices(struct means *means)
{
    const struct layout *layout = means->layout;
    for (size_t i = 0; i < layout->n_slices; i++) {
        const struct slice *slice = &layout->slices[i];
        means->slices[i].data = means->arrays[slice->array] + slice->offset;
        means->slices[i].bytes = slice->bytes;
    }
}

static bool allocate_own_memory(struct loop_job *job, struct means *means)
{
    if (means->own == NULL)
        means->own = calloc(1, layout_gradient_bytes(means->layout) + 1);
    if (means->own == NULL)
        return loop_fail_for_memory(job);
    return true;
}

bool means_begin_step(struct loop_job *job, struct means *means)
{
    const struct layout *layout = means->layout;
    means_cancel(means);
    means->is_pulled = false;
    if (means->has_offer) {
        free(means->own);
        means->own = NULL;
    } else if (!allocate_own_memory(job, means)) {
        return false;
    }
    for (size_t i = 0; i < layout->n_gradients; i++)
        means->arrays[i] = means->has_offer ? means->offered[i] : means->own + layout->offsets[i];
    aim_slices(means);
    return true;
}

bool means_keep_copy(struct loop_job *job, struct means *means)
{
    const struct layout *layout = means->layout;
    if (means->own != NULL)
        return true;
    if (!allocate_own_memory(job, means))
        return false;
    for (size_t i = 0; i < layout->n_gradients; i++)
        means->arrays[i] = means->own + layout->offsets[i];
    for (size_t i = 0; layout->slices[i].array < layout->n_gradients; i++) {
        const struct slice *slice = &layout->slices[i];
        memcpy(means->arrays[slice->array] + slice->offset, means->slices[i].data, slice->bytes);
    }
    aim_slices(means);
    return true;
}

void means_cancel(struct means *means)
{
    for (uint32_t i = 0; means->pulls != NULL && i < means->layout->n_chunks; i++) {
        gf_op_free(means->pulls[i]);
        means->pulls[i] = NULL;
    }
}

void means_free(struct means *means)
{
    means_cancel(means);
    free(means->arrays);
    free(means->offered);
    free(means->own);
    free(means->auxiliary);
    free(means->slices);
    free(means->pulls);
}

bool means_pull(struct loop_job *job, struct means *means, uint64_t step)
{
    const uint32_t *begins = means->layout->chunk_begins;
    gf_error error;
    if (means->is_pulled)
        return true;
    means->is_pulled = true;
    for (uint32_t i = 0; i < means->layout->n_chunks; i++) {
        const struct chunk_place place = placement_of_chunk(job, means->layout, i);
        for (uint32_t slice = begins[i]; slice < begins[i + 1]; slice++)
            means->slices[slice].node = slice - begins[i] + place.first_node;
        const gf_pull_args pull = {.job = job->name,
                                   .part = &place.part,
                                   .job_id = place.part_id,
                                   .round = step,
                                   .gradients = means->slices + begins[i],
                                   .n_gradients = begins[i + 1] - begins[i],
                                   .timeout_ms = GF_NO_TIMEOUT};
        /* With a server on this machine, the chunk is copied from its memory. */
        const struct pull_options options = {
            .link = place.link, .is_paired = true, .is_chunk = true};
        if (call_pull(job->client, &pull, options, &means->pulls[i], &error) != GF_OK)
            return loop_fail_with(job, &error);
    }
    return true;
}

bool means_wait(struct loop_job *job, struct means *means, uint64_t waited_ms[static SERVERS_MAX])
{
    const uint64_t since_ms = clock_now_ms();
    job->servers->awaits_pulls = true;
    for (uint32_t i = 0; i < means->layout->n_chunks; i++) {
        const size_t shard = shard_of_chunk(job->placement->n_shards, means->layout, i);
        gf_error error;
        if (loop_wait(job, GF_OK, means->pulls[i], &error) != GF_OK) {
            job->servers->awaits_pulls = false;
            return placement_fail(job, shard, &error);
        }
        const uint64_t ms = MAX(means->pulls[i]->ended_ms, since_ms) - since_ms;
        waited_ms[shard] = MAX(waited_ms[shard], ms);
    }
    job->servers->awaits_pulls = false;
    means_cancel(means);
    return true;
}

uint32_t means_weight(const struct means *means, size_t array)
{
    const struct layout *layout = means->layout;
    const size_t first = layout_first_slice(layout, array);
    const bool has_array = first < layout->n_slices && layout->slices[first].array == array &&
                           means->slices[first].contributions > 0;
    return has_array ? means->slices[first].weight : 0;
}
