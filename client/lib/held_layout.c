#include "lib/held_layout.h"

#include <inttypes.h>
#include <stdlib.h>
#include <string.h>
#include <sys/param.h>

#include "base/row_shares.h"
#include "fold/rows.h"
#include "link/report.h"

constexpr uint64_t CUT_ELEMENTS = SCALE_ELEMENTS_MAX; /* a quantized push has a scale for so many */
/* An export reads so many rows from each server in turn, because a server cancels an idle export. */
constexpr uint64_t TURN_ROWS = 256;

gf_code held_layout_init(struct spread_layout *layout, const gf_node *nodes, size_t n,
                         const gf_optimizer *of_job, uint32_t n_shares, gf_error *error)
{
    uint64_t total = 0, blocks = 0, row_bytes;
    const gf_code code = spread_layout_keep_model(layout, nodes, n, n_shares, &total, error);
    if (code != GF_OK)
        return code;
    layout->held = calloc(n + 1, sizeof *layout->held);
    if (layout->held == nullptr)
        return report(error, GF_CLIENT_NO_MEMORY, "no memory for a spread job");
    for (size_t id = 0; id < n; id++) {
        struct node *node = (struct node *)(uintptr_t)&layout->model.nodes[id];
        const gf_optimizer *optimizer = nodes[id].optimizer ? nodes[id].optimizer : of_job;
        layout->held[id] =
            (struct held_cut){.has_raw_ids = nodes[id].capacity > 0 && nodes[id].rows > 0,
                              .is_rowwise = optimizer && optimizer->rowwise,
                              .first_share = (uint32_t)(blocks % n_shares)};
        node->rows = (uint32_t)nodes[id].rows;
        if (node->rows == 0)
            blocks += howmany(node->elements, CUT_ELEMENTS);
        else if (node->ndim == 0 || !shape_size(node->dtype, node->shape + 1, node->ndim - 1,
                                                &node->width, &row_bytes))
            return report(
                error, GF_INVALID_ARGUMENT,
                "node %zu: a table needs at least one dimension, and rows that fit in memory", id);
    }
    return GF_OK;
}

/* Each share gets as many blocks as if those of all nodes were dealt out in turn. */
struct cut held_slice(const struct spread_layout *layout, size_t node, uint32_t share)
{
    const uint64_t all = layout->model.nodes[node].elements, n = layout->n_shares;
    const uint64_t blocks = howmany(all, CUT_ELEMENTS);
    const uint64_t place = (share + n - layout->held[node].first_share) % n;
    const uint64_t first = place * (blocks / n) + MIN(place, blocks % n);
    const uint64_t end = first + blocks / n + (place < blocks % n);
    const uint64_t first_element = MIN(first * CUT_ELEMENTS, all);
    return (struct cut){node, first_element, MIN(end * CUT_ELEMENTS, all) - first_element};
}

gf_node *held_layout_nodes(const struct spread_layout *layout, const gf_job_args *args,
                           uint32_t share, size_t *n)
{
    /* The node that records a shape has the same kind of optimizer as the model's node, because
     * `status` lists the kinds. But it is no table, so it cannot be rowwise. */
    static const gf_optimizer plain_adagrad = {.kind = GF_ADAGRAD, .lr = 1, .eps = 1};
    const size_t n_model = args->n_nodes;
    size_t n_dimensions = 1;
    for (size_t id = 0; id < n_model; id++)
        n_dimensions += 2 * (args->nodes[id].ndim + 1);
    *n = 2 * n_model;
    gf_node *nodes = malloc(*n * sizeof *nodes + n_dimensions * sizeof(uint64_t));
    if (nodes == nullptr)
        return nullptr;
    uint64_t *room = (void *)(nodes + *n);
    for (size_t id = 0; id < n_model; id++) {
        const gf_node *whole = &args->nodes[id];
        uint64_t *own = room, *described = own + whole->ndim + 1;
        room = described + whole->ndim + 1;
        described[0] = 0;
        for (size_t d = 0; d < whole->ndim; d++)
            own[d] = described[d + 1] = whole->shape[d];
        own[0] = whole->rows > 0 ? howmany(described[1], layout->n_shares)
                                 : held_slice(layout, id, share).elements;
        nodes[id] = *whole;
        nodes[id].shape = own;
        nodes[id].ndim = whole->rows > 0 ? whole->ndim : 1;
        nodes[n_model + id] =
            (gf_node){.shape = described,
                      .ndim = whole->ndim + 1,
                      .dtype = whole->dtype,
                      .auxiliary = true,
                      .optimizer = layout->held[id].is_rowwise ? &plain_adagrad : whole->optimizer};
    }
    return nodes;
}

