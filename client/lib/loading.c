#include "lib/loading.h"

#include <stdlib.h>
#include <sys/param.h>

#include "base/optimizer.h"
#include "base/shape.h"
#include "lib/call.h"
#include "lib/spec.h"
#include "link/clock.h"
#include "link/report.h"

enum {
    PIECE_BYTES_MAX = 1 << 20, /* each piece must arrive within the timeout, also on a slow link */
    PIECE_TENSORS_MAX = 256,
    PIECES_IN_FLIGHT = 8,
    ATTEMPTS_MAX = 20,
    PAUSE_MAX_MS = 100,
    ABANDON_MS = 1000,
    STORED_BYTES_PER_MS = 10 * 1000 /* of a slow disk, whose progress a client cannot see */
};

/* -- Checks -- */

/* The initial tensors of one node. */
struct given_node {
    const gf_tensor *values;
    const gf_tensor *ids;
};

static gf_code initial_check_shape(const gf_node *node, const gf_tensor *tensor, gf_error *error)
{
    char given[SHAPE_TEXT_MAX], expected[SHAPE_TEXT_MAX];
    if (tensor->dtype != node->dtype || !dtype_valid((int)node->dtype))
        return report(error, GF_DTYPE_MISMATCH, "they are %s, and the node is %s",
                      gf_dtype_name(tensor->dtype), gf_dtype_name(node->dtype));
    if (node->capacity > 0 && node->ndim > 0) {
        if (tensor->ndim == node->ndim &&
            shape_equal(tensor->shape + 1, tensor->ndim - 1, node->shape + 1, node->ndim - 1))
            return GF_OK;
        return report(error, GF_SHAPE_MISMATCH, "shape %s, expected rows of shape %s",
                      shape_text(given, tensor->shape, tensor->ndim),
                      shape_text(expected, node->shape + 1, node->ndim - 1));
    }
    if (!shape_equal(tensor->shape, tensor->ndim, node->shape, node->ndim))
        return report(error, GF_SHAPE_MISMATCH, "shape %s, expected %s",
                      shape_text(given, tensor->shape, tensor->ndim),
                      shape_text(expected, node->shape, node->ndim));
    return GF_OK;
}

static gf_code initial_check_tensor(const struct loading *loading, const gf_tensor *tensor,
                                    struct given_node *nodes, gf_error *error)
{
    const gf_job_args *args = loading->args;
    uint64_t elements, bytes;
    if (tensor->node >= args->n_nodes)
        return report(error, GF_UNKNOWN_NODE, "the job has only %zu nodes", args->n_nodes);
    const gf_node *node = &args->nodes[tensor->node];
    if ((tensor->shape == NULL && tensor->ndim > 0) || (node->shape == NULL && node->ndim > 0))
        return report(error, GF_INVALID_ARGUMENT, "a shape is NULL");
    const bool is_ids = spec_is_initial_ids(args, tensor);
    const gf_code code = is_ids ? GF_OK : initial_check_shape(node, tensor, error);
    if (code != GF_OK)
        return code;
    if (!shape_size((enum dtype)tensor->dtype, tensor->shape, tensor->ndim, &elements, &bytes))
        return report(error, GF_INVALID_ARGUMENT, "the shape is too large");
    if (tensor->data == NULL && bytes > 0 && loading->reader == NULL)
        return report(error, GF_INVALID_ARGUMENT, "data is NULL");
    const gf_tensor **place = is_ids ? &nodes[tensor->node].ids : &nodes[tensor->node].values;
    if (*place != nullptr)
        return report(error, GF_INVALID_ARGUMENT, "they are given twice");
    *place = tensor;
    return GF_OK;
}

static gf_code initial_check_rows(const struct given_node *table, gf_error *error)
{
    if ((table->ids == nullptr) != (table->values == nullptr))
        return report(
            error, GF_INVALID_ARGUMENT,
            "a table with raw ids takes two tensors: a vector of i64 ids, and their rows");
    if (table->ids != nullptr && table->values->ndim > 0 &&
        table->ids->shape[0] != table->values->shape[0])
        return report(error, GF_SHAPE_MISMATCH, "there are %" PRIu64 " ids for %" PRIu64 " rows",
                      table->ids->shape[0], table->values->shape[0]);
    return GF_OK;
}

