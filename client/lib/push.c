/* The header is packed before each attempt, because its form depends on the connection:
 *   - only the places of the tensors, if the server can read all of their buffers;
 *   - else the tensors as a body;
 *   - after a lost connection, only the rest of a large body. */
#include "lib/push.h"

#include <errno.h>
#include <inttypes.h>
#include <stdlib.h>
#include <string.h>
#include <sys/param.h>
#include <sys/random.h>

#define XXH_INLINE_ALL
#include <xxhash.h>

#include "base/body_hash.h"
#include "base/bulk_copy.h"
#include "base/checked.h"
#include "base/shape.h"
#include "lib/buffer.h"
#include "link/clock.h"
#include "link/report.h"
#include "link/request_queue.h"
#include "proto/frame.h"
#include "proto/tensor_list.h"

_Static_assert(__BYTE_ORDER__ == __ORDER_LITTLE_ENDIAN__, "tensors travel as they lie in memory");

enum {
    SCALARS_MAX = 8,
    SKIP_BYTES_MIN = 1 << 20, /* smaller bodies are sent again as a whole */
};

#define EARLIER_REQUEST UINT64_MAX

struct push_request {
    struct request request;
    gf_client *client;
    struct push_options options;
    uint64_t job_id;
    Gradfold__V1__Push message; /* without the tensors */
    Gradfold__V1__PartialSum partial_sum;
    Gradfold__V1__Blob blob;
    Gradfold__V1__Scalar scalars[SCALARS_MAX];
    Gradfold__V1__Scalar *scalar_list[SCALARS_MAX];
    /* The columns `buffers` and `offsets` are set before each attempt. Unless n_buffers is above 0,
     * `offsets` has the place of each tensor in the body. */
    Gradfold__V1__TensorList tensors;
    struct iovec *body; /* one for each run of tensors that are adjacent in memory */
    size_t n_body;
    uint64_t body_bytes;
    gf_buffer **buffers; /* where the tensors lie; borrowed */
    size_t n_buffers;    /* 0: not all tensors lie in buffers */
    void *joined;        /* a copy of the tensors, to which `body` then points */
    bool is_in_spare;    /* the library has copied the tensors to a buffer */
    bool has_drawn_sequence;
    /* The connection that has carried the first copy of a push to the open round. 0: no copy was
     * sent. EARLIER_REQUEST: a failed call has sent one. */
    uint64_t first_epoch;
    struct push_request *next_share; /* a ring: see push_join_shares(). NULL: none */
    gf_push_result result;
    /* The lists and texts above lie behind this structure. */
};

static struct push_request *push_of(struct request *request)
{
    return (struct push_request *)request;
}

/* -- Sending ----------------------------------------------------------------------------------- */

/* The caller of a paired push waits for the other workers anyway, so the server may hold the push
 * until they come. Half of the time is left for storing it if they do not. Any other push is
 * answered at once, unless the program has chosen buffers: then the server waits briefly. */
static void push_set_hold(const struct push_request *push, Gradfold__V1__Push *message)
{
    const struct request *request = &push->request;
    struct link *link = request->link;
    if (!push->options.is_of_program || !message->final)
        return;
    if (!push->options.is_paired && !push->is_in_spare)
        return;
    const uint64_t now_ms = clock_now_ms();
    const bool may_wait = push->options.is_paired && request->order > link->flushed_order &&
                          request->deadline_ms > now_ms;
    const uint64_t ms = may_wait ? (request->deadline_ms - now_ms) / 2 : 0;
    SET(message, hold_ms, ms < UINT32_MAX ? (uint32_t)ms : UINT32_MAX);
    if (may_wait)
        link->held_order = request->order;
}

