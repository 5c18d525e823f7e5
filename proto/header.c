#include "proto/header.h"

#include <stdbool.h>

#include "base/utf8.h"

/* -- Unpacking -- */

/* protobuf-c allocates from here and never frees. After the first failure all others fail, too.
 * Otherwise protobuf-c could continue with the smaller fields of a message that does not fit. */
struct unpacking {
    struct arena *arena;
    bool exhausted;
};

static void *unpacking_alloc(void *data, size_t size)
{
    struct unpacking *unpacking = data;
    void *p = unpacking->exhausted ? NULL : arena_alloc(unpacking->arena, size);
    if (p == NULL)
        unpacking->exhausted = true;
    return p;
}

static void unpacking_free(void *data, void *p)
{
    (void)data;
    (void)p;
}

/* NULL: see the error. */
static void *unpack(const ProtobufCMessageDescriptor *kind, struct arena *arena,
                    const uint8_t *bytes, size_t n, struct error *error)
{
    struct unpacking unpacking = {.arena = arena};
    ProtobufCAllocator allocator = {unpacking_alloc, unpacking_free, &unpacking};
    ProtobufCMessage *message = protobuf_c_message_unpack(kind, &allocator, n, bytes);
    if (message == NULL && unpacking.exhausted)
        error_set(error, CODE_RESOURCE_EXHAUSTED,
                  "the header of %zu bytes needs more than %zu bytes of memory", n, arena->limit);
    else if (message == NULL)
        error_set(error, CODE_MALFORMED, "the header of %zu bytes is not a valid message", n);
    return message;
}

enum code header_unpack_request(struct arena *arena, const uint8_t *bytes, size_t n,
                                Gradfold__V1__Request **request, struct error *error)
{
    *request = unpack(&gradfold__v1__request__descriptor, arena, bytes, n, error);
    return *request != NULL ? CODE_OK : error->code;
}

enum code header_unpack_response(struct arena *arena, const uint8_t *bytes, size_t n,
                                 Gradfold__V1__Response **response, struct error *error)
{
    *response = unpack(&gradfold__v1__response__descriptor, arena, bytes, n, error);
    return *response != NULL ? CODE_OK : error->code;
}

/* -- Reading the bytes themselves -- */

enum wire_type {
    WIRE_VARINT = 0,
    WIRE_FIXED64 = 1,
    WIRE_BYTES = 2,
    WIRE_FIXED32 = 5,
};

struct unread {
    const uint8_t *at;
    const uint8_t *end;
};

static inline uint64_t take_varint(struct unread *s)
{
    if (s->at < s->end && *s->at < 0x80) /* most tags and lengths */
        return *s->at++;
    uint64_t value = 0;
    for (unsigned shift = 0; s->at < s->end && shift < 64; shift += 7) {
        uint8_t byte = *s->at++;
        value |= (uint64_t)(byte & 0x7F) << shift;
        if ((byte & 0x80) == 0)
            return value;
    }
    s->at = s->end;
    return value;
}

static struct unread take_bytes(struct unread *s, uint64_t n)
{
    struct unread taken = {s->at, n < (uint64_t)(s->end - s->at) ? s->at + n : s->end};
    s->at = taken.end;
    return taken;
}

static bool has_strings(const ProtobufCMessageDescriptor *message)
{
    for (unsigned i = 0; i < message->n_fields; i++)
        if (message->fields[i].type == PROTOBUF_C_TYPE_STRING ||
            message->fields[i].type == PROTOBUF_C_TYPE_MESSAGE)
            return true;
    return false;
}

/* Most messages number their first fields from 1 without a gap, so most fields need no search. */
static const ProtobufCFieldDescriptor *find_field(const ProtobufCMessageDescriptor *message,
                                                  unsigned number)
{
    if (number - 1 < message->n_fields && message->fields[number - 1].id == number)
        return &message->fields[number - 1];
    return protobuf_c_message_descriptor_get_field(message, number);
}

static bool message_is_clean(const ProtobufCMessageDescriptor *message, struct unread s);

static bool field_is_clean(const ProtobufCFieldDescriptor *field, struct unread content)
{
    if (field == NULL)
        return true;
    if (field->type == PROTOBUF_C_TYPE_STRING)
        return utf8_is_text((const char *)content.at, (size_t)(content.end - content.at));
    if (field->type != PROTOBUF_C_TYPE_MESSAGE || !has_strings(field->descriptor))
        return true;
    return message_is_clean(field->descriptor, content);
}

/* False: the field has an unknown wire type. */
static inline bool skip_field(struct unread *s, uint64_t tag)
{
    switch (tag & 7) {
    case WIRE_VARINT:
        take_varint(s);
        return true;
    case WIRE_FIXED64:
        take_bytes(s, 8);
        return true;
    case WIRE_BYTES:
        take_bytes(s, take_varint(s));
        return true;
    case WIRE_FIXED32:
        take_bytes(s, 4);
        return true;
    default:
        return false;
    }
}

/* The recursion is bounded, because no message of the schema contains itself. Invalid bytes count
 * as clean: unpacking refuses them. */
static bool message_is_clean(const ProtobufCMessageDescriptor *message, struct unread s)
{
    while (s.at < s.end) {
        uint64_t tag = take_varint(&s);
        if ((tag & 7) != WIRE_BYTES) {
            if (!skip_field(&s, tag))
                return true;
            continue;
        }
        struct unread content = take_bytes(&s, take_varint(&s));
        unsigned number = (unsigned)(tag >> 3);
        if (!field_is_clean(find_field(message, number), content))
            return false;
    }
    return true;
}

uint64_t header_request_id(const uint8_t *bytes, size_t n)
{
    enum {
        ID_TAG = 1 << 3 | WIRE_VARINT
    };
    struct unread s = {bytes, bytes + n};
    uint64_t id = 0;
    while (s.at < s.end) {
        uint64_t tag = take_varint(&s);
        if (tag == ID_TAG)
            id = take_varint(&s);
        else if (!skip_field(&s, tag))
            return id;
    }
    return id;
}

bool header_request_strings_ok(const uint8_t *bytes, size_t n)
{
    return message_is_clean(&gradfold__v1__request__descriptor, (struct unread){bytes, bytes + n});
}
