/* The client of the key-value store. */
#include <stdlib.h>
#include <string.h>
#include <sys/random.h>

#include "lib/op.h"
#include "link/clock.h"
#include "link/report.h"
#include "link/request_queue.h"

struct key_call {
    struct request request;
    uint64_t version; /* the result of a put */
    /* A read. It owns the strings of `read`, and `keys` until the caller takes them. */
    Gradfold__V1__Read read;
    uint64_t wait_until_ms, job_id;
    gf_keys *keys;
};

static struct key_call *key_call_of(struct request *request)
{
    return (struct key_call *)request;
}

static void key_call_free(struct request *request)
{
    struct key_call *call = key_call_of(request);
    free(call->read.job);
    free(call->read.part);
    free(call->read.prefix);
    gf_keys_free(call->keys);
}

/* Makes an operation with one request. NULL: there is no memory. */
static struct gf_op *key_op_new(gf_client *client, const struct request_kind *kind, const char *job,
                                const gf_part *part, uint32_t timeout_ms)
{
    struct gf_op *op = op_new(client);
    struct key_call *call = op != NULL ? calloc(1, sizeof *call) : NULL;
    if (call == NULL) {
        gf_op_free(op);
        return NULL;
    }
    call->request.kind = kind;
    request_begin(client_link(client, job, part), &call->request,
                  client_timeout_ms(client, timeout_ms));
    op->other = &call->request;
    return op;
}

/* Submits the operation if `code` is GF_OK. Frees it after a failure. */
static gf_code key_op_submit(struct gf_op *made, gf_code code, bool background, gf_op **op,
                             gf_error *error)
{
    if (code == GF_OK)
        code = op_submit(made, background, error);
    if (code != GF_OK) {
        gf_op_free(made);
        return code;
    }
    *op = made;
    return report_ok(error);
}

/* NULL: the operation is of a different kind, is not complete, or has failed. */
static struct key_call *key_op_result(gf_op *op, const struct request_kind *kind)
{
    const bool has_result = op->other != NULL && op->other->kind == kind && gf_op_test(op) &&
                            op->other->outcome.code == GF_OK;
    return has_result ? key_call_of(op->other) : NULL;
}

/* -- Put --------------------------------------------------------------------------------------- */

static gf_code put_accept(struct link *link, struct request *request,
                          const Gradfold__V1__Response *response, gf_error *error)
{
    (void)link;
    if (!response->put->has_version)
        return report(error, GF_CLIENT_PROTOCOL, "put: the answer has no version");
    key_call_of(request)->version = response->put->version;
    return GF_OK;
}

static const struct request_kind put_kind = {
    .what = "put", .result = GRADFOLD__V1__RESPONSE__RESULT_PUT, .accept = put_accept};

/* The message only reads what its fields point to. */
static gf_code put_pack(struct request *request, const gf_put_args *args, gf_error *error)
{
    Gradfold__V1__Request message = GRADFOLD__V1__REQUEST__INIT;
    Gradfold__V1__Put put = GRADFOLD__V1__PUT__INIT;
    put.job = (char *)(uintptr_t)args->job;
    put.part = part_text(args->part);
    put.key = (char *)(uintptr_t)args->key;
    put.has_value = args->value != NULL;
    put.value = (ProtobufCBinaryData){args->bytes, (uint8_t *)(uintptr_t)args->value};
    put.has_exact = put.exact = args->exact;
    put.has_if_version = args->conditional;
    put.if_version = args->if_version;
    put.has_writer = put.has_sequence = true;
    put.writer = args->writer;
    put.sequence = args->sequence;
    if (put.writer == 0 && getrandom(&put.writer, sizeof put.writer, 0) != sizeof put.writer)
        return report(error, GF_CLIENT_SYSTEM, "put: cannot draw a random number");
    message.op_case = GRADFOLD__V1__REQUEST__OP_PUT;
    message.put = &put;
    message.job_id = args->job_id;
    message.has_job_id = message.job_id != 0;
    return request_pack(request, &message, error);
}

gf_code gf_put(gf_client *client, const gf_put_args *given, uint64_t *version, gf_error *error)
{
    gf_put_args args;
    gf_code code = args_read(&args, sizeof args, given, "gf_put_args", error);
    if (code != GF_OK)
        return code;
    if (args.key == NULL || (args.value == NULL && args.bytes > 0))
        return report(error, GF_INVALID_ARGUMENT, "put: the key or the value is NULL");
    if (args.if_version != 0 && !args.conditional)
        return report(error, GF_INVALID_ARGUMENT, "put: if_version needs `conditional`");
    struct gf_op *op = key_op_new(client, &put_kind, args.job, args.part, args.timeout_ms);
    if (op == NULL)
        return report(error, GF_CLIENT_NO_MEMORY, "no memory for a put");
    code = put_pack(op->other, &args, error);
    if (code == GF_OK)
        code = op_submit(op, false, error);
    if (code == GF_OK)
        code = gf_op_wait(op, error);
    if (code == GF_OK && version != NULL)
        *version = key_call_of(op->other)->version;
    gf_op_free(op);
    return code;
}

/* -- Read -------------------------------------------------------------------------------------- */