/* skip: bytes at the beginning of the body that are not sent */
static gf_code push_pack(struct push_request *push, bool in_buffers, uint64_t skip, gf_error *error)
{
    Gradfold__V1__Push message = push->message;
    Gradfold__V1__TensorList tensors = push->tensors;
    tensors.n_buffers = tensors.n_offsets = in_buffers ? tensors.n_nodes : 0;
    tensor_list_shorten(&tensors);
    message.tensors = &tensors;
    push_set_hold(push, &message);
    Gradfold__V1__Request *request = REQUEST(push, PUSH, &message);
    request->has_job_id = push->job_id != 0;
    request->job_id = push->job_id;
    request->has_defer = request->defer = push->options.is_paired;
    request->has_skip = skip > 0;
    request->skip = skip;
    request->has_skip_hash = skip > 0 && !message.has_body_checksum; /* which covers all bytes */
    if (request->has_skip_hash)
        request->skip_hash = body_hash_scattered(push->body, 0, 0, skip);
    push->request.body_bytes = in_buffers ? 0 : push->body_bytes - skip;
    return request_pack(&push->request, request, error);
}

static void push_move_body(struct push_request *push, uint8_t *to)
{
    uint8_t *at = to;
    for (size_t i = 0; i < push->n_body; at += push->body[i++].iov_len)
        bulk_copy(at, push->body[i].iov_base, push->body[i].iov_len, push->body_bytes);
    push->body[0] = (struct iovec){to, push->body_bytes};
    push->n_body = 1;
}

/* Lets the body follow the head, without its first bytes. */
static void push_add_body(struct push_request *push, uint64_t skip)
{
    struct request *request = &push->request;
    if (iov_is_fine_grained(push->n_body, push->body_bytes) &&
        (push->joined = malloc(push->body_bytes)) != NULL)
        push_move_body(push, push->joined);
    struct iov_cursor first = {0};
    iov_advance(push->body, push->n_body, &first, skip);
    request->n_out = 1 + (size_t)iov_slice(push->body, push->n_body, first, request->out + 1,
                                           (int)push->n_body, request->body_bytes);
}

static bool server_reads_buffers(const struct link *link, const struct push_request *push)
{
    for (size_t i = 0; i < push->n_buffers; i++)
        if (!buffer_known(link, push->buffers[i]))
            return false;
    return push->n_buffers > 0 && link->shared;
}

/* Only the first copy chooses the number, because the server may have added that copy since. */
static void push_set_earliest_round(struct push_request *push)
{
    if (!push->message.any_round || push->first_epoch != 0)
        return;
    const struct own_rounds *own =
        known_jobs_own_rounds(push->client, push_address(&push->request), false);
    SET(&push->message, earliest_round,
        MAX(push->message.earliest_round, own != NULL ? own->begun_round : 0));
    push->first_epoch = push->request.link->epoch;
}

static gf_code push_prepare(struct link *link, struct request *request, gf_error *error)
{
    struct push_request *push = push_of(request);
    const uint64_t header_max = link->server.max_header_bytes;
    request->exclusive = false;
    request->n_out = 1;
    push_set_earliest_round(push);
    if (server_reads_buffers(link, push)) {
        const gf_code code = push_pack(push, true, 0, error);
        if (code != GF_OK || header_max == 0 ||
            request->head_bytes - FRAME_PREFIX_BYTES <= header_max)
            return code;
    }
    const bool continues = push->body_bytes >= SKIP_BYTES_MIN;
    const uint64_t skip = !continues                         ? 0
                          : request->skip < push->body_bytes ? request->skip
                                                             : push->body_bytes;
    const gf_code code = push_pack(push, false, skip, error);
    request->exclusive = skip > 0;
    if (code == GF_OK)
        push_add_body(push, skip);
    return code;
}

/* The server has forgotten some pushes of the worker since the push's earliest round. If it has
 * answered every copy so far, none has counted, and the push begins anew. The connection is closed
 * then, so that the requests behind the push are answered only after it. */
static gf_code push_take_undecided(struct push_request *push, uint64_t open_round, gf_error *error)
{
    struct link *link = push->request.link;
    gf_error reason;
    if (push->first_epoch != link->epoch)
        return report(error, GF_STALE_ROUND,
                      "cannot repeat the push of worker %" PRIu32 ": it may have counted, in a "
                      "round that the server has forgotten, so it is not added now. Continue with "
                      "the next change. To add an equal one, give it a new sequence of your own",
                      push->message.worker);
    push->first_epoch = 0;
    push->message.earliest_round = open_round;
    report(&reason, GF_CLIENT_UNREACHABLE, "a push has to be sent again");
    link_broke(link, &reason);
    request_again(&push->request);
    return GF_OK;
}

