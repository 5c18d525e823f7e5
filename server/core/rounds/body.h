/* The body of a push while it arrives. Each piece is checked while it is in the cache.
 *
 * These functions run outside the core's steps, on any thread, but only one at a time for an
 * intake. The staging must be granted. */
#pragma once

#include <stdbool.h>
#include <stddef.h>
#include <stdint.h>

struct intake;
struct push;
struct XXH3_state_s;

struct body_check {
    uint64_t received; /* bytes that are in the staging */
    uint64_t scanned;  /* bytes that were checked for NaN and infinity */
    uint32_t term;     /* the term that contains the byte at `scanned` */
    bool reject_non_finite;
    bool unrecorded;   /* the store needs no copy of the body */
    bool is_kept_long; /* the store keeps many such bodies, so they should not be in its log */
    bool not_stored;   /* the store had no space for its copy of the body */
    bool non_finite;   /* element bad_index of bad_node is NaN or infinite */
    uint32_t bad_node;
    uint64_t bad_index;
    uint64_t hashed;           /* bytes in `hash`: whole pieces, or the whole body */
    uint64_t hash;             /* body_hash() of the first `hashed` bytes */
    struct XXH3_state_s *xxh3; /* replaces `hash` if the push has a checksum; else NULL */
    size_t source;             /* the source that body_copy() copies */
    uint64_t copied;           /* bytes of this source that are copied */
};

/* Returns the staging of the whole body, and sets *bytes to its length. */
const unsigned char *body_staging(const struct intake *intake, uint64_t *bytes);

bool body_is_complete(const struct intake *intake);

/* For a push that is not lent. Returns where the next bytes go, and how many fit. NULL: the body is complete. A repeated push
 * has little staging, which is used again and again. */
unsigned char *body_room(const struct intake *intake, uint64_t *room);

/* n more bytes are in the staging. */
void body_received(struct intake *intake, uint64_t n);

/* The body_hash() of the bytes that have arrived, or else the XXH3-64 if the push has a
 * checksum. */
uint64_t body_digest(const struct body_check *check, const struct push *push);

/* Copies the next piece of a push with sources, or only hashes it if the push is lent. Returns false
 * if the body is complete. */
bool body_copy(struct intake *intake);
