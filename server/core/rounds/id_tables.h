/* Tables with raw ids. A row passes three stages, so that only the first can refuse a push:
 *
 *   1. claimed    a push has named its id: the index has it, and the part has reserved its memory
 *                 (requests/new_rows.c)
 *   2. listed     its round is about to be folded: the arrays have room, and its id is in one
 *   3. stored     the fold has written its first values, and counts it in the version
 *
 * Only the core's steps use the index, so a fold sees numbers of rows, as with a fixed table. An
 * absent row reads like its first values. So the numbers of the rows decide no bit. */
#pragma once

#include "core/rounds/arrays.h"
#include "core/rounds/id_index.h"

struct id_table {
    uint32_t node;
    struct id_index index;
    uint64_t *unlisted; /* the ids of the rows from `listed` to index.count */
    uint64_t unlisted_room;
    unsigned char *arrays[ARRAY_KINDS]; /* each is a block of `room` rows, or nullptr */

    /* Numbers of rows. */
    uint64_t reserved;
    uint64_t room;    /* can exceed `reserved`, because untouched pages take no memory */
    uint64_t claimed; /* index.count, without the rows of a push that is being checked */
    uint64_t listed;
    _Atomic uint64_t stored;
};

/* What a row takes in memory besides its image: its place in the index. */
constexpr uint64_t ROW_INDEX_BYTES = 24;

uint64_t id_table_capacity(const struct part *part, const struct id_table *table);

/* A restart finds more rows than the capacity if a damaged log has lost the record of a growth. */
void id_table_fit_capacity(struct part *part, const struct id_table *table);

/* Sets the row of each of n ids, and adds new ones to the index. Returns false if that would exceed
 * `most` rows, or there is no memory. */
MUST_USE bool id_table_claim(struct id_table *table, const unsigned char *ids, uint64_t n,
                             uint64_t most, uint64_t *rows);

/* Removes the rows from table.claimed on. */
void id_table_forget_claims(struct id_table *table);

/* Gives the arrays room for all reserved rows, which are zeros at first. The arrays can move, so
 * nothing may be reading them. False: no memory. */
MUST_USE bool id_table_make_room(const struct part *part, struct id_table *table);

/* Stage 2 for the rows below `end`, which must have room. */
void id_table_list(struct id_table *table, uint64_t end);

/* Stage 3 for all listed rows, on any thread. */
void id_table_store(const struct results *weights, struct id_table *table);

/* The arrays have as many rows as the index. */
void id_table_end_loading(struct id_table *table, unsigned char *buffer, const struct part *part);

/* Copies the rows with n ids, one after the other. */
void id_table_gather(const struct part *part, const struct id_table *table,
                     const unsigned char *ids, uint64_t n, unsigned char *to);

/* Of all tables with raw ids together. */
struct rows_in_use {
    uint64_t stored;
    uint64_t capacity;
    uint64_t weights_bytes;
    uint64_t fullest_percent; /* of one table's capacity */
};
struct rows_in_use id_tables_count(const struct part *part);

/* Fills the empty tables from an image, and shortens its block to the buffer. */
MUST_USE enum code id_tables_restore(struct part *part, unsigned char **image, uint64_t bytes,
                                     struct error *error);

void id_tables_free(struct part *part);
