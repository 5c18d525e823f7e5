/* The client of the key-value store, which only the backend uses. */
#include <stdlib.h>
#include <string.h>

#include "gradfold/communicator.h"
#include "lib/call.h"
#include "link/report.h"

static gf_code key_call_submit(gf_client *client, const gf_key_args *args,
                               Gradfold__V1__Request *message, bool background, gf_op **op,
                               gf_error *error)
{
    message->job_id = args->job_id;
    message->has_job_id = args->job_id != 0;
    return call_start(client, client_link(client, args->job, args->part), message, args->timeout_ms,
                      background, op, error);
}

gf_code gf_put(gf_client *client, const gf_key_args *given, const char *value, bool if_absent,
               gf_error *error)
{
    gf_key_args args;
    gf_op *op = NULL;
    gf_code code = args_read(&args, sizeof args, given, "gf_key_args", error);
    if (code != GF_OK)
        return code;
    Gradfold__V1__Put put = GRADFOLD__V1__PUT__INIT;
    put.job = (char *)(uintptr_t)args.job; /* the message only reads what its fields point to */
    put.part = part_text(args.part);
    put.key = (char *)(uintptr_t)args.key;
    put.has_value = value != NULL;
    put.value = (ProtobufCBinaryData){value ? strlen(value) : 0, (uint8_t *)(uintptr_t)value};
    put.has_if_absent = put.if_absent = if_absent;
    code = key_call_submit(client, &args, REQUEST(put, PUT, &put), false, &op, error);
    if (code == GF_OK)
        code = gf_op_wait(op, error);
    gf_op_free(op);
    return code;
}

gf_code keys_read_start(gf_client *client, const gf_key_args *args, bool background, gf_op **op,
                        gf_error *error)
{
    Gradfold__V1__Read read = GRADFOLD__V1__READ__INIT;
    read.job = (char *)(uintptr_t)args->job;
    read.part = part_text(args->part);
    read.prefix = (char *)(uintptr_t)args->key;
    return key_call_submit(client, args, REQUEST(read, READ, &read), background, op, error);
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
gf_code keys_read_wait(gf_op *op, gf_keys **keys, gf_error *error)
{
    const gf_code code = gf_op_wait(op, error);
    if (code != GF_OK)
        return code;
    const Gradfold__V1__ReadResult *result = call_response(op)->read;
    size_t bytes = sizeof(gf_keys) + result->n_keys * sizeof(gf_key);
    for (size_t i = 0; i < result->n_keys; i++) {
        if (result->keys[i]->key == NULL)
            return report(error, GF_CLIENT_PROTOCOL, "read: the answer has a value without a key");
        bytes += strlen(result->keys[i]->key) + result->keys[i]->value.len + 2;
    }
    gf_keys *copy = malloc(bytes);
    if (copy == NULL)
        return report(error, GF_CLIENT_NO_MEMORY, "no memory for %zu bytes of keys", bytes);
    gf_key *list = (gf_key *)(void *)(copy + 1);
    char *room = (char *)(list + result->n_keys);
    for (size_t i = 0; i < result->n_keys; i++) {
        const Gradfold__V1__KeyValue *from = result->keys[i];
        list[i].key = copy_with_end(&room, from->key, strlen(from->key));
        list[i].value = copy_with_end(&room, from->value.data, from->value.len);
    }
    *copy = (gf_keys){.list = list, .n = result->n_keys};
    *keys = copy;
    return GF_OK;
}

gf_code gf_read(gf_client *client, const gf_key_args *given, gf_keys **keys, gf_error *error)
{
    gf_key_args args;
    gf_op *op = NULL;
    gf_code code = args_read(&args, sizeof args, given, "gf_key_args", error);
    if (code == GF_OK)
        code = keys_read_start(client, &args, false, &op, error);
    if (code == GF_OK)
        code = keys_read_wait(op, keys, error);
    gf_op_free(op);
    return code;
}

void gf_keys_free(gf_keys *keys)
{
    free(keys);
}
