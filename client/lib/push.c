#include "lib/push.h"

#include <inttypes.h>
#include <stdlib.h>
#include <string.h>

#define XXH_INLINE_ALL
#include <xxhash.h>

#include "base/body_hash.h"
#include "base/checked.h"
#include "base/shape.h"
#include "lib/buffer.h"
#include "link/report.h"
#include "link/request_queue.h"
#include "proto/frame.h"

_Static_assert(__BYTE_ORDER__ == __ORDER_LITTLE_ENDIAN__, "tensors travel as they lie in memory");

enum {
    COPIED_BYTES = 1024, /* a body up to this size is copied behind its head */
    FEW = 4,             /* up to this number of tensors, the header needs no allocation */
    SCALARS_MAX = 8,
    SKIP_BYTES_MIN = 1 << 20, /* smaller bodies are sent again as a whole */
};

/* A push can be sent in three forms: with its tensors as a body, only with their sources, or with
 * the rest of a body that was interrupted. The second form needs all tensors in buffers. */
struct push_form {
    uint8_t *head;
    size_t head_bytes;
    size_t n_out; /* number of vectors, including the head */
    uint64_t body_bytes;
};

/* Where a tensor lies. */
struct buffer_source {
    gf_buffer *buffer; /* borrowed: the buffer exists longer than the push */
    uint64_t offset;
};

struct push_request {
    struct request request;
    gf_push_result result;
    struct push_form with_body;
    struct push_form with_sources;
    struct push_form with_rest;
    struct iovec *rest;  /* the vectors of with_rest; NULL: not used yet */
    struct iovec *all;   /* the vectors of with_body; NULL: they are in request.out */
    gf_buffer **buffers; /* where the tensors lie; NULL: not all lie in buffers */
    size_t n_buffers;
    bool has_checksum;
    /* If the handle is to remember the job that answers. Else all are NULL. */
    gf_client *client;
    char *job;
    char *part;
};

static struct push_request *push_of(struct request *request)
{
    return (struct push_request *)request;
}

/* -- Sending and answers ----------------------------------------------------------------------- */

static const struct push_form *push_choose(struct link *link, struct push_request *push)
{
    uint64_t header_max = link->server.max_header_bytes;
    if (push->buffers == NULL || !link->shared ||
        (header_max != 0 && push->with_sources.head_bytes - FRAME_PREFIX_BYTES > header_max))
        return &push->with_body;
    for (size_t i = 0; i < push->n_buffers; i++)
        if (!buffer_known(link, push->buffers[i]))
            return &push->with_body;
    return &push->with_sources;
}

/* Copies the head, and appends the fields `skip` and `skip_hash` to the message. A checksum covers
 * the skipped bytes already. */
static uint8_t *head_with_skip(const struct push_request *push, uint64_t skip, size_t *bytes)
{
    const struct push_form *whole = &push->with_body;
    Gradfold__V1__Request more = GRADFOLD__V1__REQUEST__INIT;
    more.has_skip = true;
    more.skip = skip;
    more.has_skip_hash = !push->has_checksum;
    if (more.has_skip_hash)
        more.skip_hash = body_hash_scattered(push->all + 1, 0, 0, skip);
    *bytes = whole->head_bytes + gradfold__v1__request__get_packed_size(&more);
    uint8_t *head = malloc(*bytes);
    if (head == NULL)
        return NULL;
    memcpy(head, whole->head, whole->head_bytes);
    gradfold__v1__request__pack(&more, head + whole->head_bytes);
    frame_prefix_encode(head, (uint32_t)(*bytes - FRAME_PREFIX_BYTES), whole->body_bytes - skip);
    return head;
}

