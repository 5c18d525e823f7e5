#include "lib/held_pull.h"

#include <inttypes.h>
#include <stdlib.h>
#include <string.h>
#include <sys/param.h>

#include "lib/held_layout.h"
#include "lib/pull.h"
#include "lib/pulled_rows.h"
#include "lib/view.h"
#include "link/report.h"

static gf_code refuse_for_memory(gf_error *error)
{
    return report(error, GF_CLIENT_NO_MEMORY, "no memory for a pull");
}

static gf_gradient *of_share(const struct held_pull *pull, uint32_t share, size_t index)
{
    return &pull->of_shares[share * pull->n_gradients + index];
}

static bool is_ids(const gf_gradient *gradient)
{
    return gradient->node >> ARRAY_KIND_SHIFT == ARRAY_IDS;
}

static const struct node *node_of(const struct spread_layout *layout, const gf_gradient *gradient)
{
    return &layout->model.nodes[array_node(gradient->node)];
}

static uint64_t row_bytes_of(const struct spread_layout *layout, const gf_gradient *gradient)
{
    const struct node *node = node_of(layout, gradient);
    return is_ids(gradient) ? sizeof(int64_t) : node->width * dtype_size(node->dtype);
}

/* Compares the caller's memory with a whole node, or with so many rows of a table. */
static gf_code check_memory(const struct spread_layout *layout, gf_gradient *gradient,
                            uint64_t rows, gf_error *error)
{
    const struct node *node = node_of(layout, gradient);
    const uint64_t shape[] = {rows, node->width};
    const uint64_t bytes = node->rows > 0 ? rows * row_bytes_of(layout, gradient) : node->bytes;
    if (gradient->bytes == GF_ANY_BYTES)
        gradient->bytes = bytes;
    if (node->rows == 0)
        return pull_check_memory(gradient, node->dtype, node->shape, node->ndim, bytes, error);
    return pull_check_memory(gradient, is_ids(gradient) ? DTYPE_I64 : node->dtype, shape,
                             is_ids(gradient) ? 1 : 2, bytes, error);
}

/* -- Asking -- */

static gf_code check_nodes(const struct spread_layout *layout, const gf_pull_args *args,
                           gf_error *error)
{
    for (const gf_gradient *g = args->gradients; g < args->gradients + args->n_gradients; g++) {
        const uint32_t id = array_node(g->node);
        if (id >= layout->model.size ||
            (g->node != id && !(is_ids(g) && layout->held[id].has_raw_ids)))
            return report(error, GF_UNKNOWN_NODE,
                          "cannot pull node %" PRIu64 ": the job has %zu nodes", g->node,
                          layout->model.size);
    }
    return GF_OK;
}

/* divided: gets the ids of each share, at every `stride`th place. */
static gf_code divide_ids(struct held_pull *pull, const struct spread_layout *layout,
                          const gf_rows *rows, gf_rows *divided, size_t stride, gf_error *error)
{
    gf_gradient *gradient = &pull->gradients[rows->gradient];
    struct asked_rows *asked = &pull->asked[rows->gradient];
    struct error why;
    if (node_of(layout, gradient)->rows == 0 || is_ids(gradient) || asked->exists)
        return report(error, GF_INVALID_ARGUMENT,
                      "cannot pull rows of node %" PRIu64 ": it is not a table, or is named twice",
                      gradient->node);
    if (held_check_ids(layout, gradient->node, rows->ids, rows->n, &why) != CODE_OK)
        return report(error, (gf_code)why.code, "cannot pull rows: %.400s", why.message);
    const gf_code code = check_memory(layout, gradient, rows->n, error);
    if (code != GF_OK)
        return code;
    uint8_t *memory = malloc(rows->n * (sizeof(int64_t) + 1) + gradient->bytes + 1);
    if (memory == nullptr)
        return refuse_for_memory(error);
    int64_t *ids = (void *)memory, *next[SERVERS_MAX];
    uint8_t *data = (uint8_t *)(ids + rows->n);
    *asked = (struct asked_rows){true, rows->n, data + gradient->bytes, memory};
    uint64_t counts[SERVERS_MAX] = {};
    held_route(layout, rows->ids, rows->n, asked->owners, counts);
    for (uint32_t share = 0; share < layout->n_shares; share++) {
        const uint64_t bytes = counts[share] * row_bytes_of(layout, gradient);
        *of_share(pull, share, rows->gradient) =
            (gf_gradient){.node = gradient->node, .data = data, .bytes = bytes};
        divided[share * stride] = (gf_rows){rows->gradient, ids, counts[share]};
        next[share] = ids;
        ids += counts[share];
        data += bytes;
    }
    for (size_t i = 0; i < rows->n; i++)
        *next[asked->owners[i]]++ =
            (int64_t)held_row_id(layout, gradient->node, (uint64_t)rows->ids[i]);
    return GF_OK;
}