static gf_code initial_check_tensors(const struct loading *loading, gf_error *error)
{
    const gf_job_args *args = loading->args;
    if (args->initial == NULL)
        return report(error, GF_INVALID_ARGUMENT,
                      "gf_job_args: n_initial is %zu, but initial is NULL", args->n_initial);
    struct given_node *nodes = calloc(args->n_nodes + 1, sizeof *nodes);
    if (nodes == NULL)
        return report(error, GF_CLIENT_NO_MEMORY, "no memory for %zu nodes", args->n_nodes);
    gf_code code = GF_OK;
    gf_error reason;
    uint64_t id = 0;
    for (size_t i = 0; i < args->n_initial && code == GF_OK; i++) {
        id = args->initial[i].node;
        const bool is_state = loading->reader != nullptr && id != array_node(id);
        if (!is_state)
            code = initial_check_tensor(loading, &args->initial[i], nodes, &reason);
    }
    for (size_t i = 0; i < args->n_nodes && code == GF_OK; i++) {
        id = i;
        if (args->nodes[id].capacity > 0)
            code = initial_check_rows(&nodes[id], &reason);
    }
    free(nodes);
    if (code == GF_OK)
        return GF_OK;
    const char *name = id < args->n_nodes ? args->nodes[id].name : NULL;
    return report(error, code,
                  "cannot create job '%.80s': the initial weights of node %" PRIu64
                  " '%.80s': %.250s",
                  args->name, id, name != NULL ? name : "", reason.message);
}

/* An older server would ignore these fields. */
static gf_code initial_check_plain_job(const gf_job_args *args, gf_error *error)
{
    if (args->initial_version > 0)
        return report(error, GF_INVALID_ARGUMENT,
                      "cannot create job '%.80s': a version needs initial weights", args->name);
    for (size_t id = 0; id < args->n_nodes; id++)
        if (args->nodes[id].rows > 0)
            return report(error, GF_INVALID_ARGUMENT,
                          "cannot create job '%.80s': node %zu has `rows`, and a table needs a job "
                          "that holds weights. Pass `initial`, which may be empty",
                          args->name, id);
    return GF_OK;
}

gf_code initial_check(const struct loading *loading, gf_error *error)
{
    const gf_job_args *args = loading->args;
    if (args->nodes == NULL && args->n_nodes > 0) /* spec_message_init() refuses that */
        return GF_OK;
    if (!args->holds_weights)
        return initial_check_plain_job(args, error);
    return args->n_initial > 0 ? initial_check_tensors(loading, error) : GF_OK;
}

/* -- Sending -- */

struct sender {
    const struct loading *loading;
    struct link *link;
    uint64_t piece_bytes;
    size_t tensor;    /* the index in args->initial at which the next piece begins */
    uint64_t element; /* and the element of that tensor */
    uint8_t *buffers; /* with a reader: room for the pieces in flight */
};

static uint32_t loading_timeout_ms(const struct loading *loading)
{
    return client_timeout_ms(loading->client, loading->args->timeout_ms);
}

static gf_code refuse_reader(gf_error *error)
{
    return report(error, GF_CLIENT_CANCELLED, "they cannot be read");
}

/* Submits the next piece as ops[slot]. After the last one, that is the final push. */
static gf_code sender_submit(struct sender *sender, gf_op *ops[], size_t slot, gf_error *error)
{
    const gf_initial_reader *reader = sender->loading->reader;
    uint8_t *buffer = reader != NULL ? sender->buffers + slot * PIECE_BYTES_MAX : NULL;
    const gf_job_args *job = sender->loading->args;
    gf_tensor tensors[PIECE_TENSORS_MAX];
    uint64_t lengths[PIECE_TENSORS_MAX];
    const struct push_options options = {.is_initial = true, .first_element = sender->element};
    gf_push_args push = {.job = job->name,
                         .part = job->part,
                         .job_id = sender->loading->own_id,
                         .final = sender->tensor == job->n_initial,
                         .tensors = tensors,
                         .timeout_ms = GF_NO_TIMEOUT}; /* sender_wait() limits the time */
    uint64_t room = sender->piece_bytes;
    while (sender->tensor < job->n_initial && push.n_tensors < PIECE_TENSORS_MAX) {
        const gf_tensor *whole = &job->initial[sender->tensor];
        const uint64_t size = gf_dtype_bytes(whole->dtype, 1);
        const uint64_t left = tensor_elements(whole) - sender->element;
        const uint64_t length = MIN(left, room / size);
        const uint8_t *data = reader != NULL ? buffer : whole->data;
        const uint64_t offset =
            reader != NULL ? sender->piece_bytes - room : sender->element * size;
        const uint64_t array =
            spec_is_initial_ids(job, whole) ? GF_IDS_OF(whole->node) : whole->node;
        lengths[push.n_tensors] = length;
        tensors[push.n_tensors] = (gf_tensor){array, whole->dtype, &lengths[push.n_tensors], 1,
                                              length > 0 ? data + offset : NULL};
        push.n_tensors++;
        room -= length * size;
        sender->element += length;
        if (length < left)
            break;
        sender->tensor++;
        sender->element = 0;
    }
    if (reader != NULL) {
        const bool is_read =
            push.final ? reader->end(reader->context)
                       : reader->read(reader->context, buffer, sender->piece_bytes - room);
        if (!is_read)
            return refuse_reader(error);
    }
    return call_push(sender->loading->client, &push, options, &ops[slot], error);
}