/* Leaves out the first request->skip bytes of the body. */
static gf_code push_make_rest(struct push_request *push, gf_error *error)
{
    struct request *request = &push->request;
    const struct push_form *whole = &push->with_body;
    struct push_form *rest = &push->with_rest;
    uint64_t skip = request->skip < whole->body_bytes ? request->skip : whole->body_bytes;
    *rest = (struct push_form){.n_out = whole->n_out, .body_bytes = whole->body_bytes - skip};
    rest->head = head_with_skip(push, skip, &rest->head_bytes);
    if (push->rest == NULL)
        push->rest = calloc(whole->n_out, sizeof *push->rest);
    if (rest->head == NULL || push->rest == NULL)
        return report(error, GF_CLIENT_NO_MEMORY, "no memory to continue a push");
    for (size_t i = 1; i < whole->n_out; i++) {
        const struct iovec *piece = &push->all[i];
        size_t out = skip < piece->iov_len ? (size_t)skip : piece->iov_len;
        push->rest[i] = (struct iovec){(uint8_t *)piece->iov_base + out, piece->iov_len - out};
        skip -= out;
    }
    return GF_OK;
}

/* Chooses the form before each sending: the next connection does not know the buffers. */
static gf_code push_prepare(struct link *link, struct request *request, gf_error *error)
{
    struct push_request *push = push_of(request);
    if (push->buffers == NULL && push->with_body.body_bytes < SKIP_BYTES_MIN)
        return GF_OK;
    const struct push_form *form = push_choose(link, push);
    request->exclusive = false;
    if (push->all == NULL)
        push->all = request->out;
    request->out = push->all;
    free(push->with_rest.head);
    push->with_rest.head = NULL;
    /* A server without an id would continue the push without a look at the hash. */
    if (form == &push->with_body && form->body_bytes >= SKIP_BYTES_MIN && request->skip > 0 &&
        link->server.server_id != 0) {
        gf_code code = push_make_rest(push, error);
        if (code != GF_OK)
            return code;
        form = &push->with_rest;
        request->out = push->rest;
        request->exclusive = true;
    }
    request->head_bytes = form->head_bytes;
    request->out[0] = (struct iovec){form->head, form->head_bytes};
    request->n_out = form->n_out;
    request->body_bytes = form->body_bytes;
    return GF_OK;
}

static gf_code push_accept(struct link *link, struct request *request,
                           const Gradfold__V1__Response *response, gf_error *error)
{
    const Gradfold__V1__PushResult *result = response->push;
    bool known = result->verdict == GRADFOLD__V1__VERDICT__VERDICT_ACCEPTED ||
                 result->verdict == GRADFOLD__V1__VERDICT__VERDICT_DUPLICATE;
    if (result->has_received && request->skip > 0) {
        request->skip = result->received;
        if (request->state == REQUEST_SENDING) /* the rest of this body is not wanted */
            link_drop(link);
        request_again(request);
        return GF_OK;
    }
    if (!result->has_verdict || !known)
        return report(error, GF_CLIENT_PROTOCOL, "push: the answer has no verdict");
    struct push_request *push = push_of(request);
    if (push->client != NULL)
        known_jobs_learn(push->client, (struct job_address){link, push->job, push->part},
                         result->job_id, false);
    push->result = (gf_push_result){
        .verdict = (gf_verdict)result->verdict,
        .ignored = result->ignored,
        .round = result->round,
    };
    return GF_OK;
}

static void push_request_free(struct request *request)
{
    struct push_request *push = push_of(request);
    if (push->all != NULL)
        request->out = push->all;
    free(push->rest);
    free(push->with_rest.head);
    free(push->with_sources.head);
    free(push->buffers);
    free(push->job);
    free(push->part);
}

static const struct request_kind push_kind = {
    .what = "push",
    .result = GRADFOLD__V1__RESPONSE__RESULT_PUSH,
    .prepare = push_prepare,
    .accept = push_accept,
    .free = push_request_free,
};

/* -- Making a push ----------------------------------------------------------------------------- */

