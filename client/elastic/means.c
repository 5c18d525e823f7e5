#include "elastic/means.h"

#include <stdlib.h>
#include <sys/param.h>

#include "link/clock.h"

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

bool means_wait(struct loop_job *job, struct means *means)
{
    const uint64_t since_ms = clock_now_ms();
    uint64_t waited_ms[SERVERS_MAX] = {0};
    job->servers->awaits_pulls = true;
    for (uint32_t i = 0; i < means->layout->n_chunks; i++) {
        const size_t shard = shard_of_chunk(job->placement->n_shards, means->layout, i);
        gf_error error;
        if (loop_wait(job, GF_OK, means->pulls[i], &error) != GF_OK) {
            job->servers->awaits_pulls = false;
            return placement_fail(job, shard, &error);
        }
        waited_ms[shard] = MAX(means->pulls[i]->ended_ms, since_ms) - since_ms;
    }
    job->servers->awaits_pulls = false;
    placement_note_times(job, TRANSFER_PULL, waited_ms);
    means_cancel(means);
    return true;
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