/* Waits for a piece, if there is one, and frees it. */
static gf_code sender_wait(const struct sender *sender, gf_op **op, gf_error *error)
{
    const uint32_t timeout_ms = loading_timeout_ms(sender->loading);
    size_t index;
    gf_error fault;
    if (*op == NULL)
        return GF_OK;
    gf_code code = gf_op_wait_any_for(op, 1, timeout_ms, &index, NULL);
    if (code == GF_OK) {
        code = gf_op_wait(*op, error);
    } else {
        call_fault(sender->loading->client, sender->link, &fault);
        report(error, code, "the server has taken none for %" PRIu32 " ms%s%.300s", timeout_ms,
               fault.code != GF_OK ? ": " : "", fault.message);
    }
    gf_op_free(*op);
    *op = NULL;
    return code;
}

static gf_code sender_run(struct sender *sender, gf_error *error)
{
    gf_op *ops[PIECES_IN_FLIGHT] = {NULL};
    gf_code code = GF_OK;
    size_t next = 0;
    const gf_initial_reader *reader = sender->loading->reader;
    if (reader != NULL) {
        if (!reader->begin(reader->context))
            return refuse_reader(error);
        sender->buffers = malloc((size_t)PIECES_IN_FLIGHT * PIECE_BYTES_MAX);
        if (sender->buffers == NULL)
            return report(error, GF_CLIENT_NO_MEMORY, "no memory for the pieces");
    }
    for (; code == GF_OK && sender->tensor < sender->loading->args->n_initial; next++) {
        code = sender_wait(sender, &ops[next % PIECES_IN_FLIGHT], error);
        if (code == GF_OK)
            code = sender_submit(sender, ops, next % PIECES_IN_FLIGHT, error);
    }
    /* The server would accept the final push also after a piece that it has refused. */
    for (size_t i = 0; i < PIECES_IN_FLIGHT && code == GF_OK; i++)
        code = sender_wait(sender, &ops[(next + i) % PIECES_IN_FLIGHT], error);
    if (code == GF_OK)
        code = sender_submit(sender, ops, 0, error);
    if (code == GF_OK)
        code = sender_wait(sender, &ops[0], error);
    for (size_t i = 0; i < PIECES_IN_FLIGHT; i++)
        gf_op_free(ops[i]);
    free(sender->buffers);
    return code;
}

static void sender_abandon(const struct sender *sender)
{
    const struct loading *loading = sender->loading;
    Gradfold__V1__DeleteJob delete = GRADFOLD__V1__DELETE_JOB__INIT;
    delete.job = (char *)(uintptr_t)loading->args->name;
    delete.part = part_text(loading->args->part);
    if (delete.part == NULL) /* that would stand for all parts */
        delete.part = "";
    SET(&delete, abandon, true);
    Gradfold__V1__Request *message = REQUEST(delete_job, DELETE_JOB, &delete);
    SET(message, job_id, loading->own_id);
    gf_op *op = NULL;
    gf_code code = call_submit(loading->client, sender->link, message, ABANDON_MS, &op, NULL);
    if (code == GF_OK)
        code = op_wait_uninterrupted(op);
    gf_op_free(op);
    if (code == GF_DEADLINE_EXCEEDED) /* the end of the connection deletes the part, too */
        call_disconnect(loading->client, sender->link);
}