static gf_code push_accept(struct link *link, struct request *request,
                           const Gradfold__V1__Response *response, gf_error *error)
{
    struct push_request *push = push_of(request);
    const Gradfold__V1__PushResult *result = response->push;
    bool known = result->verdict == GRADFOLD__V1__VERDICT__VERDICT_ACCEPTED ||
                 result->verdict == GRADFOLD__V1__VERDICT__VERDICT_DUPLICATE;
    if (result->undecided && push->message.any_round)
        return push_take_undecided(push, result->round, error);
    if (result->has_received && request->skip > 0) {
        request->skip = result->received;
        if (request->state == REQUEST_SENDING) /* the rest of this body is not wanted */
            link_drop(link);
        request_again(request);
        return GF_OK;
    }
    if (!result->has_verdict || !known)
        return report(error, GF_CLIENT_PROTOCOL, "push: the answer has no verdict");
    const struct job_address address = {link, push->message.job, push->message.part};
    if (push->options.learns_id)
        known_jobs_learn(push->client, address, result->job_id, false);
    push->result = (gf_push_result){
        .verdict = (gf_verdict)result->verdict,
        .ignored = result->ignored,
        .round = result->round,
    };
    return GF_OK;
}

static void push_request_free(struct request *request)
{
    free(push_of(request)->joined);
    free(push_of(request)->message.after);
    free(push_of(request)->message.lr_nodes);
    free(push_of(request)->message.lrs);
}

static bool push_is_held_in_buffers(const struct request *request)
{
    const struct push_request *push = (const struct push_request *)request;
    return push->options.is_of_program && push->options.is_paired && push->message.final &&
           !push->is_in_spare && server_reads_buffers(request->link, push);
}

static const struct request_kind push_kind = {
    .what = "push",
    .result = GRADFOLD__V1__RESPONSE__RESULT_PUSH,
    .prepare = push_prepare,
    .accept = push_accept,
    .is_held_in_buffers = push_is_held_in_buffers,
    .free = push_request_free,
};

/* -- Making a push ----------------------------------------------------------------------------- */

gf_code push_check(const gf_push_args *args, size_t *n_dimensions, gf_error *error)
{
    if (args->job == NULL)
        return report(error, GF_INVALID_ARGUMENT, "push: job is NULL");
    if (args->tensors == NULL && args->n_tensors > 0)
        return report(error, GF_INVALID_ARGUMENT, "push: tensors is NULL");
    if (args->rates == nullptr && args->n_rates > 0)
        return report(error, GF_INVALID_ARGUMENT, "push: rates is NULL");
    /* The server's refusal would come too late to stop the final push, which names no round. */
    if (args->round == GF_OPEN_ROUND && !args->final)
        return report(error, GF_INVALID_ARGUMENT,
                      "cannot push to the open round: the push must be final. Send all tensors in "
                      "one push, or name the round");
    if (args->sequence == GF_NEW_SEQUENCE && !args->final)
        return report(error, GF_INVALID_ARGUMENT,
                      "cannot draw a sequence for a push that is not final: a restarted worker "
                      "would add the push twice. Number the worker's pushes of a round from 0, or "
                      "send all tensors in one final push");
    if (args->n_tensors > INT32_MAX)
        return report(error, GF_TOO_LARGE, "push: there are %zu tensors", args->n_tensors);
    if (args->n_scalars > SCALARS_MAX)
        return report(error, GF_INVALID_ARGUMENT, "a push can have at most %d scalars, not %zu",
                      SCALARS_MAX, args->n_scalars);
    for (size_t i = 0; i < args->n_scalars; i++)
        if (args->scalars == NULL || args->scalars[i].name == NULL)
            return report(error, GF_INVALID_ARGUMENT, "push: scalar %zu has no name", i);
    *n_dimensions = 0;
    for (const gf_tensor *t = args->tensors; t != NULL && t < args->tensors + args->n_tensors;
         t++) {
        if ((t->shape == NULL && t->ndim > 0) || t->ndim > UINT16_MAX)
            return report(error, GF_INVALID_ARGUMENT, "push: node %" PRIu64 ": no shape", t->node);
        *n_dimensions += t->ndim;
    }
    return GF_OK;
}

