#include "lib/pull.h"

#include <inttypes.h>
#include <stdlib.h>
#include <string.h>

#include "base/bulk_copy.h"
#include "base/checked.h"
#include "base/optimizer.h"
#include "base/shape.h"
#include "lib/pulled_rows.h"
#include "lib/spec.h"
#include "lib/view.h"
#include "link/clock.h"
#include "link/report.h"
#include "link/request_queue.h"
#include "proto/tensor_list.h"

/* The server stops waiting this much earlier than the caller. So its answer, which says what is
 * missing, comes in time. */
enum {
    WAIT_MARGIN_MAX_MS = 50,
    WAIT_MARGIN_DIVISOR = 8,
    TRACED_WAIT_MS = 2000 /* with GRADFOLD_TRACE, the server tells this often who is missing */
};

static_assert(GF_IDS_OF(0) == ARRAY_IDS << ARRAY_KIND_SHIFT);

struct pull_request {
    struct request request;
    gf_client *client;
    char *job;
    char *part;      /* NULL: the job's only part */
    uint64_t job_id; /* 0: any job of this name */
    bool learns_id;  /* the handle remembers the job that answers */
    uint64_t round;
    gf_gradient *gradients;
    size_t n;
    bool *takes_any_bytes; /* of each gradient: the caller has given GF_ANY_BYTES. NULL: of none */
    Gradfold__V1__RowIds **rows; /* owned; NULL with n_rows 0 */
    size_t n_rows;
    bool no_wait;
    Gradfold__V1__Blob blob;        /* has_bytes: the pull asks for this blob of a checkpoint */
    Gradfold__V1__Piece piece;      /* has_elements: the pull is one of an export */
    Gradfold__V1__OwnPush own_push; /* has_round: the handle has pushed to the part */
    gf_view *view; /* owned until the caller takes it; NULL: the sums go to the caller's memory */
    bool copies_view; /* the sums may come as a view, and are then copied to the caller's memory */
    bool is_of_program; /* false for the pulls of elastic loops and collectives */
    bool has_written; /* some attempt has accepted an answer whose sums go to the caller's memory */
    gf_pull_result result;
    uint64_t origin; /* names partly received sums for the server; 0: they cannot be continued */
};

static struct pull_request *pull_of(struct request *request)
{
    return (struct pull_request *)request;
}

static uint64_t pull_wait_ms(const struct pull_request *pull, uint64_t now_ms)
{
    if (pull->no_wait || now_ms >= pull->request.deadline_ms)
        return 0;
    if (pull->request.deadline_ms == NEVER)
        return UINT64_MAX; /* the server reduces it to its limit */
    uint64_t left_ms = pull->request.deadline_ms - now_ms;
    uint64_t margin_ms = left_ms / WAIT_MARGIN_DIVISOR;
    return left_ms - (margin_ms < WAIT_MARGIN_MAX_MS ? margin_ms : WAIT_MARGIN_MAX_MS);
}

/* Packs the request before each attempt, because the remaining time changes. */
static gf_code pull_prepare(struct link *link, struct request *request, gf_error *error)
{
    struct pull_request *pull = pull_of(request);
    uint64_t *nodes = malloc(pull->n * sizeof *nodes);
    if (nodes == NULL)
        return report(error, GF_CLIENT_NO_MEMORY, "no memory for %zu nodes", pull->n);
    for (size_t i = 0; i < pull->n; i++)
        nodes[i] = pull->gradients[i].node;
    Gradfold__V1__Request message = GRADFOLD__V1__REQUEST__INIT;
    Gradfold__V1__Pull op = GRADFOLD__V1__PULL__INIT;
    op.job = pull->job;
    op.part = pull->part;
    op.has_round = pull->round != GF_NEWEST_ROUND;
    op.round = pull->round;
    op.nodes = nodes;
    op.n_nodes = pull->n;
    op.rows = pull->rows;
    op.n_rows = pull->n_rows;
    op.blob = pull->blob.has_bytes ? &pull->blob : NULL;
    op.piece = pull->piece.has_elements ? &pull->piece : nullptr;
    op.own_push = pull->own_push.has_round ? &pull->own_push : NULL;
    SET(&op, wait_ms, pull_wait_ms(pull, clock_now_ms()));
    if (link->traced && op.wait_ms > TRACED_WAIT_MS)
        op.wait_ms = TRACED_WAIT_MS;
    if (pull->origin == 0)
        request->skip = 0;
    if (request->skip > 0) { /* only the rest of these sums */
        SET(&op, round, pull->result.round);
        SET(&op, origin, pull->origin);
        SET(&message, skip, request->skip);
    }
    pull->copies_view &= !link->cannot_map;
    op.has_view = op.view = (pull->view != NULL || pull->copies_view) && link->shared;
    op.has_as_list = op.as_list = true;
    message.has_job_id = pull->job_id != 0;
    message.job_id = pull->job_id;
    message.op_case = GRADFOLD__V1__REQUEST__OP_PULL;
    message.pull = &op;
    gf_code code = request_pack(request, &message, error);
    free(nodes);
    return code;
}