static gf_code push_check(const gf_push_args *args, gf_error *error)
{
    if (args->job == NULL)
        return report(error, GF_INVALID_ARGUMENT, "push: job is NULL");
    if (args->tensors == NULL && args->n_tensors > 0)
        return report(error, GF_INVALID_ARGUMENT, "push: tensors is NULL");
    if (args->n_scalars > SCALARS_MAX)
        return report(error, GF_INVALID_ARGUMENT, "a push can have at most %d scalars, not %zu",
                      SCALARS_MAX, args->n_scalars);
    for (size_t i = 0; i < args->n_scalars; i++)
        if (args->scalars == NULL || args->scalars[i].name == NULL)
            return report(error, GF_INVALID_ARGUMENT, "push: scalar %zu has no name", i);
    return GF_OK;
}

static gf_code push_add_tensor(struct request *request, const gf_tensor *tensor, gf_error *error)
{
    uint64_t elements;
    uint64_t bytes;
    uint64_t total;
    if (!dtype_valid((int)tensor->dtype))
        return report(error, GF_INVALID_ARGUMENT, "push: node %" PRIu64 ": no such dtype: %d",
                      tensor->node, (int)tensor->dtype);
    if (tensor->shape == NULL && tensor->ndim > 0)
        return report(error, GF_INVALID_ARGUMENT, "push: node %" PRIu64 ": no shape", tensor->node);
    if (!shape_size((enum dtype)tensor->dtype, tensor->shape, tensor->ndim, &elements, &bytes) ||
        !checked_add(request->body_bytes, bytes, &total) || total > INT64_MAX)
        return report(error, GF_INVALID_ARGUMENT, "push: node %" PRIu64 ": the shape is too large",
                      tensor->node);
    if (tensor->data == NULL && bytes > 0)
        return report(error, GF_INVALID_ARGUMENT, "push: node %" PRIu64 ": no data", tensor->node);
    request_add_body(request, tensor->data, bytes);
    return GF_OK;
}

static gf_code push_add_tensors(struct request *request, const gf_push_args *args, gf_error *error)
{
    gf_code code = request_reserve(request, args->n_tensors, error);
    for (size_t i = 0; i < args->n_tensors && code == GF_OK; i++)
        code = push_add_tensor(request, &args->tensors[i], error);
    return code;
}

static gf_code push_checksum(const struct request *request, uint64_t *sum, gf_error *error)
{
    XXH3_state_t *state = XXH3_createState();
    if (state == NULL)
        return report(error, GF_CLIENT_NO_MEMORY, "no memory for a checksum");
    XXH3_64bits_reset(state);
    for (size_t i = 1; i < request->n_out; i++)
        XXH3_64bits_update(state, request->out[i].iov_base, request->out[i].iov_len);
    *sum = XXH3_64bits_digest(state);
    XXH3_freeState(state);
    return GF_OK;
}

/* The contributions in a header. */
struct contributions {
    Gradfold__V1__Contribution *messages;
    Gradfold__V1__Contribution **list;
    Gradfold__V1__Contribution few_messages[FEW]; /* saves an allocation for up to FEW tensors */
    Gradfold__V1__Contribution *few[FEW];
};

static bool contributions_init(struct contributions *c, size_t n)
{
    c->messages = c->few_messages;
    c->list = c->few;
    if (n <= FEW)
        return true;
    c->messages = calloc(n, sizeof *c->messages + sizeof *c->list);
    c->list = (Gradfold__V1__Contribution **)(void *)(c->messages + n);
    return c->messages != NULL;
}

static void contributions_fill(struct contributions *c, const gf_push_args *args,
                               const struct buffer_source *sources)
{
    for (size_t i = 0; i < args->n_tensors; i++) {
        Gradfold__V1__Contribution *message = c->list[i] = &c->messages[i];
        gradfold__v1__contribution__init(message);
        message->has_node = true;
        message->node = args->tensors[i].node;
        message->has_dtype = true;
        message->dtype = (Gradfold__V1__DType)args->tensors[i].dtype;
        message->n_shape = args->tensors[i].ndim;
        message->shape = (uint64_t *)(uintptr_t)args->tensors[i].shape;
        message->has_buffer = message->has_offset = sources != NULL;
        if (sources != NULL) {
            message->buffer = buffer_id(sources[i].buffer);
            message->offset = sources[i].offset;
        }
    }
}

