/* gradfold: codes, errors and element types. Included by gradfold.h. */
#ifndef GRADFOLD_TYPES_H
#define GRADFOLD_TYPES_H

#include <stdbool.h>
#include <stddef.h>
#include <stdint.h>

#if defined(__GNUC__)
#define GF_API __attribute__((visibility("default")))
#else
#define GF_API
#endif

#define GF_VERSION_MAJOR 0
#define GF_VERSION_MINOR 20
#define GF_VERSION_PATCH 0

#ifdef __cplusplus
extern "C" {
#endif

enum {
    GF_RANKS_MAX = 4096 /* the largest world size of a communicator */
};

/* The result of a call. Codes below 100 come from the server; later versions can add some.
 * Codes from 100 on come from the library. */
typedef enum gf_code {
    GF_OK = 0,
    GF_INVALID_ARGUMENT = 1,
    GF_MALFORMED = 2,
    GF_TOO_LARGE = 3,
    GF_NOT_FOUND = 4,
    GF_ALREADY_EXISTS = 5,
    GF_UNKNOWN_NODE = 6,
    GF_SHAPE_MISMATCH = 7,
    GF_DTYPE_MISMATCH = 8,
    GF_NON_FINITE = 9,
    GF_STALE_ROUND = 10,
    GF_FUTURE_ROUND = 11,
    GF_CONFLICT = 12,
    GF_CHECKSUM_MISMATCH = 13,
    GF_RESOURCE_EXHAUSTED = 14,
    GF_DEADLINE_EXCEEDED = 15,
    GF_UNAUTHENTICATED = 16,
    GF_PERMISSION_DENIED = 17,
    GF_UNAVAILABLE = 18,
    GF_OUT_OF_RANGE = 19,
    GF_INTERNAL = 20,

    GF_CLIENT_UNREACHABLE = 100, /* no server answered gf_connect() in time */
    GF_CLIENT_NO_MEMORY = 101,
    GF_CLIENT_CANCELLED = 102, /* the handle was closed before the operation was complete */
    GF_CLIENT_PROTOCOL = 103,  /* the server sent an invalid answer */
    GF_CLIENT_BUFFER = 104,    /* a gradient has a different dtype or size than its node */
    GF_CLIENT_SYSTEM = 105,    /* the system refused a thread or a file descriptor */
    GF_CLIENT_PENDING = 106,   /* the collective is not complete yet */
    GF_ROUND_LOST = 107        /* the round of a spread job has only a part of some push */
} gf_code;

/* "NOT_FOUND", "CLIENT_UNREACHABLE"; "UNKNOWN" for other numbers. Static storage. */
GF_API const char *gf_code_name(gf_code code);

/* A short description of the code. Static storage. */
GF_API const char *gf_code_text(gf_code code);

/* Can the same call succeed later? */
GF_API bool gf_code_retryable(gf_code code);

enum {
    GF_ERROR_MESSAGE_MAX = 508
};

/* A call that fails fills the caller's gf_error, and a call that succeeds empties it. NULL is
 * allowed wherever a function takes a gf_error. */
typedef struct gf_error {
    gf_code code;
    char message[GF_ERROR_MESSAGE_MAX]; /* "node 17: shape [3,4], expected [4,3]"; 0-terminated */
} gf_error;

typedef enum gf_dtype {
    GF_F32 = 1,
    GF_F64 = 2,
    GF_F16 = 3,
    GF_BF16 = 4,
    GF_I32 = 5,
    GF_I64 = 6,
    GF_I8_BLOCK = 7, /* first a float for each 2,048 elements, their scale; then an int8 for each
                       element. The value of an element is the int8 times the scale */
    GF_I4_BLOCK = 8  /* first a float for each 128 elements, their scale; then 4 bits for each
                       element, -8 to 7 in two's complement. The low half of a byte comes first */
} gf_dtype;

/* Bytes of an array. UINT64_MAX: there is no such dtype, or the array is too large. */
GF_API uint64_t gf_dtype_bytes(gf_dtype dtype, uint64_t elements);

/* "f32", "bf16" …; "?": there is no such dtype. Static storage. */
GF_API const char *gf_dtype_name(gf_dtype dtype);

typedef enum gf_round_state {
    GF_ROUND_OPEN = 1,
    GF_ROUND_CLOSING = 2,
    GF_ROUND_CLOSED = 3
} gf_round_state;

typedef enum gf_verdict {
    GF_ACCEPTED = 1,
    GF_DUPLICATE = 2 /* the same push was accepted before, and was not added again */
} gf_verdict;

/* A timeout is the longest time that a call may take, in milliseconds. */
#define GF_DEFAULT_TIMEOUT 0u         /* gf_options.call_timeout_ms */
#define GF_NO_TIMEOUT      UINT32_MAX /* the call waits forever */

/* The version of the running library, for example "1.2.3". Static storage. */
GF_API const char *gf_version(void);

#ifdef __cplusplus
}
#endif

#endif