/* Copies the text to *room, and moves *room behind it. NULL is allowed. */
static char *keep_text(char **room, const char *text)
{
    char *copy = text != NULL ? *room : NULL;
    if (text != NULL)
        *room = stpcpy(copy, text) + 1;
    return copy;
}

static size_t push_text_bytes(const gf_push_args *args)
{
    const char *part = part_text(args->part);
    size_t bytes = strlen(args->job) + 1 + (part != NULL ? strlen(part) + 1 : 0);
    for (size_t i = 0; i < args->n_scalars; i++)
        bytes += strlen(args->scalars[i].name) + 1;
    return bytes;
}

/* room: for push_text_bytes() */
static void push_set_message(struct push_request *push, const gf_push_args *args, char *room)
{
    Gradfold__V1__Push *message = &push->message;
    gradfold__v1__push__init(message);
    message->job = keep_text(&room, args->job);
    message->part = keep_text(&room, part_text(args->part));
    message->has_worker = message->has_sequence = message->has_final = true;
    message->has_any_round = message->any_round = args->round == GF_OPEN_ROUND;
    message->has_round = !message->any_round;
    message->round = args->round;
    message->worker = args->worker;
    message->sequence = args->sequence;
    message->final = args->final;
    message->has_weight = args->weight > 1;
    message->weight = args->weight;
    message->scalars = push->scalar_list;
    message->n_scalars = args->n_scalars;
    for (size_t i = 0; i < args->n_scalars; i++) {
        Gradfold__V1__Scalar *scalar = push->scalar_list[i] = &push->scalars[i];
        gradfold__v1__scalar__init(scalar);
        scalar->name = keep_text(&room, args->scalars[i].name);
        SET(scalar, value, args->scalars[i].value);
    }
}

/* Returns a push with room for the tensors, or NULL without memory. */
static struct push_request *push_allocate(const gf_push_args *args, size_t n_dimensions)
{
    const size_t n = args->n_tensors;
    const size_t list_bytes = tensor_list_bytes(n, n_dimensions);
    struct push_request *push =
        malloc(sizeof *push + (n + 1) * (sizeof *push->body + sizeof *push->buffers) + list_bytes +
               push_text_bytes(args));
    if (push == NULL)
        return NULL;
    *push = (struct push_request){.request.kind = &push_kind, .body = (void *)(push + 1)};
    push->buffers = (void *)(push->body + n + 1);
    char *list = (char *)(push->buffers + n + 1);
    tensor_list_init(&push->tensors, list, n, n_dimensions);
    push_set_message(push, args, list + list_bytes);
    return push;
}

static void push_append_body(struct push_request *push, const void *data, uint64_t bytes)
{
    struct iovec *last = push->n_body > 0 ? &push->body[push->n_body - 1] : NULL;
    push->body_bytes += bytes;
    if (last != NULL && (const uint8_t *)last->iov_base + last->iov_len == data)
        last->iov_len += bytes;
    else if (bytes > 0) /* struct iovec has no const, but sending only reads the memory */
        push->body[push->n_body++] = (struct iovec){(void *)(uintptr_t)data, (size_t)bytes};
}

static gf_code push_add_tensors(struct push_request *push, const gf_push_args *args,
                                gf_error *error)
{
    Gradfold__V1__TensorList *list = &push->tensors;
    uint64_t *dimension = list->dimensions;
    for (size_t i = 0; i < args->n_tensors; i++) {
        const gf_tensor *t = &args->tensors[i];
        uint64_t elements, bytes, total;
        if (!dtype_valid((int)t->dtype))
            return report(error, GF_INVALID_ARGUMENT, "push: node %" PRIu64 ": no such dtype: %d",
                          t->node, (int)t->dtype);
        if (!shape_size((enum dtype)t->dtype, t->shape, t->ndim, &elements, &bytes) ||
            !checked_add(push->body_bytes, bytes, &total) || total > INT64_MAX)
            return report(error, GF_INVALID_ARGUMENT,
                          "push: node %" PRIu64 ": the shape is too large", t->node);
        if (t->data == NULL && bytes > 0)
            return report(error, GF_INVALID_ARGUMENT, "push: node %" PRIu64 ": no data", t->node);
        list->nodes[i] = t->node;
        list->dtypes[i] = t->dtype;
        list->ndims[i] = (uint32_t)t->ndim;
        list->offsets[i] = push->body_bytes;
        for (size_t d = 0; d < t->ndim; d++)
            *dimension++ = t->shape[d];
        push_append_body(push, t->data, bytes);
    }
    return request_reserve(&push->request, push->n_body, error);
}