/* -- The answer -------------------------------------------------------------------------------- */

gf_code pull_check_memory(const gf_gradient *memory, enum dtype dtype, const uint64_t *shape,
                          size_t ndim, uint64_t bytes, gf_error *error)
{
    char text[SHAPE_TEXT_MAX];
    if (memory->dtype != 0 && (int)memory->dtype != (int)dtype)
        return report(error, GF_CLIENT_BUFFER,
                      "pull: node %" PRIu64 " is %s, the caller expects %s", memory->node,
                      dtype_name((int)dtype), gf_dtype_name(memory->dtype));
    if (bytes == memory->bytes)
        return GF_OK;
    return report(
        error, GF_CLIENT_BUFFER,
        "pull: node %" PRIu64 " is %s %s, %" PRIu64 " bytes; the caller's memory has %" PRIu64,
        memory->node, dtype_name((int)dtype), shape_text(text, shape, ndim), bytes, memory->bytes);
}

/* Compares the sums with the request, and sets *total to their bytes. After GF_CLIENT_BUFFER, the
 * answer itself is valid. is_rest: the answer continues one whose sizes have been accepted. */
static gf_code pull_check_sums(const struct pull_request *pull,
                               const Gradfold__V1__TensorList *sums, bool is_rest, uint64_t *total,
                               gf_error *error)
{
    gf_code code = GF_OK;
    for (size_t i = 0, dimension = 0; i < pull->n; i++) {
        gf_gradient *memory = &pull->gradients[i];
        const int dtype = (int)TENSOR_LIST_AT(sums, dtypes, i);
        const size_t ndim = TENSOR_LIST_AT(sums, ndims, i);
        const uint64_t *shape = ndim > 0 ? sums->dimensions + dimension : NULL;
        uint64_t elements, bytes;
        dimension += ndim;
        if (sums->nodes[i] != memory->node || !dtype_valid(dtype) ||
            !shape_size((enum dtype)dtype, shape, ndim, &elements, &bytes) ||
            !checked_add(*total, bytes, total))
            return report(error, GF_CLIENT_PROTOCOL,
                          "pull: gradient %zu of the answer was not requested", i);
        if (pull->takes_any_bytes != nullptr && pull->takes_any_bytes[i] && !is_rest)
            memory->bytes = bytes;
        if (code == GF_OK)
            code = pull_check_memory(memory, (enum dtype)dtype, shape, ndim, bytes, error);
    }
    return code;
}

