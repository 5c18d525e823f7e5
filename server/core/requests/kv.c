#include "core/requests/kv.h"

#include <stdlib.h>
#include <string.h>

#include "core/rounds/admission.h"
#include "core/rounds/jobs.h"
#include "core/rounds/part.h"

struct key_value *kv_find(const struct part *part, const char *key)
{
    list_each (link, &part->values)
        if (strcmp(list_entry(link, struct key_value, link)->key, key) == 0)
            return list_entry(link, struct key_value, link);
    return NULL;
}

static enum code check_put(const struct part *part, const struct put_offer *offer,
                           struct error *error)
{
    if (part->rules.durability != DURABILITY_MEMORY)
        return error_set(error, CODE_INVALID_ARGUMENT,
                         "keys end with the server, so their part needs the durability `memory`");
    if (offer->key[0] == '\0' || strlen(offer->key) > LIMIT_KEY)
        return error_set(error, CODE_INVALID_ARGUMENT, "a key has 1 to %d bytes", LIMIT_KEY);
    if (offer->bytes > LIMIT_VALUE_BYTES)
        return error_set(error, CODE_TOO_LARGE, "a value has at most %d bytes", LIMIT_VALUE_BYTES);
    return CODE_OK;
}

/* total_bytes: what all keys of the part need after the put */
static enum code append_value(struct core *core, const struct put_offer *offer,
                              uint64_t total_bytes, struct reply *reply)
{
    if (total_bytes > LIMIT_ALL_KEYS_BYTES)
        return error_set(&reply->error, CODE_RESOURCE_EXHAUSTED,
                         "the keys of a part have at most %d bytes together", LIMIT_ALL_KEYS_BYTES);
    const struct reservation reservation = admission_reservation_for_keys(reply->part, total_bytes);
    if (admission_grow(core, reply->part, &reservation, reply) != CODE_OK)
        return reply->error.code;
    struct key_value *value = calloc(1, sizeof *value + strlen(offer->key) + offer->bytes + 2);
    if (value == NULL)
        return error_set(&reply->error, CODE_RESOURCE_EXHAUSTED, "memory is exhausted");
    value->data = stpcpy(value->key, offer->key) + 1;
    value->bytes = offer->bytes;
    if (offer->bytes > 0)
        memcpy(value->data, offer->data, offer->bytes);
    list_append(&reply->part->values, &value->link);
    return CODE_OK;
}

/* The old value is freed last, so a refused put changes nothing. */
static enum code take_put(struct core *core, const struct event *event, struct reply *reply)
{
    const struct put_offer *offer = event->put;
    struct part *part = parts_need(core, offer->job, offer->part, reply);
    if (part == NULL)
        return reply->error.code;
    if (check_put(part, offer, &reply->error) != CODE_OK)
        return reply->error.code;
    job_use(core, event->peer, part->job);
    struct key_value *old = kv_find(part, offer->key);
    if (old != NULL && offer->if_absent)
        return CODE_OK;
    const uint64_t key_bytes = KEY_OWN_BYTES + strlen(offer->key);
    const uint64_t total_bytes = part->value_bytes - (old != NULL ? key_bytes + old->bytes : 0) +
                                 (offer->has_value ? key_bytes + offer->bytes : 0);
    if (offer->has_value) {
        if (append_value(core, offer, total_bytes, reply) != CODE_OK)
            return reply->error.code;
    }
    part->value_bytes = total_bytes;
    if (old != NULL)
        list_remove(&old->link);
    free(old);
    return CODE_OK;
}

void kv_put(struct core *core, const struct event *event, struct reply *reply)
{
    if (take_put(core, event, reply) != CODE_OK)
        error_prefix(&reply->error, "cannot put key '%.80s': ", event->put->key);
}

void kv_read(struct core *core, const struct event *event, struct reply *reply)
{
    reply->prefix = event->prefix;
    if (parts_need(core, event->job, event->part, reply) != NULL)
        job_use(core, event->peer, reply->part->job);
}