static int compare_rates(const void *first, const void *second)
{
    const gf_rate *a = first, *b = second;
    return (a->node > b->node) - (a->node < b->node);
}

/* rates: ascending. The message has room for all of them. */
static gf_code push_write_rates(Gradfold__V1__Push *message, const gf_rate *rates, size_t n,
                                gf_error *error)
{
    for (const gf_rate *rate = rates; rate < rates + n; rate++) {
        if (rate > rates && rate->node == rate[-1].node)
            return report(error, GF_INVALID_ARGUMENT,
                          "push: two rates have the same node: set .node in each gf_rate");
        if (rate->node == GF_JOB_OPTIMIZER) {
            SET(message, lr, rate->lr);
        } else if (rate->node > UINT32_MAX) {
            return report(error, GF_UNKNOWN_NODE, "push: a rate names the unknown node %" PRIu64,
                          rate->node);
        } else {
            message->lr_nodes[message->n_lr_nodes++] = (uint32_t)rate->node;
            message->lrs[message->n_lrs++] = rate->lr;
        }
    }
    return GF_OK;
}

static gf_code push_add_rates(struct push_request *push, const gf_push_args *args, gf_error *error)
{
    Gradfold__V1__Push *message = &push->message;
    const size_t n = args->n_rates;
    push->request.needs_optimizers = true;
    gf_rate *rates = calloc(n, sizeof *rates);
    message->lr_nodes = calloc(n, sizeof *message->lr_nodes);
    message->lrs = calloc(n, sizeof *message->lrs);
    if (rates == nullptr || message->lr_nodes == nullptr || message->lrs == nullptr) {
        free(rates);
        return report(error, GF_CLIENT_NO_MEMORY, "no memory for %zu rates", n);
    }
    memcpy(rates, args->rates, n * sizeof *rates);
    qsort(rates, n, sizeof *rates, compare_rates);
    const gf_code code = push_write_rates(message, rates, n, error);
    free(rates);
    return code;
}

static uint64_t push_checksum(const struct push_request *push)
{
    XXH3_state_t state;
    XXH3_64bits_reset(&state);
    for (size_t i = 0; i < push->n_body; i++)
        XXH3_64bits_update(&state, push->body[i].iov_base, push->body[i].iov_len);
    return XXH3_64bits_digest(&state);
}

/* The tensors must still have their offsets in the body. */
static uint64_t tensor_bytes(const struct push_request *push, size_t i)
{
    const Gradfold__V1__TensorList *list = &push->tensors;
    return (i + 1 < list->n_nodes ? list->offsets[i + 1] : push->body_bytes) - list->offsets[i];
}

/* Lists the buffers, if all tensors lie in buffers. Until that is known, the column `buffers` has
 * the offsets in them. Hold the lock. */
static bool push_list_buffers(struct push_request *push, const gf_push_args *args)
{
    gf_buffer *last = NULL;
    for (size_t i = 0; i < args->n_tensors; i++) {
        const uint64_t bytes = tensor_bytes(push, i);
        uint64_t *offset = &push->tensors.buffers[i];
        *offset = 0; /* an empty tensor can lie in any buffer */
        if (bytes > 0)
            last = buffer_of(push->client, last, args->tensors[i].data, bytes, offset);
        if (bytes > 0 && last == NULL)
            return false;
        push->buffers[i] = last;
    }
    for (size_t i = 0; push->buffers[i] == NULL; i++)
        push->buffers[i] = last;
    return true;
}

