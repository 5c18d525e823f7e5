#include "lib/held_initial.h"

#include <inttypes.h>
#include <stdlib.h>
#include <string.h>
#include <sys/param.h>

#include "lib/call.h"
#include "lib/held_layout.h"
#include "lib/spec.h"
#include "link/report.h"

constexpr uint64_t PIECE_BYTES = 1 << 20;
constexpr size_t PIECES_IN_FLIGHT = 8;

static gf_code refuse_for_memory(gf_error *error)
{
    return report(error, GF_CLIENT_NO_MEMORY, "no memory for the initial weights");
}

static gf_code refuse_reader(gf_error *error)
{
    return report(error, GF_CLIENT_CANCELLED, "the initial weights cannot be read");
}

/* Sets *data to the next n elements of a tensor, which may lie in `buffer`. */
static bool read_piece(const gf_initial_reader *reader, const gf_tensor *tensor, uint64_t first,
                       uint64_t n, uint8_t *buffer, const uint8_t **data)
{
    *data = reader != nullptr
                ? buffer
                : (const uint8_t *)tensor->data + gf_dtype_bytes(tensor->dtype, first);
    return reader == nullptr ||
           reader->read(reader->context, buffer, gf_dtype_bytes(tensor->dtype, n));
}

/* -- Finding the shares of the rows -- */

/* Reads any tensor, and notes where its rows go if it has ids. */
static gf_code route_tensor(struct held_initial *initial, const gf_tensor *tensor, uint8_t *buffer,
                            gf_error *error)
{
    const gf_job_args *args = initial->loading->args;
    const uint64_t all = tensor_elements(tensor);
    const uint64_t most = PIECE_BYTES / gf_dtype_bytes(tensor->dtype, 1);
    uint64_t counts[SERVERS_MAX] = {};
    uint8_t *owners = nullptr;
    if (spec_is_initial_ids(args, tensor)) {
        if (all > args->nodes[tensor->node].capacity)
            return report(error, GF_RESOURCE_EXHAUSTED,
                          "node %" PRIu64 ": %" PRIu64
                          " initial rows exceed the capacity of %" PRIu64,
                          tensor->node, all, args->nodes[tensor->node].capacity);
        owners = initial->owners[tensor->node] = malloc(all + 1);
        if (owners == nullptr)
            return refuse_for_memory(error);
    }
    for (uint64_t first = 0; first < all; first += most) {
        const uint64_t n = MIN(most, all - first);
        const uint8_t *data;
        if (!read_piece(initial->loading->reader, tensor, first, n, buffer, &data))
            return refuse_reader(error);
        if (owners != nullptr)
            held_route(initial->layout, data, n, owners + first, counts);
    }
    for (uint32_t share = 0; owners != nullptr && share < initial->layout->n_shares; share++)
        initial->stored_rows[share * args->n_nodes + tensor->node] = counts[share];
    return GF_OK;
}

gf_code held_initial_init(struct held_initial *initial, const struct loading *loading,
                          const struct spread_layout *layout, gf_error *error)
{
    const gf_job_args *args = loading->args;
    *initial = (struct held_initial){
        loading, layout, (uint8_t **)calloc(args->n_nodes + 1, sizeof(uint8_t *)),
        calloc(args->n_nodes * layout->n_shares + 1, sizeof(uint64_t))};
    size_t end = args->n_initial;
    while (end > 0 && !spec_is_initial_ids(args, &args->initial[end - 1]))
        end--;
    if (end > 0 && loading->reader != nullptr && !loading->reader->begin(loading->reader->context))
        return refuse_reader(error);
    uint8_t *buffer = malloc(PIECE_BYTES);
    if (initial->owners == nullptr || initial->stored_rows == nullptr || buffer == nullptr) {
        free(buffer);
        return refuse_for_memory(error);
    }
    gf_code code = GF_OK;
    for (size_t i = 0; i < end && code == GF_OK; i++)
        code = route_tensor(initial, &args->initial[i], buffer, error);
    free(buffer);
    return code;
}

void held_initial_free(struct held_initial *initial)
{
    for (size_t id = 0; initial->owners != nullptr && id < initial->layout->model.size; id++)
        free(initial->owners[id]);
    free((void *)initial->owners);
    free(initial->stored_rows);
}

/* -- Sending -- */

/* A range of one tensor, in the order of the shares. */
struct piece {
    gf_op *ops[SERVERS_MAX];
    uint8_t data[PIECE_BYTES];
};

struct sender {
    const struct held_initial *initial;
    const uint64_t *ids;
    uint64_t piece_bytes;
    size_t n_sent;
    struct piece pieces[PIECES_IN_FLIGHT];
    uint8_t buffer[PIECE_BYTES]; /* for the reader */
};

/* tensor: NULL is allowed. */
static gf_code submit(const struct loading *loading, uint32_t share, uint64_t id, bool is_final,
                      const gf_tensor *tensor, uint64_t first, gf_op **op, gf_error *error)
{
    const gf_part part = spread_part(share);
    const gf_push_args push = {.job = loading->args->name,
                               .part = &part,
                               .job_id = id,
                               .final = is_final,
                               .tensors = tensor,
                               .n_tensors = tensor != nullptr,
                               .timeout_ms = loading->args->timeout_ms};
    const struct push_options options = {
        .is_initial = true, .is_for_share = true, .first_element = first};
    return call_push(loading->client, &push, options, op, error);
}