/* Packs the header of one form. sources NULL: the tensors are the body. */
static gf_code push_pack(const struct request *request, const gf_push_args *args,
                         const struct buffer_source *sources, Gradfold__V1__Push *push,
                         struct push_form *form, gf_error *error)
{
    struct contributions contributions;
    if (!contributions_init(&contributions, args->n_tensors))
        return report(error, GF_CLIENT_NO_MEMORY, "no memory for %zu tensors", args->n_tensors);
    contributions_fill(&contributions, args, sources);
    push->contributions = contributions.list;
    push->n_contributions = args->n_tensors;
    Gradfold__V1__Request message = GRADFOLD__V1__REQUEST__INIT;
    message.op_case = GRADFOLD__V1__REQUEST__OP_PUSH;
    message.push = push;
    message.has_id = true;
    message.id = request->id;
    message.has_job_id = args->job_id != 0;
    message.job_id = args->job_id;
    form->body_bytes = sources == NULL ? request->body_bytes : 0;
    form->n_out = sources == NULL ? request->n_out : 1;
    size_t room = form->body_bytes <= COPIED_BYTES ? (size_t)form->body_bytes : 0;
    gf_code code =
        head_pack(&message, form->body_bytes, room, &form->head, &form->head_bytes, error);
    if (contributions.messages != contributions.few_messages)
        free(contributions.messages);
    return code;
}

/* Finds the sources of all tensors. Returns NULL if a tensor lies in no buffer, or without
 * memory. */
static struct buffer_source *sources_find(gf_client *client, const struct request *request)
{
    size_t n = request->n_out - 1;
    if (request->body_bytes == 0 || atomic_load(&client->n_buffers) == 0)
        return NULL;
    struct buffer_source *sources = calloc(n, sizeof *sources);
    bool all = sources != NULL;
    gf_buffer *last = NULL;
    pthread_mutex_lock(&client->lock);
    for (size_t i = 0; i < n && all; i++) {
        const struct iovec *tensor = &request->out[i + 1];
        if (tensor->iov_len > 0)
            last = sources[i].buffer =
                buffer_of(client, last, tensor->iov_base, tensor->iov_len, &sources[i].offset);
        all = tensor->iov_len == 0 || last != NULL;
    }
    pthread_mutex_unlock(&client->lock);
    for (size_t i = 0; i < n && all; i++)
        if (sources[i].buffer == NULL) /* an empty tensor can lie in any buffer */
            sources[i].buffer = last;
    if (all)
        return sources;
    free(sources);
    return NULL;
}

static gf_code push_add_sources(gf_client *client, struct push_request *push,
                                const gf_push_args *args, Gradfold__V1__Push *message,
                                gf_error *error)
{
    struct buffer_source *sources = sources_find(client, &push->request);
    gf_code code = GF_OK;
    if (sources != NULL)
        push->buffers = calloc(args->n_tensors, sizeof *push->buffers);
    if (push->buffers != NULL) {
        for (size_t i = 0; i < args->n_tensors; i++)
            if (i == 0 || sources[i].buffer != sources[i - 1].buffer)
                push->buffers[push->n_buffers++] = sources[i].buffer;
        code = push_pack(&push->request, args, sources, message, &push->with_sources, error);
    }
    free(sources);
    return code;
}

/* Copies a small body behind its head, so that the push needs only one vector. */
static void push_join(struct request *request)
{
    uint8_t *at = request->head + request->head_bytes;
    for (size_t i = 1; i < request->n_out; i++) {
        if (request->out[i].iov_len > 0)
            memcpy(at, request->out[i].iov_base, request->out[i].iov_len);
        at += request->out[i].iov_len;
    }
    request->n_out = 1;
    request->out[0].iov_len += request->body_bytes;
}