/* Of a table with raw ids, only the answers tell the size. */
static gf_code check_whole_nodes(struct held_pull *pull, const struct spread_layout *layout,
                                 gf_error *error)
{
    gf_code code = GF_OK;
    for (size_t i = 0; i < pull->n_gradients && code == GF_OK; i++) {
        gf_gradient *gradient = &pull->gradients[i];
        const struct node *node = node_of(layout, gradient);
        if (pull->asked[i].exists)
            continue;
        pull->has_whole_table |= node->rows > 0;
        pull->has_slices |= node->rows == 0;
        if (!layout->held[array_node(gradient->node)].has_raw_ids)
            code = check_memory(layout, gradient, node->rows > 0 ? node->shape[0] : 0, error);
    }
    return code;
}

static gf_gradient part_of_node(const struct held_pull *pull, const struct spread_layout *layout,
                                const gf_gradient *whole, uint32_t share)
{
    const struct node *node = node_of(layout, whole);
    gf_gradient part = {.node = whole->node, .bytes = GF_ANY_BYTES};
    if (node->rows == 0) {
        const struct cut cut = held_slice(layout, whole->node, share);
        part.bytes = cut.elements * dtype_size(node->dtype);
        if (!pull->has_whole_table && part.bytes > 0)
            part.data = (uint8_t *)whole->data + cut.first * dtype_size(node->dtype);
    } else if (!layout->held[array_node(whole->node)].has_raw_ids) {
        part.bytes = howmany(node->shape[0], layout->n_shares) * row_bytes_of(layout, whole);
    }
    return part;
}

/* rows: room for those of all shares. */
static gf_code make_requests(struct held_pull *pull, gf_client *client,
                             const struct spread_job *job, const gf_pull_args *args, gf_rows *rows,
                             struct request *requests[static SERVERS_MAX], gf_error *error)
{
    const struct spread_layout *layout = &job->layout;
    gf_code code = GF_OK;
    for (size_t i = 0; i < args->n_rows && code == GF_OK; i++)
        code = divide_ids(pull, layout, &args->rows[i], rows + i, args->n_rows, error);
    if (code == GF_OK)
        code = check_whole_nodes(pull, layout, error);
    if (code == GF_OK && args->view && !pull->has_whole_table)
        code = view_place(pull->view, pull->gradients, pull->n_gradients, error);
    for (uint32_t share = 0; share < layout->n_shares && code == GF_OK; share++) {
        const gf_part part = spread_part(share);
        gf_pull_args own = *args;
        for (size_t i = 0; i < pull->n_gradients; i++)
            if (!pull->asked[i].exists)
                *of_share(pull, share, i) = part_of_node(pull, layout, &pull->gradients[i], share);
        own.gradients = of_share(pull, share, 0);
        own.rows = rows + share * args->n_rows;
        own.view = pull->has_whole_table;
        own.part = &part;
        own.job_id = job->ids[share];
        code = pull_request_new(client, &own, (struct pull_options){.is_for_share = true},
                                &requests[share], error);
    }
    return code;
}

