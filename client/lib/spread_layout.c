#include "lib/spread_layout.h"

#include <inttypes.h>
#include <stdio.h>
#include <stdlib.h>
#include <string.h>
#include <sys/param.h>

#include "base/checked.h"
#include "base/servers.h"
#include "link/report.h"

enum {
    /* With so many waves, the last sums come down soon after the last piece has gone up. */
    USUAL_WAVES = 32,
    WAVES_MAX = 1024,
    PIECE_BYTES_MIN = 16 << 10, /* smaller pushes cost more than their overlap saves */
    PIECE_BYTES_MAX = 1 << 20,
    CUT_ELEMENTS = SCALE_ELEMENTS_MAX, /* a quantized push has a scale for so many */
    SLICE_NAME_BYTES = 128
};

#define MODEL_BYTES_MAX (UINT64_C(1) << 50)

static gf_code refuse_for_memory(gf_error *error)
{
    return report(error, GF_CLIENT_NO_MEMORY, "no memory for a spread job");
}

static const char *name_of(const gf_node *node)
{
    return node->name != NULL ? node->name : "";
}

gf_code spread_layout_keep_model(struct spread_layout *layout, const gf_node *given, size_t n,
                                 uint32_t n_shares, uint64_t *total, gf_error *error)
{
    *layout = (struct spread_layout){.n_shares = n_shares};
    if (n > SPREAD_NODES_MAX)
        return report(error, GF_RESOURCE_EXHAUSTED, "%zu nodes; a spread job has at most %d", n,
                      SPREAD_NODES_MAX);
    size_t n_dimensions = 0, n_chars = 1;
    for (size_t i = 0; i < n; i++) {
        n_dimensions += given[i].ndim;
        n_chars += strlen(name_of(&given[i])) + 1;
    }
    struct node *nodes = malloc(n * sizeof *nodes + n_dimensions * sizeof(uint64_t) + n_chars);
    if (nodes == NULL)
        return refuse_for_memory(error);
    layout->model = (struct tape){nodes, n};
    uint64_t *shape = (void *)(nodes + n);
    char *name = (void *)(shape + n_dimensions);
    for (size_t i = 0; i < n; i++) {
        struct node *node = &nodes[i];
        *node = (struct node){.name = name,
                              .shape = shape,
                              .ndim = given[i].ndim,
                              .dtype = (enum dtype)given[i].dtype,
                              .requires_grad = !given[i].frozen,
                              .auxiliary = given[i].auxiliary};
        name = stpcpy(name, name_of(&given[i])) + 1;
        for (size_t d = 0; d < node->ndim; d++)
            *shape++ = given[i].shape[d];
        if (!dtype_valid((int)given[i].dtype))
            return report(error, GF_INVALID_ARGUMENT, "node %zu: dtype %d is unknown", i,
                          (int)given[i].dtype);
        if (!shape_size(node->dtype, node->shape, node->ndim, &node->elements, &node->bytes) ||
            !checked_add(*total, node->requires_grad ? node->bytes : 0, total) ||
            *total > MODEL_BYTES_MAX)
            return report(error, GF_INVALID_ARGUMENT, "node %zu: the shape is too large", i);
    }
    return GF_OK;
}

static uint32_t count_waves(uint64_t share_bytes)
{
    const uint64_t usual = MIN(MAX(share_bytes / PIECE_BYTES_MIN, 1), USUAL_WAVES);
    return (uint32_t)MIN(MAX(usual, howmany(share_bytes, PIECE_BYTES_MAX)), WAVES_MAX);
}

/* How many of the node's elements fill the room best. A sum with scales stays whole. */
static uint64_t elements_for(const struct node *node, uint64_t room)
{
    if (dtype_has_scales(node->dtype))
        return UINT64_MAX;
    return (room / dtype_size(node->dtype) + CUT_ELEMENTS / 2) / CUT_ELEMENTS * CUT_ELEMENTS;
}