/* The scalars in a header. */
struct scalars {
    Gradfold__V1__Scalar messages[SCALARS_MAX];
    Gradfold__V1__Scalar *list[SCALARS_MAX];
};

static void push_add_scalars(Gradfold__V1__Push *push, const gf_push_args *args, struct scalars *s)
{
    for (size_t i = 0; i < args->n_scalars; i++) {
        s->list[i] = &s->messages[i];
        gradfold__v1__scalar__init(s->list[i]);
        s->messages[i].name = (char *)(uintptr_t)args->scalars[i].name;
        s->messages[i].has_value = true;
        s->messages[i].value = args->scalars[i].value;
    }
    push->scalars = s->list;
    push->n_scalars = args->n_scalars;
}

static gf_code push_fill(gf_client *client, struct push_request *made, const gf_push_args *args,
                         gf_error *error)
{
    struct request *request = &made->request;
    struct scalars scalars;
    Gradfold__V1__Push push = GRADFOLD__V1__PUSH__INIT;
    push.job = (char *)(uintptr_t)args->job;
    push.part = part_text(args->part);
    push.has_worker = push.has_sequence = push.has_final = true;
    push.has_any_round = push.any_round = args->round == GF_OPEN_ROUND;
    push.has_round = !push.any_round;
    push.round = args->round;
    push.worker = args->worker;
    push.sequence = args->sequence;
    push.final = args->final;
    push.has_weight = args->weight > 1;
    push.weight = args->weight;
    push_add_scalars(&push, args, &scalars);
    gf_code code = push_add_tensors(request, args, error);
    if (code == GF_OK && args->checksum) {
        push.has_body_checksum = made->has_checksum = true;
        code = push_checksum(request, &push.body_checksum, error);
    }
    if (code == GF_OK)
        code = push_pack(request, args, NULL, &push, &made->with_body, error);
    if (code != GF_OK)
        return code;
    request->head = made->with_body.head;
    request->head_bytes = made->with_body.head_bytes;
    request->out[0] = (struct iovec){request->head, request->head_bytes};
    code = push_add_sources(client, made, args, &push, error);
    if (made->buffers == NULL && request->body_bytes <= COPIED_BYTES)
        push_join(request);
    return code;
}

static gf_code push_keep_names(gf_client *client, struct push_request *push,
                               const gf_push_args *args, gf_error *error)
{
    const char *part = part_text(args->part);
    push->client = client;
    push->job = strdup(args->job);
    push->part = strdup(part != NULL ? part : "");
    return push->job != NULL && push->part != NULL
               ? GF_OK
               : report(error, GF_CLIENT_NO_MEMORY, "no memory for a push");
}

gf_code push_request_new(gf_client *client, const gf_push_args *args, bool learns_id,
                         struct request **request, gf_error *error)
{
    gf_code code = push_check(args, error);
    if (code != GF_OK)
        return code;
    struct push_request *push = calloc(1, sizeof *push);
    if (push == NULL)
        return report(error, GF_CLIENT_NO_MEMORY, "no memory for a push");
    push->request.kind = &push_kind;
    request_begin(client_link(client, args->job, args->part), &push->request,
                  client_timeout_ms(client, args->timeout_ms));
    trace_request(&push->request, "job %s, part '%s', round %" PRId64 ", worker %" PRIu32 "%s",
                  args->job, args->part != NULL && args->part->name != NULL ? args->part->name : "",
                  (int64_t)args->round, args->worker, args->final ? ", final" : "");
    code = push_fill(client, push, args, error);
    if (code == GF_OK && learns_id)
        code = push_keep_names(client, push, args, error);
    if (code == GF_OK)
        *request = &push->request;
    else
        request_free(&push->request);
    return code;
}

void push_result(const struct request *request, gf_push_result *result)
{
    *result = ((const struct push_request *)request)->result;
}