/* Compares the answer with the request, and its body with the sizes of the tensors. */
static gf_code pull_check_answer(const struct pull_request *pull,
                                 const Gradfold__V1__PullResult *result,
                                 const Gradfold__V1__TensorList *sums, uint64_t body_bytes,
                                 gf_error *error)
{
    uint64_t total = 0;
    if (sums->n_nodes != pull->n)
        return report(error, GF_CLIENT_PROTOCOL,
                      "pull: the answer has %zu gradients instead of %zu", sums->n_nodes, pull->n);
    if (!tensor_list_has_shapes(sums) || !tensor_list_fits(sums, sums->n_contributions) ||
        !tensor_list_fits(sums, sums->n_weights) ||
        (result->has_segment && !tensor_list_fits(sums, sums->n_offsets)))
        return report(error, GF_CLIENT_PROTOCOL,
                      "pull: a column of the answer has a wrong number of entries");
    const gf_code code = pull_check_sums(pull, sums, result->skip != 0, &total, error);
    if (code == GF_CLIENT_PROTOCOL)
        return code;
    if (result->skip != 0 && (result->skip != pull->request.skip || result->skip > total))
        return report(error, GF_CLIENT_PROTOCOL, "pull: the answer leaves out the wrong bytes");
    total = result->has_segment ? 0 : total - result->skip;
    if (total != body_bytes)
        return report(error, GF_CLIENT_PROTOCOL,
                      "pull: the answer has a body of %" PRIu64 " bytes instead of %" PRIu64,
                      body_bytes, total);
    return code;
}

/* -- Memory for the sums ----------------------------------------------------------------------- */

/* Receives the sums in the caller's memory. */
static gf_code pull_aim(struct pull_request *pull, gf_error *error)
{
    struct request *request = &pull->request;
    request->into = malloc(pull->n * sizeof *request->into);
    if (request->into == NULL)
        return report(error, GF_CLIENT_NO_MEMORY, "no memory for %zu gradients", pull->n);
    request->n_into = pull->n;
    for (size_t i = 0; i < pull->n; i++)
        request->into[i] =
            (struct iovec){pull->gradients[i].data, (size_t)pull->gradients[i].bytes};
    return GF_OK;
}

/* Receives the sums in memory of the view, because the connection shares no memory. */
static gf_code pull_keep(struct pull_request *pull, gf_error *error)
{
    const gf_code code = view_place(pull->view, pull->gradients, pull->n, error);
    return code == GF_OK ? pull_aim(pull, error) : code;
}

/* Returns where a sum lies in the segment. NULL: it has no contributions, and is zero. */
static const uint8_t *sum_in(const struct mapping *segment, const Gradfold__V1__TensorList *sums,
                             size_t i)
{
    return TENSOR_LIST_AT(sums, contributions, i) == 0
               ? NULL
               : segment->data + TENSOR_LIST_AT(sums, offsets, i);
}

/* segment: NULL if the answer has no pin */
static gf_code pull_check_places(const struct pull_request *pull, const struct mapping *segment,
                                 const Gradfold__V1__TensorList *sums, gf_error *error)
{
    if ((pull->view == NULL && !pull->copies_view) || segment == NULL)
        return report(error, GF_CLIENT_PROTOCOL,
                      "pull: the answer is a view, which was not requested");
    for (size_t i = 0; i < pull->n; i++) {
        const uint64_t offset = TENSOR_LIST_AT(sums, offsets, i);
        const size_t alignment = dtype_alignment((enum dtype)TENSOR_LIST_AT(sums, dtypes, i));
        const bool has_place =
            mapping_holds(segment, offset, pull->gradients[i].bytes) && offset % alignment == 0;
        /* Only a sum without contributions has no place, and such a sum has no weight. */
        const bool is_zero =
            TENSOR_LIST_AT(sums, contributions, i) == 0 && TENSOR_LIST_AT(sums, weights, i) == 0;
        if (!is_zero && (!has_place || TENSOR_LIST_AT(sums, contributions, i) == 0))
            return report(error, GF_CLIENT_PROTOCOL,
                          "pull: node %" PRIu64 " does not lie in its segment, or is not aligned",
                          sums->nodes[i]);
    }
    return GF_OK;
}

/* Sets the gradients to sums in the server's memory. Sums without contributions are zeros. */
static gf_code pull_show(struct pull_request *pull, struct link *link,
                         const Gradfold__V1__TensorList *sums, gf_error *error)
{
    const struct mapping *segment = link->view_pin->segment;
    uint64_t zeros_bytes = 0;
    for (size_t i = 0; i < pull->n; i++)
        if (sum_in(segment, sums, i) == NULL && pull->gradients[i].bytes > zeros_bytes)
            zeros_bytes = pull->gradients[i].bytes;
    const void *zeros = view_zeros(pull->client, pull->view, zeros_bytes);
    if (zeros == NULL)
        return report(error, GF_CLIENT_NO_MEMORY, "no address space for zeros");
    for (size_t i = 0; i < pull->n; i++) {
        const void *data = sum_in(segment, sums, i);
        /* `data` is not const, because other pulls write to it. */
        pull->gradients[i].data = (void *)(uintptr_t)(data != NULL ? data : zeros);
    }
    view_hold(pull->client, pull->view, view_pin_take(link));
    return GF_OK;
}

