/* A copy of a state as one run of bytes that describes itself. This is what a checkpoint stores.
 *
 * All numbers have 64 bits, little-endian. A text is its length with the final 0, and its bytes.
 * Texts and data are padded with zeros to a multiple of 8 bytes.
 *
 *     the index:  PACKED_FORMAT, number of arrays, tree definition
 *                 for each array: name, dtype, typestr, item bytes, ndim, dimensions, offset of data
 *     the data of all small arrays
 *     the data of each large array
 *
 * Each of these three, and each large array, is cut into blobs of its own. So an array has the same
 * blobs wherever it lies, and as long as it does not change. */
#pragma once

#include "base/dtype.h"
#include "gradfold/elastic.h"
#include "storage/arrays.h"

/* Names bytes by their content. */
struct blob_name {
    uint64_t hash; /* body_hash(), which the server checks */
    uint64_t check;
    uint64_t bytes;
};

/* Where a blob lies. */
struct blob_place {
    const uint8_t *data; /* NULL: the blob is on a device, and the other fields apply */
    size_t array;        /* an index of packed_state.state.arrays */
    uint64_t offset;     /* in bytes, within that array */
};

struct packed_state {
    uint8_t *data;
    uint64_t bytes;
    uint64_t room;             /* bytes that are allocated for `data` */
    struct blob_name *blobs;   /* in the order of `data` */
    struct blob_place *places; /* of each blob */
    size_t n_blobs;
    uint64_t hash;       /* of the names of the blobs */
    uint64_t non_finite; /* elements that are NaN or infinite, in arrays that are no scalars */
    gf_state state;      /* points into `data`, and owns its list of arrays */
};

enum {
    BLOBS_MAX = 1 << 17
};

/* Sets the bytes of an array's data. Returns false if the array is not valid. */
bool array_bytes(const gf_array *array, uint64_t *bytes);

/* The real numbers in a valid array, two for a complex one. Sets their dtype, unless there are none. */
uint64_t array_numbers(const gf_array *array, enum dtype *dtype);

/* NULL: the state has no array with this name. hint: the index at which it probably is. */
const gf_array *state_find(const gf_state *state, const char *name, size_t hint);

/* GF_INVALID_ARGUMENT: an array lacks a name, a type, a shape or data. */
gf_code state_check(const gf_state *state, gf_error *error);

/* Reports that array_read() has failed. */
gf_code report_unreadable(const gf_array *array, gf_error *error);

struct blob_name blob_name_of(const void *data, uint64_t bytes);

/* Replaces the content by a copy of the state, which must lie elsewhere. */
gf_code packed_state_copy(struct packed_state *packed, const gf_state *state, gf_error *error);

/* Like packed_state_copy(), but borrows the state, and leaves its large arrays where they lie. */
gf_code packed_state_view(struct packed_state *packed, const gf_state *state, gf_error *error);

/* Copies a blob, wherever it lies. For a blob on a device, that reads its whole array. */
gf_code packed_state_copy_blob(const struct packed_state *packed, size_t index, void *to,
                               gf_error *error);

/* Replaces the content by room for so many bytes and blobs, which the caller fills in. */
gf_code packed_state_reserve(struct packed_state *packed, uint64_t bytes, size_t n_blobs,
                             gf_error *error);

/* Sets `hash` and `state` from `blobs` and `data`. GF_MALFORMED: they are no state.
 * GF_INVALID_ARGUMENT: they have a later format. */
gf_code packed_state_parse(struct packed_state *packed, gf_error *error);

/* Replaces `part` by room for the blobs that the arrays of a subtree need, which the caller fills
 * in. Also sets its `hash` to that of the whole state, and its `state`, in which the other arrays
 * have no data. all: the names of all blobs. first: the data of some first blobs, which `part`
 * borrows. GF_MALFORMED: `first` lacks the end of the index, or is no state. */
gf_code packed_state_reserve_subtree(struct packed_state *part, const struct blob_name *all,
                                     size_t n_all, const struct packed_state *first,
                                     const char *subtree, gf_error *error);

/* Leaves an empty structure. */
void packed_state_free(struct packed_state *packed);
