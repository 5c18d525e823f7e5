/* Unpacks headers into an arena with a limit, so that a hostile header costs bounded memory. The
 * message exists until arena_reset(). */
#pragma once

#include <stdbool.h>
#include <stddef.h>
#include <stdint.h>

#include "base/arena.h"
#include "base/error.h"
#include "base/must.h"
#include "gradfold.pb-c.h"

enum {
    PROTOCOL_VERSION = 1 /* the version in Hello; a server refuses all different ones */
};

/* CODE_MALFORMED: the bytes are no such message. CODE_RESOURCE_EXHAUSTED: the message does not fit
 * into the arena. *request and *response are NULL then. */
MUST_USE enum code header_unpack_request(struct arena *arena, const uint8_t *bytes, size_t n,
                                         Gradfold__V1__Request **request, struct error *error);
MUST_USE enum code header_unpack_response(struct arena *arena, const uint8_t *bytes, size_t n,
                                          Gradfold__V1__Response **response, struct error *error);

/* The request's id, also if the request is too large to unpack. 0: it has none. */
uint64_t header_request_id(const uint8_t *bytes, size_t n);

/* Are all strings of the request UTF-8, without a NUL? The unpacked message cannot tell, because
 * its strings end at the first NUL. */
MUST_USE bool header_request_strings_ok(const uint8_t *bytes, size_t n);

/* Sets an optional field of a message. */
#define SET(message, name, value) ((message)->has_##name = true, (message)->name = (value))