/* One copy, where a socket would make two. The memory is unpinned after the copy. */
static void pull_copy(struct pull_request *pull, const struct mapping *segment,
                      const Gradfold__V1__TensorList *sums)
{
    uint64_t total_bytes = 0;
    for (size_t i = 0; i < pull->n; i++)
        total_bytes += pull->gradients[i].bytes;
    for (size_t i = 0; i < pull->n;) {
        uint8_t *to = pull->gradients[i].data;
        const uint8_t *from = sum_in(segment, sums, i);
        uint64_t bytes = pull->gradients[i++].bytes;
        if (bytes == 0)
            continue;
        if (from == NULL) {
            memset(to, 0, bytes);
            continue;
        }
        /* Sums that are neighbors on both sides are copied at once. */
        while (i < pull->n && pull->gradients[i].data == to + bytes &&
               sum_in(segment, sums, i) == from + bytes)
            bytes += pull->gradients[i++].bytes;
        bulk_copy(to, from, bytes, total_bytes);
    }
}

static gf_code pull_take_view(struct pull_request *pull, struct link *link,
                              const Gradfold__V1__TensorList *sums, gf_error *error)
{
    const struct mapping *segment = link->view_pin != NULL ? link->view_pin->segment : NULL;
    const gf_code code = pull_check_places(pull, segment, sums, error);
    if (code != GF_OK)
        return code;
    if (pull->view != NULL)
        return pull_show(pull, link, sums, error);
    pull_copy(pull, segment, sums);
    return GF_OK;
}

static gf_code pull_take_sums(struct pull_request *pull, struct link *link,
                              const Gradfold__V1__PullResult *result,
                              const Gradfold__V1__TensorList *sums, gf_error *error)
{
    struct request *request = &pull->request;
    gf_code code = pull_check_answer(pull, result, sums, link->body.left, error);
    pull->origin = result->origin;
    request->skip = result->skip;
    if (code == GF_OK)
        code = result->has_segment                       ? pull_take_view(pull, link, sums, error)
               : pull->view != NULL && result->skip == 0 ? pull_keep(pull, error)
                                                         : pull_aim(pull, error);
    pull->has_written |= code == GF_OK && pull->view == NULL;
    if (code == GF_OK && result->skip > 0)
        iov_advance(request->into, request->n_into, &link->body.at, result->skip);
    for (size_t i = 0; i < pull->n && code == GF_OK; i++) {
        gf_gradient *gradient = &pull->gradients[i];
        gradient->contributions = result->is_version ? 0 : TENSOR_LIST_AT(sums, contributions, i);
        gradient->weight = result->is_version ? 0 : TENSOR_LIST_AT(sums, weights, i);
    }
    return code;
}

static gf_code pull_accept(struct link *link, struct request *request,
                           const Gradfold__V1__Response *response, gf_error *error)
{
    struct pull_request *pull = pull_of(request);
    const Gradfold__V1__PullResult *result = response->pull;
    pull->result = (gf_pull_result){.round = result->round,
                                    .state = (gf_round_state)result->state,
                                    .is_version = result->is_version != 0};
    gf_code code = constant_check(&gradfold__v1__round_state__descriptor, (int)result->state,
                                  "round state", error);
    if (code != GF_OK)
        return code;
    if (result->sums == NULL)
        return report(error, GF_CLIENT_PROTOCOL, "pull: the answer has no sums");
    if (pull->learns_id)
        known_jobs_learn(pull->client, (struct job_address){link, pull->job, pull->part},
                         result->job_id, false);
    return pull_take_sums(pull, link, result, result->sums, error);
}