gf_code held_pull_init(struct held_pull *pull, gf_client *client, const struct spread_job *job,
                       const gf_pull_args *args, struct request *requests[static SERVERS_MAX],
                       gf_error *error)
{
    const size_t n_shares = job->layout.n_shares;
    size_t n_ids = 0;
    gf_code code = pull_check(args, error);
    if (code == GF_OK && args->n_rows > 0)
        code = pulled_rows_count(args, &n_ids, error);
    if (code == GF_OK)
        code = check_nodes(&job->layout, args, error);
    if (code != GF_OK)
        return code;
    *pull =
        (struct held_pull){.gradients = args->gradients,
                           .n_gradients = args->n_gradients,
                           .view = args->view ? view_new() : nullptr,
                           .of_shares = calloc(n_shares * args->n_gradients, sizeof(gf_gradient)),
                           .asked = calloc(args->n_gradients, sizeof(struct asked_rows))};
    gf_rows *rows = calloc(n_shares * args->n_rows + 1, sizeof *rows);
    if (pull->of_shares == nullptr || pull->asked == nullptr || rows == nullptr ||
        (args->view && pull->view == nullptr))
        code = refuse_for_memory(error);
    else
        code = make_requests(pull, client, job, args, rows, requests, error);
    free(rows);
    return code;
}

void held_pull_free(struct held_pull *pull)
{
    for (size_t i = 0; pull->asked != nullptr && i < pull->n_gradients; i++)
        free(pull->asked[i].memory);
    free(pull->asked);
    free(pull->of_shares);
    gf_view_free(pull->view);
}

/* -- Joining -- */

static bool has_all_stored_rows(const struct held_pull *pull, const struct spread_layout *layout,
                                size_t index)
{
    return !pull->asked[index].exists &&
           layout->held[array_node(pull->gradients[index].node)].has_raw_ids;
}

static gf_code check_stored_rows(const struct held_pull *pull, const struct spread_layout *layout,
                                 size_t index, gf_error *error)
{
    const uint64_t row_bytes = MAX(row_bytes_of(layout, &pull->gradients[index]), 1);
    uint64_t bytes = 0;
    for (uint32_t share = 0; share < layout->n_shares; share++)
        bytes += of_share(pull, share, index)->bytes;
    if (bytes % row_bytes != 0 || (bytes > 0 && row_bytes_of(layout, &pull->gradients[index]) == 0))
        return report(error, GF_CLIENT_PROTOCOL, "pull: the answer has only a part of a row");
    return check_memory(layout, &pull->gradients[index], bytes / row_bytes, error);
}

static void join_gradient(const struct held_pull *pull, const struct spread_layout *layout,
                          size_t index)
{
    const gf_gradient *whole = &pull->gradients[index];
    const struct asked_rows *asked = &pull->asked[index];
    const uint8_t *from[SERVERS_MAX];
    uint8_t *to = whole->data;
    for (uint32_t share = 0; share < layout->n_shares; share++)
        from[share] = of_share(pull, share, index)->data;
    if (asked->exists) {
        const uint64_t row_bytes = row_bytes_of(layout, whole);
        for (size_t i = 0; i < asked->n; from[asked->owners[i++]] += row_bytes)
            to = mempcpy(to, from[asked->owners[i]], row_bytes);
    } else if (has_all_stored_rows(pull, layout, index)) {
        for (uint32_t share = 0; share < layout->n_shares; share++)
            to = mempcpy(to, from[share], of_share(pull, share, index)->bytes);
    } else if (pull->has_whole_table) {
        const size_t size = dtype_size(node_of(layout, whole)->dtype);
        struct held_walk walk = held_walk_of(layout, whole->node);
        held_walk_join(&walk, whole->bytes / size, size, from, to);
    }
}

gf_code held_pull_finish(struct held_pull *pull, const struct spread_layout *layout,
                         gf_error *error)
{
    gf_code code = report_ok(error);
    for (size_t i = 0; i < pull->n_gradients && code == GF_OK; i++)
        if (has_all_stored_rows(pull, layout, i))
            code = check_stored_rows(pull, layout, i, error);
    if (code == GF_OK && pull->view != nullptr && pull->has_whole_table)
        code = view_place(pull->view, pull->gradients, pull->n_gradients, error);
    for (size_t i = 0; i < pull->n_gradients && code == GF_OK; i++) {
        pull->gradients[i].contributions = pull->gradients[i].weight = 0;
        if (pull->gradients[i].bytes > 0)
            join_gradient(pull, layout, i);
    }
    return code;
}