static void push_find_buffers(struct push_request *push, const gf_push_args *args)
{
    Gradfold__V1__TensorList *list = &push->tensors;
    if (push->body_bytes == 0 || atomic_load(&push->client->n_buffers) == 0)
        return;
    pthread_mutex_lock(&push->client->lock);
    const bool all_in_buffers = push_list_buffers(push, args);
    pthread_mutex_unlock(&push->client->lock);
    for (size_t i = 0; all_in_buffers && i < args->n_tensors; i++) {
        gf_buffer *buffer = push->buffers[i];
        list->offsets[i] = list->buffers[i];
        list->buffers[i] = buffer_id(buffer);
        if (i == 0 || buffer != push->buffers[push->n_buffers - 1])
            push->buffers[push->n_buffers++] = buffer;
    }
}

/* The kernel draws the number, so that a forked or restored process cannot repeat it. */
static gf_code push_draw_sequence(struct push_request *push, gf_error *error)
{
    uint64_t *sequence = &push->message.sequence;
    push->has_drawn_sequence = true;
    while (getrandom(sequence, sizeof *sequence, 0) != sizeof *sequence)
        if (errno != EINTR)
            return report(error, GF_CLIENT_SYSTEM, "cannot draw a sequence: %s", strerror(errno));
    return GF_OK;
}

/* Of retired rounds, the server remembers only this client's last final push as each worker. If a
 * later one had replaced it, the repeat of a push to the open round would be refused. Two workers
 * whose hashes collide only wait for each other. */
static void push_set_series(struct push_request *push)
{
    const Gradfold__V1__Push *message = &push->message;
    if (!message->final)
        return;
    const char *part = message->part != NULL ? message->part : "";
    const uint64_t of_job = xxh3(message->job, strlen(message->job), message->worker);
    push->request.series = xxh3(part, strlen(part), of_job) | 1;
    push->request.blocks_series = message->any_round;
}

gf_code push_request_new(gf_client *client, const gf_push_args *args, struct push_options options,
                         struct request **request, gf_error *error)
{
    size_t n_dimensions = 0;
    gf_code code = push_check(args, &n_dimensions, error);
    if (code != GF_OK)
        return code;
    struct push_request *push = push_allocate(args, n_dimensions);
    if (push == NULL)
        return report(error, GF_CLIENT_NO_MEMORY, "no memory for a push of %zu tensors",
                      args->n_tensors);
    push->client = client;
    push->options = options;
    push->request.is_for_share = options.is_for_share;
    push->job_id = args->job_id;
    if (options.is_of_program)
        SET(&push->message, promises_goodbye, true);
    if (options.is_of_program && args->weight == 0)
        SET(&push->message, lacks_weight, true);
    if (options.partial_sum != NULL)
        *(push->message.partial_sum = &push->partial_sum) = *options.partial_sum;
    if (options.is_initial) {
        push->message.has_round = false;
        SET(&push->message, initial, true);
        SET(&push->message, first_element, options.first_element);
    }
    push_set_series(push);
    if (options.blob != NULL)
        *(push->message.blob = &push->blob) = *options.blob;
    request_begin(options.link != NULL ? options.link : client_link(client, args->job, args->part),
                  &push->request, client_timeout_ms(client, args->timeout_ms));
    trace_request(&push->request, "job %s, part '%s', round %" PRId64 ", worker %" PRIu32 "%s",
                  args->job, push->message.part != NULL ? push->message.part : "",
                  (int64_t)args->round, args->worker, args->final ? ", final" : "");
    code = push_add_tensors(push, args, error);
    if (code == GF_OK && args->n_rates > 0)
        code = push_add_rates(push, args, error);
    if (code == GF_OK && args->sequence == GF_NEW_SEQUENCE)
        code = push_draw_sequence(push, error);
    if (code != GF_OK) {
        request_free(&push->request);
        return code;
    }
    push->message.has_body_checksum = args->checksum;
    push->message.body_checksum = args->checksum ? push_checksum(push) : 0;
    if (!args->copy && !options.is_initial)
        push_find_buffers(push, args);
    *request = &push->request;
    return GF_OK;
}

uint64_t push_bytes_to_share(const struct request *request)
{
    const struct push_request *push = (const struct push_request *)request;
    return push->n_buffers == 0 ? push->body_bytes : 0;
}

