/* The result codes of the wire protocol: their numbers, names and meanings in one table. */
#pragma once

#include <stdbool.h>

/* X(NAME, number, retryable, text). retryable: the same request may succeed later. */
#define CODE_TABLE(X)                                                              \
    X(OK, 0, false, "success")                                                     \
    X(INVALID_ARGUMENT, 1, false, "the request breaks a rule")                     \
    X(MALFORMED, 2, false, "the bytes are not a valid frame")                      \
    X(TOO_LARGE, 3, false, "a length exceeds the server's limit")                  \
    X(NOT_FOUND, 4, false, "no such job or round")                                 \
    X(ALREADY_EXISTS, 5, false, "the job exists with a different spec")            \
    X(UNKNOWN_NODE, 6, false, "the job has no such node")                          \
    X(SHAPE_MISMATCH, 7, false, "the tensor has a different shape than the node")  \
    X(DTYPE_MISMATCH, 8, false, "the tensor's dtype does not widen to the node's") \
    X(NON_FINITE, 9, false, "a value is NaN or infinite")                          \
    X(STALE_ROUND, 10, false, "the round is over")                                 \
    X(FUTURE_ROUND, 11, true, "the round has not begun")                           \
    X(CONFLICT, 12, false, "the key was used for a different push")                \
    X(CHECKSUM_MISMATCH, 13, true, "the body differs from its checksum")           \
    X(RESOURCE_EXHAUSTED, 14, true, "a limit of the server is reached")            \
    X(DEADLINE_EXCEEDED, 15, true, "the time is over")                             \
    X(UNAUTHENTICATED, 16, false, "the client is unknown")                         \
    X(PERMISSION_DENIED, 17, false, "the client may not do this")                  \
    X(UNAVAILABLE, 18, true, "the server cannot answer now")                       \
    X(OUT_OF_RANGE, 19, false, "the sum does not fit the node's integer type")     \
    X(INTERNAL, 20, false, "the server has a bug")

enum code {
#define CODE_ENUM(name, number, retryable, text) CODE_##name = (number),
    CODE_TABLE(CODE_ENUM)
#undef CODE_ENUM
    CODE_COUNT
};

/* The name, such as "NOT_FOUND", or "UNKNOWN". The text is static. */
const char *code_name(int code);

/* The meaning, as a sentence without a full stop. The text is static. */
const char *code_text(int code);

bool code_retryable(int code);