/* The server limits the wait to a day. If the caller waits longer, the pull is sent again. */
static bool pull_again(struct request *request, gf_code code, uint64_t now_ms)
{
    if (code == GF_NOT_FOUND && request->skip > 0) {
        /* The sums that were received in part are gone. Maybe there is a newer round. */
        request->skip = 0;
        return true;
    }
    if ((code == GF_RESOURCE_EXHAUSTED || code == GF_CLIENT_SYSTEM) &&
        pull_of(request)->copies_view) {
        pull_of(request)->copies_view = false; /* the program may hold all views or descriptors */
        return true;
    }
    return code == GF_DEADLINE_EXCEEDED && !pull_of(request)->no_wait &&
           now_ms + 2 * WAIT_MARGIN_MAX_MS < request->deadline_ms;
}

static void pull_request_free(struct request *request)
{
    gf_view_free(pull_of(request)->view);
    free(pull_of(request)->job);
    free(pull_of(request)->part);
    free((void *)pull_of(request)->rows);
    free(pull_of(request)->takes_any_bytes);
}

static const struct request_kind pull_kind = {
    .what = "pull",
    .result = GRADFOLD__V1__RESPONSE__RESULT_PULL,
    .prepare = pull_prepare,
    .answer_has_body = true,
    .accept = pull_accept,
    .again = pull_again,
    .free = pull_request_free,
};

static int compare_nodes(const void *first, const void *second)
{
    const uint64_t a = *(const uint64_t *)first, b = *(const uint64_t *)second;
    return (a > b) - (a < b);
}

/* A gradient whose `node` is not set is for node 0, and would get that node's sum. */
static gf_code pull_check_nodes_differ(const gf_pull_args *args, gf_error *error)
{
    const size_t n = args->n_gradients;
    size_t ascending = 1;
    while (ascending < n && args->gradients[ascending - 1].node < args->gradients[ascending].node)
        ascending++;
    if (ascending == n)
        return GF_OK;
    uint64_t *nodes = malloc(n * sizeof *nodes);
    if (nodes == NULL)
        return report(error, GF_CLIENT_NO_MEMORY, "no memory for %zu nodes", n);
    for (size_t i = 0; i < n; i++)
        nodes[i] = args->gradients[i].node;
    qsort(nodes, n, sizeof *nodes, compare_nodes);
    gf_code code = GF_OK;
    for (size_t i = 1; i < n && code == GF_OK; i++)
        if (nodes[i] == nodes[i - 1])
            code = report(error, GF_INVALID_ARGUMENT,
                          "cannot pull node %" PRIu64 " twice: set .node in each gf_gradient",
                          nodes[i]);
    free(nodes);
    return code;
}

gf_code pull_check(const gf_pull_args *args, gf_error *error)
{
    if (args->job == NULL)
        return report(error, GF_INVALID_ARGUMENT, "pull: job is NULL");
    if (args->gradients == NULL || args->n_gradients == 0)
        return report(error, GF_INVALID_ARGUMENT, "pull: there are no gradients");
    for (size_t i = 0; i < args->n_gradients && !args->view; i++) {
        if (args->gradients[i].bytes == GF_ANY_BYTES)
            return report(error, GF_INVALID_ARGUMENT,
                          "pull: node %" PRIu64 ": GF_ANY_BYTES needs a view",
                          args->gradients[i].node);
        if (args->gradients[i].data == NULL && args->gradients[i].bytes > 0)
            return report(error, GF_INVALID_ARGUMENT, "pull: node %" PRIu64 ": data is NULL",
                          args->gradients[i].node);
    }
    return pull_check_nodes_differ(args, error);
}

static bool is_worth_a_view(const gf_pull_args *args, bool is_chunk)
{
    uint64_t bytes = 0;
    for (size_t i = 0; i < args->n_gradients && bytes < SHARED_BYTES_MIN; i++)
        bytes += args->gradients[i].bytes;
    return bytes >= (is_chunk ? SHARED_BYTES_MIN / 4 : SHARED_BYTES_MIN);
}