/* Packs the request before each attempt, because the remaining wait changes. */
static gf_code read_prepare(struct link *link, struct request *request, gf_error *error)
{
    struct key_call *call = key_call_of(request);
    Gradfold__V1__Request message = GRADFOLD__V1__REQUEST__INIT;
    const uint64_t now_ms = clock_now_ms();
    (void)link;
    call->read.wait_ms = call->wait_until_ms > now_ms ? call->wait_until_ms - now_ms : 0;
    message.op_case = GRADFOLD__V1__REQUEST__OP_READ;
    message.read = &call->read;
    message.job_id = call->job_id;
    message.has_job_id = message.job_id != 0;
    return request_pack(request, &message, error);
}

/* Copies the bytes and a 0 to *room, which then begins behind them. */
static const char *copy_with_end(char **room, const void *from, size_t bytes)
{
    char *to = *room;
    if (bytes > 0)
        memcpy(to, from, bytes);
    to[bytes] = '\0';
    *room += bytes + 1;
    return to;
}

/* The list, the keys and the values follow the gf_keys in one allocation. */
static gf_code read_accept(struct link *link, struct request *request,
                           const Gradfold__V1__Response *response, gf_error *error)
{
    const Gradfold__V1__ReadResult *result = response->read;
    size_t bytes = sizeof(gf_keys) + result->n_keys * sizeof(gf_key);
    (void)link;
    for (size_t i = 0; i < result->n_keys; i++) {
        if (result->keys[i]->key == NULL)
            return report(error, GF_CLIENT_PROTOCOL, "read: the answer has a value without a key");
        bytes += strlen(result->keys[i]->key) + result->keys[i]->value.len + 2;
    }
    gf_keys *keys = malloc(bytes);
    if (keys == NULL)
        return report(error, GF_CLIENT_NO_MEMORY, "no memory for %zu bytes of keys", bytes);
    gf_key *list = (gf_key *)(void *)(keys + 1);
    char *room = (char *)(list + result->n_keys);
    for (size_t i = 0; i < result->n_keys; i++) {
        const Gradfold__V1__KeyValue *from = result->keys[i];
        list[i] = (gf_key){.version = from->version, .bytes = from->value.len};
        list[i].key = copy_with_end(&room, from->key, strlen(from->key));
        if (from->has_value)
            list[i].value = copy_with_end(&room, from->value.data, from->value.len);
    }
    *keys = (gf_keys){.version = result->version, .list = list, .n = result->n_keys};
    key_call_of(request)->keys = keys;
    return GF_OK;
}

static const struct request_kind read_kind = {.what = "read",
                                              .result = GRADFOLD__V1__RESPONSE__RESULT_READ,
                                              .prepare = read_prepare,
                                              .accept = read_accept,
                                              .free = key_call_free};

static char *copy_or_empty(const char *text)
{
    return strdup(text != NULL ? text : "");
}

static gf_code read_begin(struct key_call *call, const gf_read_args *args, gf_error *error)
{
    Gradfold__V1__Read *read = &call->read;
    gradfold__v1__read__init(read);
    read->job = copy_or_empty(args->job);
    read->part = copy_or_empty(part_text(args->part));
    read->prefix = copy_or_empty(args->prefix);
    read->has_exact = read->exact = args->exact;
    read->has_without_values = read->without_values = args->without_values;
    read->has_after_version = read->has_wait_ms = true;
    read->after_version = args->after_version;
    call->job_id = args->job_id;
    call->wait_until_ms = call->request.begun_ms + args->wait_ms;
    if (call->request.deadline_ms != NEVER)
        call->request.deadline_ms += args->wait_ms;
    if (read->job == NULL || read->part == NULL || read->prefix == NULL)
        return report(error, GF_CLIENT_NO_MEMORY, "no memory for a read");
    return read_prepare(NULL, &call->request, error);
}

static gf_code read_start(gf_client *client, const gf_read_args *given, bool background, gf_op **op,
                          gf_error *error)
{
    gf_read_args args;
    const gf_code code = args_read(&args, sizeof args, given, "gf_read_args", error);
    if (code != GF_OK)
        return code;
    struct gf_op *made = key_op_new(client, &read_kind, args.job, args.part, args.timeout_ms);
    if (made == NULL)
        return report(error, GF_CLIENT_NO_MEMORY, "no memory for a read");
    return key_op_submit(made, read_begin(key_call_of(made->other), &args, error), background, op,
                         error);
}

gf_code gf_read_submit(gf_client *client, const gf_read_args *args, gf_op **op, gf_error *error)
{
    return read_start(client, args, true, op, error);
}

bool gf_op_read_result(gf_op *op, gf_keys **keys)
{
    struct key_call *call = key_op_result(op, &read_kind);
    if (call == NULL || call->keys == NULL)
        return false;
    *keys = call->keys;
    call->keys = NULL;
    return true;
}

gf_code gf_read(gf_client *client, const gf_read_args *args, gf_keys **keys, gf_error *error)
{
    gf_op *op = NULL;
    gf_code code = read_start(client, args, false, &op, error);
    if (code == GF_OK)
        code = gf_op_wait(op, error);
    if (code == GF_OK)
        gf_op_read_result(op, keys);
    gf_op_free(op);
    return code;
}

void gf_keys_free(gf_keys *keys)
{
    free(keys);
}