/* Frees the operations. Waits for them only as long as all is well. */
static gf_code piece_wait(struct piece *piece, gf_code code, gf_error *error)
{
    for (gf_op **op = piece->ops; op < piece->ops + SERVERS_MAX; op++) {
        if (*op != nullptr && code == GF_OK)
            code = gf_op_wait(*op, error);
        gf_op_free(*op);
        *op = nullptr;
    }
    return code;
}

/* Sends the next n elements of an array. Each share gets the whole of a step count. */
static gf_code send_piece(struct sender *sender, const gf_tensor *array, const uint8_t *data,
                          uint64_t n, struct held_walk *walk, gf_error *error)
{
    struct piece *piece = &sender->pieces[sender->n_sent++ % PIECES_IN_FLIGHT];
    gf_code code = piece_wait(piece, GF_OK, error);
    const uint32_t n_shares = walk->layout->n_shares;
    const uint64_t size = gf_dtype_bytes(array->dtype, 1);
    const bool is_steps = array->node >> ARRAY_KIND_SHIFT == ARRAY_STEPS;
    struct held_walk start = *walk;
    uint64_t lengths[SERVERS_MAX];
    uint8_t *next[SERVERS_MAX], *room = piece->data;
    held_walk_count(walk, is_steps ? 0 : n, lengths);
    for (uint32_t share = 0; share < n_shares; room += lengths[share++] * size)
        next[share] = room;
    if (is_steps)
        memcpy(piece->data, data, size);
    while (start.done < walk->done) {
        const struct held_run run = held_walk_next(&start, walk->done - start.done);
        next[run.share] = mempcpy(next[run.share], data, run.elements * size);
        data += run.elements * size;
    }
    for (uint32_t share = 0; share < n_shares && code == GF_OK; share++) {
        const gf_tensor tensor = {array->node, array->dtype, is_steps ? &n : &lengths[share], 1,
                                  next[share] - lengths[share] * size};
        if (tensor.shape[0] > 0)
            code = submit(sender->initial->loading, share, sender->ids[share], false, &tensor,
                          walk->done_of[share] - lengths[share], &piece->ops[share], error);
    }
    return code;
}

static gf_code send_tensor(struct sender *sender, const gf_tensor *tensor, gf_error *error)
{
    const struct held_initial *initial = sender->initial;
    gf_tensor array = *tensor;
    if (spec_is_initial_ids(initial->loading->args, tensor))
        array.node = GF_IDS_OF(tensor->node);
    struct held_walk walk = held_walk_of(initial->layout, array.node);
    walk.owners = initial->owners[walk.node];
    const uint64_t all = tensor_elements(tensor);
    const uint64_t most = sender->piece_bytes / gf_dtype_bytes(tensor->dtype, 1);
    gf_code code = GF_OK;
    for (uint64_t first = 0; first < all && code == GF_OK; first += most) {
        const uint64_t n = MIN(most, all - first);
        const uint8_t *data;
        if (!read_piece(initial->loading->reader, tensor, first, n, sender->buffer, &data))
            return refuse_reader(error);
        code = send_piece(sender, &array, data, n, &walk, error);
    }
    return code;
}

gf_code held_initial_send(const struct held_initial *initial, const uint64_t *ids, gf_error *error)
{
    const struct loading *loading = initial->loading;
    const gf_initial_reader *reader = loading->reader;
    struct sender *sender = calloc(1, sizeof *sender);
    if (sender == nullptr)
        return refuse_for_memory(error);
    sender->initial = initial;
    sender->ids = ids;
    sender->piece_bytes = PIECE_BYTES;
    pthread_mutex_lock(&loading->client->lock);
    link_each (link, loading->client)
        if (link->server.max_body_bytes >= sizeof(double))
            sender->piece_bytes = MIN(sender->piece_bytes, link->server.max_body_bytes);
    pthread_mutex_unlock(&loading->client->lock);
    gf_code code =
        reader == nullptr || reader->begin(reader->context) ? GF_OK : refuse_reader(error);
    for (size_t i = 0; i < loading->args->n_initial && code == GF_OK; i++)
        code = send_tensor(sender, &loading->args->initial[i], error);
    for (size_t i = 0; i < PIECES_IN_FLIGHT; i++)
        code = piece_wait(&sender->pieces[(sender->n_sent + i) % PIECES_IN_FLIGHT], code, error);
    free(sender);
    if (code == GF_OK && reader != nullptr && !reader->end(reader->context))
        return refuse_reader(error);
    return code;
}

gf_code held_initial_report(const struct held_initial *initial, uint32_t share, uint64_t id,
                            bool ends, gf_error *error)
{
    gf_op *op = nullptr;
    gf_code code = submit(initial->loading, share, id, ends, nullptr, 0, &op, error);
    if (code == GF_OK)
        code = gf_op_wait(op, error);
    gf_op_free(op);
    return code;
}