gf_code push_keep_copy(struct request *request, gf_error *error)
{
    struct push_request *push = push_of(request);
    if (push->body_bytes == 0)
        return GF_OK;
    push->joined = malloc(push->body_bytes);
    if (push->joined == NULL)
        return report(error, GF_CLIENT_NO_MEMORY, "no memory for a copy of %" PRIu64 " bytes",
                      push->body_bytes);
    push_move_body(push, push->joined);
    return GF_OK;
}

void push_copy_to(struct request *request, gf_buffer *buffer)
{
    struct push_request *push = push_of(request);
    push_move_body(push, gf_buffer_data(buffer));
    push->buffers[push->n_buffers++] = buffer;
    push->is_in_spare = true;
    for (size_t i = 0; i < push->tensors.n_nodes; i++)
        push->tensors.buffers[i] = buffer_id(buffer);
}

const Gradfold__V1__Push *push_message(const struct request *request)
{
    return &((const struct push_request *)request)->message;
}

struct job_address push_address(const struct request *request)
{
    const Gradfold__V1__Push *message = push_message(request);
    return (struct job_address){request->link, message->job, message->part};
}

bool push_has_drawn_sequence(const struct request *request)
{
    return ((const struct push_request *)request)->has_drawn_sequence;
}

struct push_identity push_identity(const struct request *request)
{
    const struct push_request *push = (const struct push_request *)request;
    return (struct push_identity){push->message.sequence, push->message.earliest_round,
                                  push->first_epoch != 0};
}

void push_repeat(struct request *request, struct push_identity identity)
{
    struct push_request *push = push_of(request);
    push->message.sequence = identity.sequence;
    if (!identity.was_sent)
        return;
    SET(&push->message, earliest_round, identity.earliest_round);
    push->first_epoch = EARLIER_REQUEST;
}

void push_join_shares(struct request *const *requests, size_t n)
{
    for (size_t i = 0; i < n; i++) {
        push_of(requests[i])->next_share = push_of(requests[(i + 1) % n]);
        push_of(requests[i])->message.sequence = push_of(requests[0])->message.sequence;
    }
}

static uint64_t push_hash_share(const struct push_request *push)
{
    const Gradfold__V1__TensorList *list = &push->tensors;
    const Gradfold__V1__Push *message = &push->message;
    uint64_t hash = push_checksum(push) + MAX(message->weight, 1);
    if (message->has_lr)
        hash = xxh3(&message->lr, sizeof message->lr, hash);
    hash = xxh3(message->lr_nodes, message->n_lr_nodes * sizeof *message->lr_nodes, hash);
    hash = xxh3(message->lrs, message->n_lrs * sizeof *message->lrs, hash);
    hash = xxh3(list->nodes, list->n_nodes * sizeof *list->nodes, hash);
    hash = xxh3(list->dtypes, list->n_dtypes * sizeof *list->dtypes, hash);
    return xxh3(list->dimensions, list->n_dimensions * sizeof *list->dimensions, hash);
}

uint64_t push_hash_content(const struct request *request)
{
    const struct push_request *push = (const struct push_request *)request;
    uint64_t hash = push_hash_share(push);
    for (const struct push_request *other = push->next_share; other != nullptr && other != push;
         other = other->next_share)
        hash = xxh3(&hash, sizeof hash, push_hash_share(other));
    return hash | 1;
}

uint64_t push_job_id(const struct request *request)
{
    return ((const struct push_request *)request)->job_id;
}

void push_set_after(struct request *request, uint64_t *sequences, size_t n)
{
    push_of(request)->message.after = sequences;
    push_of(request)->message.n_after = n;
}

void push_report_version(struct request *request, uint64_t pulled_version)
{
    SET(&push_of(request)->message, pulled_version, pulled_version);
}

void push_report_wait(struct request *request, uint64_t waited_ms)
{
    SET(&push_of(request)->message, waited_ms, (uint32_t)MIN(waited_ms, UINT32_MAX));
}

void push_result(const struct request *request, gf_push_result *result)
{
    *result = ((const struct push_request *)request)->result;
}