/* After each wave, each share has about its part of the bytes so far. So roundings do not add up. */
static void cut_pieces(struct spread_layout *layout, uint64_t share_bytes)
{
    uint64_t bytes[SERVERS_MAX] = {0};
    uint32_t n_slices[SERVERS_MAX] = {0}, n = 0;
    struct cut rest = {0};
    for (uint32_t piece = 0; piece < layout->n_pieces; piece++) {
        const uint32_t share = piece % layout->n_shares, wave = piece / layout->n_shares;
        const uint64_t full = piece + 1 < layout->n_pieces
                                  ? share_bytes * (wave + 1) / layout->n_waves
                                  : 2 * MODEL_BYTES_MAX;
        while (rest.array < layout->model.size && bytes[share] < full) {
            const struct node *node = &layout->model.nodes[rest.array];
            const uint64_t most = elements_for(node, full - bytes[share]);
            if (!node->requires_grad) {
                rest.array++;
                continue;
            }
            if (most == 0)
                break;
            const struct cut cut = cut_next(&rest, node->elements, most);
            bytes[share] += dtype_array_bytes(node->dtype, cut.elements);
            layout->slices[n++] = (struct spread_slice){
                cut, spread_stamp_node(layout, layout->n_waves) + n_slices[share]++};
        }
        layout->piece_begins[piece + 1] = n;
    }
}

gf_code spread_layout_init(struct spread_layout *layout, const gf_node *nodes, size_t n,
                           uint32_t n_shares, gf_error *error)
{
    uint64_t total = 0;
    const gf_code code = spread_layout_keep_model(layout, nodes, n, n_shares, &total, error);
    if (code != GF_OK)
        return code;
    const uint64_t share_bytes = howmany(total, n_shares);
    layout->n_waves = count_waves(share_bytes);
    layout->n_pieces = layout->n_waves * n_shares;
    layout->piece_begins = calloc(layout->n_pieces + 1, sizeof *layout->piece_begins);
    layout->slices = calloc(n + 2 * (size_t)layout->n_pieces, sizeof *layout->slices);
    if (layout->piece_begins == NULL || layout->slices == NULL)
        return refuse_for_memory(error);
    cut_pieces(layout, share_bytes);
    return GF_OK;
}

void spread_layout_free(struct spread_layout *layout)
{
    free((void *)(uintptr_t)layout->model.nodes);
    free(layout->piece_begins);
    free(layout->slices);
    free(layout->held);
}

/* The id makes the name unique, unless the model itself has such names. */
static gf_node node_of_slice(const struct spread_layout *layout, const struct spread_slice *slice,
                             uint32_t world_size, char name[static SLICE_NAME_BYTES])
{
    const struct node *whole = &layout->model.nodes[slice->cut.array];
    snprintf(name, SLICE_NAME_BYTES, "%.100s..slice-%" PRIu32, whole->name, slice->node);
    return (gf_node){.name = name,
                     .shape = &slice->cut.elements,
                     .ndim = 1,
                     .dtype = (gf_dtype)whole->dtype,
                     .expected = world_size,
                     .auxiliary = whole->auxiliary};
}

gf_node *spread_layout_nodes(const struct spread_layout *layout, uint32_t share,
                             uint32_t world_size, size_t *n)
{
    static const uint64_t stamp_shape[] = {STAMP_NUMBERS};
    size_t n_slices = 0;
    for (uint32_t piece = share; piece < layout->n_pieces; piece += layout->n_shares)
        n_slices += layout->piece_begins[piece + 1] - layout->piece_begins[piece];
    *n = spread_stamp_node(layout, layout->n_waves) + n_slices;
    gf_node *nodes = malloc(*n * sizeof *nodes + n_slices * SLICE_NAME_BYTES);
    if (nodes == NULL)
        return NULL;
    char *name = (char *)(nodes + *n);
    for (size_t i = 0; i < layout->model.size; i++) {
        const struct node *node = &layout->model.nodes[i];
        nodes[i] = (gf_node){.name = node->name,
                             .shape = node->shape,
                             .ndim = node->ndim,
                             .dtype = (gf_dtype)node->dtype,
                             .expected = node->requires_grad,
                             .frozen = true,
                             .auxiliary = node->auxiliary};
    }
    for (uint32_t wave = 0; wave < layout->n_waves; wave++) {
        nodes[spread_stamp_node(layout, wave)] =
            (gf_node){.shape = stamp_shape, .ndim = 1, .dtype = GF_F64, .auxiliary = true};
        spread_slice_each (slice, layout, spread_piece(layout, share, wave)) {
            nodes[slice->node] = node_of_slice(layout, slice, world_size, name);
            name += SLICE_NAME_BYTES;
        }
    }
    return nodes;
}
