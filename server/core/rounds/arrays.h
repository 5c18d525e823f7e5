/* The arrays of held weights: their optimizers, their sizes, and where they lie.
 *
 * One buffer, the `struct results` of a version, has the arrays whose size is fixed:
 *   1. the number of rows of each table with raw ids;
 *   2. the weights of the other nodes, at their offsets in the tape;
 *   3. node by node, the states of the optimizer and its step count.
 * The arrays of a table with raw ids *grow*. They exist once, outside the buffer: see id_tables.h.
 *
 * The *image* of a version is the buffer, followed by the growing arrays. A snapshot is an image, and
 * an export reads one. So this order is part of the stored format, and of the protocol. */
#pragma once

#include "core/rounds/part.h"

/* What a node of held weights has besides its place on the tape. */
struct held_node {
    struct optimizer optimizer; /* its own, or else the job's */
    bool has_own_optimizer;
    bool has_init;
    bool awaits_init; /* a fixed table with `init`, for which no initial weights have come */
    struct uniform init;
    uint64_t name_key;             /* the hash of init.seed and the name */
    uint64_t offsets[ARRAY_KINDS]; /* in the buffer, of the arrays that do not grow */
    struct id_table *table;        /* nullptr: the node takes no raw ids */
    /* These can grow, while a description reads them without the core's mutex. */
    _Atomic uint32_t rows; /* as in struct node */
    _Atomic uint64_t capacity;
};

struct array {
    bool exists;
    bool grows;
    enum dtype dtype;
    uint64_t row_bytes; /* 0 unless the array has a part for each row of a table */
    uint64_t bytes;     /* 0 if it grows */
};

/* The arrays that have a part for each row, in the order of an image. */
constexpr enum array_kind ROW_ARRAYS[] = {ARRAY_WEIGHTS, ARRAY_IDS, ARRAY_FIRST_STATE,
                                          ARRAY_SECOND_STATE};
constexpr size_t N_ROW_ARRAYS = sizeof ROW_ARRAYS / sizeof *ROW_ARRAYS;
constexpr uint64_t IMAGE_ALIGNMENT = 64;

/* Appends an array to an image that ends at *end. Returns where the array begins. */
static inline uint64_t image_place(uint64_t *end, uint64_t bytes)
{
    if (bytes > 0)
        *end = (*end + IMAGE_ALIGNMENT - 1) / IMAGE_ALIGNMENT * IMAGE_ALIGNMENT + bytes;
    return *end - bytes;
}

/* Where the weights begin in the buffer. */
uint64_t arrays_weights_offset(const struct part_spec *spec);

/* Sets part.held and the sizes, for a part with its tape. False: no memory. */
MUST_USE bool arrays_build(struct part *part, const struct part_spec *spec);

/* Sets table.reserved, and with it part.model_bytes and part.reserved_rows. */
void arrays_reserve_rows(struct part *part, struct id_table *table, uint64_t rows);

struct array array_of(const struct part *part, uint32_t node, enum array_kind kind);

/* The same for any number that a client has sent in place of a node. */
struct array array_by_id(const struct part *part, uint64_t id);

/* Where the array is in this version. nullptr: the node does not have it, or it has no memory yet. */
unsigned char *array_data(const struct results *weights, uint32_t node, enum array_kind kind);

/* Writes the first values of a table's row. */
void arrays_first_row(const struct part *part, uint32_t node, uint64_t id, unsigned char *row);
