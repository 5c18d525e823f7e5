#include "lib/spread_pull.h"

#include <inttypes.h>
#include <stdlib.h>
#include <string.h>

#include "lib/pull.h"
#include "lib/spread_push.h"
#include "lib/view.h"
#include "link/report.h"

static gf_code refuse_for_memory(gf_error *error)
{
    return report(error, GF_CLIENT_NO_MEMORY, "no memory for a pull");
}

/* wanted: for each node, gets 1 + the index of its gradient. */
static gf_code find_nodes(const struct spread_pull *pull, const struct tape *model,
                          uint32_t *wanted, gf_error *error)
{
    for (size_t i = 0; i < pull->n_gradients; i++) {
        const gf_gradient *memory = &pull->gradients[i];
        if (memory->node >= model->size)
            return report(error, GF_UNKNOWN_NODE,
                          "cannot pull node %" PRIu64 ": the job has %zu nodes", memory->node,
                          model->size);
        const struct node *node = &model->nodes[memory->node];
        const gf_code code =
            pull_check_memory(memory, node->dtype, node->shape, node->ndim, node->bytes, error);
        if (code != GF_OK)
            return code;
        wanted[memory->node] = (uint32_t)i + 1;
    }
    return GF_OK;
}

static gf_gradient slice_of(const gf_gradient *whole, const struct spread_slice *slice,
                            enum dtype dtype)
{
    const uint64_t bytes = dtype_array_bytes(dtype, slice->cut.elements);
    uint8_t *data = whole->data;
    return (gf_gradient){.node = slice->node,
                         .data = bytes > 0 ? data + dtype_elements_bytes(dtype, slice->cut.first)
                                           : NULL,
                         .bytes = bytes};
}

static void list_slices(struct spread_pull *pull, const struct spread_layout *layout,
                        const uint32_t *wanted)
{
    uint32_t n = 0;
    for (uint32_t i = 0; i < layout->n_pieces; i++) {
        const uint32_t share = i / layout->n_waves, wave = i % layout->n_waves;
        spread_slice_each (slice, layout, spread_piece(layout, share, wave)) {
            if (wanted[slice->cut.array] == 0)
                continue;
            pull->wholes[n] = wanted[slice->cut.array] - 1;
            pull->slices[n] = slice_of(&pull->gradients[pull->wholes[n]], slice,
                                       layout->model.nodes[slice->cut.array].dtype);
            n++;
        }
        pull->wave_begins[i + 1] = n;
        pull->stamps[i] = (gf_gradient){.node = spread_stamp_node(layout, wave),
                                        .data = pull->stamp_sums[i],
                                        .bytes = sizeof pull->stamp_sums[i]};
    }
}

static bool allocate_lists(struct spread_pull *pull, const struct spread_layout *layout)
{
    const size_t n_slices = layout->piece_begins[layout->n_pieces] + 1;
    pull->slices = malloc(n_slices * sizeof *pull->slices);
    pull->wholes = malloc(n_slices * sizeof *pull->wholes);
    pull->wave_begins = calloc(layout->n_pieces + 1, sizeof *pull->wave_begins);
    pull->stamps = malloc(layout->n_pieces * sizeof *pull->stamps);
    pull->stamp_sums = malloc(layout->n_pieces * sizeof *pull->stamp_sums);
    return pull->slices != NULL && pull->wholes != NULL && pull->wave_begins != NULL &&
           pull->stamps != NULL && pull->stamp_sums != NULL;
}

