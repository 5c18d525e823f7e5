/* An entry is a record of the core as bytes, in the log of a state directory.
 *
 * All numbers have the byte order of the machine, because memory does not leave it. Entries and all
 * arrays in them begin at multiples of 8 bytes.
 *
 * Tensors of small bodies and sums follow their entry. Large ones already lie in the area of the
 * directory or in a segment, and the entry has their offset. */
#pragma once

#include <stdbool.h>
#include <stdint.h>

#include "base/area.h"
#include "base/arena.h"
#include "core/record.h"

/* The beginning of each entry. */
struct entry {
    uint64_t hash;  /* XXH3-64 of all that follows, with the seed of the log */
    uint32_t bytes; /* size of the whole entry */
    uint32_t kind;  /* enum record_kind */
    uint64_t part;
    uint64_t round;
};

/* Memory to which entries are written. */
struct entry_room {
    unsigned char *at;
    const unsigned char *end;
    bool full; /* the last entry did not fit; what was written of it has no meaning */
};

/* Appends the record. area: where large tensors lie; NULL: in the copies of the store, or in the
 * log. */
void entry_write(struct entry_room *room, const struct record *record, const struct area *area,
                 uint64_t seed);

/* Appends an entry of another log. The round of a part is replaced. without_body: a push loses its
 * contributions and its body. */
void entry_copy(struct entry_room *room, const struct entry *entry, uint64_t round,
                bool without_body, uint64_t seed);

/* True if the entry ends before `end`. */
bool entry_fits(const struct entry *entry, const unsigned char *end);

/* True if the entry fits and its hash is right. */
bool entry_is_valid(const struct entry *entry, const unsigned char *end, uint64_t seed);

/* Two numbers of a part's entry. 0: the entry is too short. */
void entry_part_sizes(const struct entry *entry, uint32_t *retain_rounds, uint32_t *world_size);

#define NOT_FINAL UINT32_MAX

/* The worker of a final push. NOT_FINAL: the entry is something else. */
uint32_t entry_final_worker(const struct entry *entry);

/* Takes the range of the entry's large tensors from the area. Returns false if it is not free. */
bool entry_claim(const struct entry *entry, struct area *area);

/* The segment of the entry's sums, and where they begin in it. Returns 0 if there is none. */
uint64_t entry_segment(const struct entry *entry, uint64_t *offset);

/* Makes a record of a valid entry. Its tensors are blocks of a pool with the area, but a small body
 * stays in the log, and the caller finds sums in a segment. With area NULL, the caller also finds
 * what push.stored or sums.stored describes. Everything else lies in the log or in scratch. Returns
 * NULL, or the reason why there is no record. */
const char *entry_read(const struct entry *entry, struct area *area, struct arena *scratch,
                       struct record *record);