/* The first answer replaces GF_ANY_BYTES, but that of a later attempt may have more rows. */
static gf_code pull_note_gradients(struct pull_request *pull, gf_error *error)
{
    for (size_t i = 0; i < pull->n; i++) {
        pull->request.needs_optimizers |= pull->gradients[i].node >> ARRAY_KIND_SHIFT != 0;
        if (pull->gradients[i].bytes != GF_ANY_BYTES)
            continue;
        if (pull->takes_any_bytes == nullptr)
            pull->takes_any_bytes = calloc(pull->n, sizeof *pull->takes_any_bytes);
        if (pull->takes_any_bytes == nullptr)
            return report(error, GF_CLIENT_NO_MEMORY, "no memory for a pull");
        pull->takes_any_bytes[i] = true;
    }
    return GF_OK;
}

gf_code pull_request_new(gf_client *client, const gf_pull_args *args, struct pull_options options,
                         struct request **request, gf_error *error)
{
    gf_code code = pull_check(args, error);
    if (code != GF_OK)
        return code;
    struct pull_request *pull = calloc(1, sizeof *pull);
    if (pull == NULL)
        return report(error, GF_CLIENT_NO_MEMORY, "no memory for a pull");
    pull->request.kind = &pull_kind;
    pull->request.is_for_share = options.is_for_share;
    pull->client = client;
    const char *part = part_text(args->part);
    pull->job = strdup(args->job);
    pull->part = part != NULL ? strdup(part) : NULL;
    pull->job_id = args->job_id;
    pull->learns_id = options.learns_id;
    pull->round = args->round;
    pull->gradients = args->gradients;
    pull->n = args->n_gradients;
    pull->no_wait = args->no_wait;
    pull->view = args->view ? view_new() : NULL;
    pull->is_of_program = options.link == NULL && !options.is_chunk && options.piece == NULL;
    pull->copies_view = (options.is_paired || pull->is_of_program) && !args->view &&
                        is_worth_a_view(args, options.is_chunk);
    if (options.blob != NULL)
        pull->blob = *options.blob;
    if (options.piece != nullptr)
        pull->piece = *options.piece;
    pull->request.needs_pieces = options.piece != nullptr;
    request_begin(options.link != NULL ? options.link : client_link(client, args->job, args->part),
                  &pull->request, client_timeout_ms(client, args->timeout_ms));
    trace_request(&pull->request, "job %s, part '%s', round %" PRId64, args->job,
                  part != NULL ? part : "", (int64_t)args->round);
    if (pull->job == NULL || (part != NULL && pull->part == NULL) ||
        (args->view && pull->view == NULL))
        code = report(error, GF_CLIENT_NO_MEMORY, "no memory for a pull");
    pull->n_rows = args->n_rows;
    pull->request.needs_weights = args->n_rows > 0;
    if (code == GF_OK)
        code = pull_note_gradients(pull, error);
    if (code == GF_OK && args->n_rows > 0)
        code = pulled_rows_copy(args, &pull->rows, error);
    if (code == GF_OK)
        *request = &pull->request;
    else
        request_free(&pull->request);
    return code;
}

struct job_address pull_address(struct request *request)
{
    return (struct job_address){request->link, pull_of(request)->job, pull_of(request)->part};
}

void pull_set_own_push(struct request *request, uint64_t round, uint32_t worker, bool has_conflict)
{
    Gradfold__V1__OwnPush *own = &pull_of(request)->own_push;
    gradfold__v1__own_push__init(own);
    SET(own, round, round);
    SET(own, worker, worker);
    own->has_has_conflict = own->has_conflict = has_conflict;
}

bool pull_has_written(const struct request *request)
{
    const struct pull_request *pull = (const struct pull_request *)request;
    return pull->is_of_program && pull->has_written;
}

void pull_report_written(gf_error *error)
{
    static const char note[] =
        ". The pull has begun to write into its arrays, so their values are undefined";
    if (error == NULL)
        return;
    const gf_error plain = *error;
    report(error, plain.code, "%.*s%s", (int)(sizeof plain.message - sizeof note), plain.message,
           note);
}

uint64_t pull_round(struct request *request)
{
    return pull_of(request)->result.round;
}

void pull_take_result(struct request *request, gf_pull_result *result)
{
    *result = pull_of(request)->result;
    result->view = pull_of(request)->view;
    pull_of(request)->view = NULL;
}
