#include "elastic/means.h"

#include <stdlib.h>

bool means_init(struct means *means, const struct layout *layout)
{
    *means = (struct means){.layout = layout,
                            .data = calloc(1, layout->offsets[layout->n_arrays]),
                            .slices = calloc(layout->n_slices, sizeof *means->slices),
                            .pulls = calloc(layout->n_chunks, sizeof *means->pulls)};
    if (means->data == NULL || means->slices == NULL || means->pulls == NULL)
        return false;
    for (size_t i = 0; i < layout->n_slices; i++) {
        const struct slice *slice = &layout->slices[i];
        means->slices[i] =
            (gf_gradient){.data = means->data + layout->offsets[slice->array] + slice->offset,
                          .bytes = slice->bytes};
    }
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
    free(means->data);
    free(means->slices);
    free(means->pulls);
}

bool means_pull(struct loop_job *job, struct means *means, uint64_t step)
{
    const uint32_t *begins = means->layout->chunk_begins;
    gf_error error;
    means_cancel(means);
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
        if (call_pull(job->client, &pull, (struct pull_options){.link = place.link},
                      &means->pulls[i], &error) != GF_OK)
            return loop_fail_with(job, &error);
    }
    return true;
}

bool means_arrive_by(struct loop_job *job, struct means *means, uint64_t until_ms)
{
    for (uint32_t i = 0; i < means->layout->n_chunks; i++) {
        if (!gf_op_test(means->pulls[i]) &&
            !(loop_wait_any(job, &means->pulls[i], 1, until_ms) && gf_op_test(means->pulls[i])))
            return false;
    }
    return true;
}

bool means_wait(struct loop_job *job, struct means *means, bool *are_gone)
{
    const struct layout *layout = means->layout;
    gf_error error = {.code = GF_OK};
    for (uint32_t i = 0; i < layout->n_chunks && error.code == GF_OK; i++) {
        loop_wait(job, GF_OK, means->pulls[i], &error);
        means->gone_from = shard_of_chunk(job->placement->n_shards, layout, i);
    }
    means_cancel(means);
    *are_gone = error.code == GF_NOT_FOUND;
    return error.code == GF_OK || *are_gone || placement_fail(job, means->gone_from, &error);
}

uint32_t means_weight(const struct means *means, size_t array)
{
    const struct layout *layout = means->layout;
    size_t low = 0, high = layout->n_slices;
    while (low < high) {
        const size_t middle = low + (high - low) / 2;
        if (layout->slices[middle].array < array)
            low = middle + 1;
        else
            high = middle;
    }
    const bool has_array = low < layout->n_slices && layout->slices[low].array == array &&
                           means->slices[low].contributions > 0;
    return has_array ? means->slices[low].weight : 0;
}