gf_code spread_pull_init(struct spread_pull *pull, const struct spread_job *job,
                         const gf_pull_args *args, gf_error *error)
{
    const struct spread_layout *layout = &job->layout;
    *pull = (struct spread_pull){.round = args->round,
                                 .no_wait = args->no_wait,
                                 .gradients = args->gradients,
                                 .n_gradients = args->n_gradients};
    gf_code code = pull_check(args, error);
    if (code != GF_OK)
        return code;
    if (args->n_rows > 0)
        return report(error, GF_INVALID_ARGUMENT, "cannot pull rows: a spread job has no tables");
    uint32_t *wanted = calloc(layout->model.size + 1, sizeof *wanted);
    if (wanted == NULL || !allocate_lists(pull, layout)) {
        free(wanted);
        return refuse_for_memory(error);
    }
    code = find_nodes(pull, &layout->model, wanted, error);
    if (code == GF_OK && args->view) {
        pull->view = view_new();
        code = pull->view == NULL
                   ? refuse_for_memory(error)
                   : view_place(pull->view, pull->gradients, pull->n_gradients, error);
    }
    if (code == GF_OK)
        list_slices(pull, layout, wanted);
    free(wanted);
    return code;
}

void spread_pull_free(struct spread_pull *pull)
{
    gf_view_free(pull->view);
    free(pull->slices);
    free(pull->wholes);
    free(pull->wave_begins);
    free(pull->stamps);
    free(pull->stamp_sums);
}

gf_pull_args spread_pull_slices(const struct spread_pull *pull, const struct spread_job *job,
                                uint32_t share, uint32_t wave, uint32_t n_waves)
{
    const uint32_t *begins = &pull->wave_begins[share * job->layout.n_waves + wave];
    return (gf_pull_args){.round = pull->round,
                          .gradients = pull->slices + begins[0],
                          .n_gradients = begins[n_waves] - begins[0],
                          .no_wait = pull->no_wait};
}

gf_pull_args spread_pull_stamps(const struct spread_pull *pull, const struct spread_job *job,
                                uint32_t share)
{
    return (gf_pull_args){.round = pull->round,
                          .gradients = pull->stamps + (size_t)share * job->layout.n_waves,
                          .n_gradients = job->layout.n_waves,
                          .no_wait = pull->no_wait};
}

static bool stamps_are_equal(const struct spread_pull *pull, uint32_t i)
{
    for (int k = 0; k < STAMP_NUMBERS; k++)
        if (pull->stamp_sums[i][k] != pull->stamp_sums[0][k])
            return false;
    return pull->stamps[i].contributions == pull->stamps[0].contributions &&
           pull->stamps[i].weight == pull->stamps[0].weight;
}

gf_code spread_pull_judge(const struct spread_pull *pull, const struct spread_job *job,
                          gf_error *error)
{
    const struct spread_layout *layout = &job->layout;
    for (uint32_t i = 1; i < layout->n_pieces; i++)
        if (!stamps_are_equal(pull, i))
            return report(
                error, GF_ROUND_LOST,
                "cannot pull round %" PRIu64 " of job '%.200s': it has only a part of "
                "some worker's push, so nobody gets its sums. Push again in round %" PRIu64,
                pull->round, job->name, pull->round + 1);
    const bool has_sums = layout->piece_begins[layout->n_pieces] > 0;
    if (job->is_mean && has_sums && pull->stamp_sums[0][STAMP_HAS_TENSORS] == 0)
        return report(
            error, GF_OUT_OF_RANGE,
            "cannot pull round %" PRIu64 ": it has no mean, because no worker has pushed "
            "a tensor to it. Keep the values that you have, and go on with the next round",
            pull->round);
    return report_ok(error);
}

void spread_pull_finish(const struct spread_pull *pull, const struct spread_job *job)
{
    for (size_t i = 0; i < pull->n_gradients; i++) {
        gf_gradient *whole = &pull->gradients[i];
        whole->contributions = whole->weight = 0;
        if (!job->layout.model.nodes[whole->node].requires_grad && whole->bytes > 0)
            memset(whole->data, 0, whole->bytes);
    }
    for (uint32_t i = 0; i < pull->wave_begins[job->layout.n_pieces]; i++) {
        pull->gradients[pull->wholes[i]].contributions = pull->slices[i].contributions;
        pull->gradients[pull->wholes[i]].weight = pull->slices[i].weight;
    }
}