enum code held_check_ids(const struct spread_layout *layout, uint64_t node, const void *ids,
                         uint64_t n, struct error *why)
{
    const uint64_t rows = layout->model.nodes[node].shape[0];
    int64_t bad;
    if (layout->held[node].has_raw_ids || !rows_find_bad_id(ids, n, rows, &bad))
        return CODE_OK;
    return error_set(why, CODE_INVALID_ARGUMENT,
                     "node %" PRIu64 ": there is no row %" PRId64 " among the %" PRIu64 " rows",
                     node, bad, rows);
}

void held_route(const struct spread_layout *layout, const void *ids, uint64_t n, uint8_t *owners,
                uint64_t counts[static SERVERS_MAX])
{
    const uint32_t n_shares = layout->n_shares;
    for (uint64_t i = 0; i < n; i++) {
        uint64_t id;
        memcpy(&id, (const uint8_t *)ids + i * sizeof id, sizeof id);
        const uint32_t share = share_of_row(id, n_shares);
        owners[i] = (uint8_t)share;
        counts[share]++;
    }
}

/* -- Walking -- */

struct held_walk held_walk_of(const struct spread_layout *layout, uint64_t array)
{
    const uint32_t node = array_node(array);
    const uint64_t kind = array >> ARRAY_KIND_SHIFT;
    const bool has_one_per_row =
        kind == ARRAY_IDS || (kind != ARRAY_WEIGHTS && layout->held[node].is_rowwise);
    return (struct held_walk){.layout = layout,
                              .node = node,
                              .width = has_one_per_row ? 1 : layout->model.nodes[node].width};
}

static struct held_run next_slice(const struct held_walk *walk)
{
    const struct spread_layout *layout = walk->layout;
    for (uint32_t share = layout->held[walk->node].first_share;;
         share = (share + 1) % layout->n_shares) {
        const uint64_t left = held_slice(layout, walk->node, share).elements - walk->done_of[share];
        if (left > 0)
            return (struct held_run){share, left};
    }
}

static struct held_run next_turn(const struct held_walk *walk)
{
    const uint64_t turn = TURN_ROWS * walk->width;
    struct held_run run = {};
    uint64_t earliest = UINT64_MAX;
    for (uint32_t share = 0; share < walk->layout->n_shares; share++) {
        const uint64_t done = walk->done_of[share], left = walk->counts[share] * walk->width - done;
        if (left > 0 && done / turn < earliest) {
            earliest = done / turn;
            run = (struct held_run){share, MIN(left, turn - done % turn)};
        }
    }
    return run;
}

static struct held_run next_row(const struct held_walk *walk)
{
    const uint64_t row = walk->done / walk->width;
    return (struct held_run){walk->owners != nullptr ? walk->owners[row]
                                                     : share_of_row(row, walk->layout->n_shares),
                             walk->width - walk->done % walk->width};
}

struct held_run held_walk_next(struct held_walk *walk, uint64_t most)
{
    struct held_run run = walk->layout->model.nodes[walk->node].rows == 0 ? next_slice(walk)
                          : walk->counts != nullptr                       ? next_turn(walk)
                                                                          : next_row(walk);
    run.elements = MIN(run.elements, most);
    walk->done += run.elements;
    walk->done_of[run.share] += run.elements;
    return run;
}

void held_walk_count(struct held_walk *walk, uint64_t elements,
                     uint64_t elements_of[static SERVERS_MAX])
{
    memset(elements_of, 0, SERVERS_MAX * sizeof *elements_of);
    while (elements > 0) {
        const struct held_run run = held_walk_next(walk, elements);
        elements_of[run.share] += run.elements;
        elements -= run.elements;
    }
}

void held_walk_join(struct held_walk *walk, uint64_t elements, size_t size,
                    const uint8_t *of_share[static SERVERS_MAX], uint8_t *whole)
{
    while (elements > 0) {
        const struct held_run run = held_walk_next(walk, elements);
        whole = mempcpy(whole, of_share[run.share], run.elements * size);
        of_share[run.share] += run.elements * size;
        elements -= run.elements;
    }
}