static gf_code initial_send(struct loading *loading, gf_error *error)
{
    gf_client *client = loading->client;
    struct sender sender = {.loading = loading,
                            .link = client_link(client, loading->args->name, loading->args->part),
                            .piece_bytes = PIECE_BYTES_MAX};
    pthread_mutex_lock(&client->lock);
    const uint64_t body_max = sender.link->server.max_body_bytes;
    pthread_mutex_unlock(&client->lock);
    if (body_max != 0 && body_max < sender.piece_bytes)
        sender.piece_bytes = MAX(body_max, sizeof(double));
    gf_error reason;
    const gf_code code = sender_run(&sender, &reason);
    const bool is_part_lost = code == GF_NOT_FOUND || code == GF_STALE_ROUND;
    loading->attempts++;
    if (code == GF_OK || (is_part_lost && loading->attempts < ATTEMPTS_MAX))
        return GF_OK;
    sender_abandon(&sender);
    if (is_part_lost)
        return report(error, GF_UNAVAILABLE,
                      "cannot create job '%.80s': the connection or the server was lost %d times "
                      "during the sending of the initial weights",
                      loading->args->name, ATTEMPTS_MAX);
    return report(error, code, "cannot send the initial weights of job '%.80s': %.380s",
                  loading->args->name, reason.message);
}

/* -- Waiting -- */

gf_code job_await_creation(gf_op *op, gf_job **job, uint64_t *loaded_bytes, gf_error *error)
{
    gf_code code = gf_op_wait(op, error);
    if (code != GF_OK)
        return code;
    Gradfold__V1__CreateJobResult *result = call_response(op)->create_job;
    *loaded_bytes = result->job != nullptr ? result->job->loaded_bytes : 0;
    code = job_take_status(&result->job, job, error);
    if (code == GF_OK)
        (*job)->created = result->created;
    return code;
}

/* How long the server may take to store the weights, with up to two optimizer states. A table with
 * raw ids has no size in `args`, so loaded_bytes stands for it. */
static uint64_t initial_storing_ms(const gf_job_args *args, uint64_t loaded_bytes)
{
    uint64_t bytes = 0;
    for (const gf_node *node = args->nodes; node < args->nodes + args->n_nodes; node++) {
        const gf_tensor whole = {.shape = node->shape, .ndim = node->ndim};
        const uint64_t own = gf_dtype_bytes(node->dtype, tensor_elements(&whole));
        bytes += own * (node->optimizer != nullptr || args->optimizer != nullptr ? 3 : 1);
    }
    return (bytes + loaded_bytes) / STORED_BYTES_PER_MS;
}

gf_code initial_wait(struct loading *loading, const gf_job *job, uint64_t loaded_bytes,
                     gf_error *error)
{
    const bool has_advanced = job->id != loading->seen_id || loaded_bytes != loading->seen_bytes;
    loading->seen_id = job->id;
    loading->seen_bytes = loaded_bytes;
    if (has_advanced)
        loading->advanced_ms = clock_now_ms();
    const bool is_storing = job->rounds[0].state != GF_ROUND_OPEN;
    const bool may_be_storing = is_storing || job->spread; /* the other shares are stored first */
    const uint64_t since_ms =
        loading->advanced_ms +
        (may_be_storing ? initial_storing_ms(loading->args, loaded_bytes) : 0);
    if (clock_now_ms() >= clock_after(since_ms, loading_timeout_ms(loading)))
        return report(error, GF_DEADLINE_EXCEEDED,
                      "cannot create job '%.80s': %s for %" PRIu64 " ms", loading->args->name,
                      is_storing ? "the server has not stored the initial weights"
                                 : "another creator has begun to send initial weights, and has "
                                   "sent no more",
                      clock_now_ms() - loading->advanced_ms);
    loading->pause_ms = MIN(loading->pause_ms + loading->pause_ms / 2 + 1, PAUSE_MAX_MS);
    if (!op_pause(loading->client, loading->pause_ms))
        return report(error, GF_CLIENT_CANCELLED, "the operation was cancelled");
    return GF_OK;
}

gf_code initial_advance(struct loading *loading, const gf_job *job, uint64_t loaded_bytes,
                        gf_error *error)
{
    if (!job->created)
        return initial_wait(loading, job, loaded_bytes, error);
    loading->own_id = loading->seen_id = job->id;
    loading->seen_bytes = loaded_bytes;
    loading->pause_ms = 0;
    const gf_code code = initial_send(loading, error);
    loading->advanced_ms = clock_now_ms();
    return code;
}
