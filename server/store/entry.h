/* An entry is a record of the core as bytes, in the write-ahead log.
 *
 * All numbers have the byte order of the machine, because the directory does not leave it. Entries
 * and all arrays in them begin at multiples of 8 bytes.
 *
 * Tensors of small bodies and sums follow their entry. Large ones are in the file `tensors`, and
 * the entry has their offset. */
#pragma once

#include <stdbool.h>
#include <stdint.h>

#include "base/arena.h"
#include "core/record.h"

/* The beginning of each entry. */
struct entry {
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

void entry_write(struct entry_room *room, const struct record *record);

/* Appends an entry of another log. The round of a part is replaced. without_body: a push loses its
 * contributions and its body, and sums their bytes. A RECORD_SNAPSHOT becomes a RECORD_SUMS, and a
 * RECORD_GROWN a RECORD_PART. */
void entry_copy(struct entry_room *room, const struct entry *entry, uint64_t round,
                bool without_body);

/* True if the entry ends before `end`. */
bool entry_fits(const struct entry *entry, const unsigned char *end);

/* The job name in a RECORD_PART or RECORD_RENAMED. NULL: the entry is too short. */
const char *entry_job(const struct entry *entry);

/* For two of RECORD_PART. */
bool entry_parts_have_one_name(const struct entry *a, const struct entry *b);

/* The bytes of the entry's body or sums, wherever they lie. */
uint64_t entry_tensor_bytes(const struct entry *entry);

/* True if the part of a RECORD_PART has the checkpoints of an elastic job. */
bool entry_is_checkpoint_part(const struct entry *entry);
bool entry_part_holds_weights(const struct entry *entry);

/* Two numbers of a part's entry. 0: the entry is too short. */
void entry_part_sizes(const struct entry *entry, uint32_t *retain_rounds, uint32_t *world_size);

#define NOT_FINAL UINT32_MAX

/* The worker of a final push. NOT_FINAL: the entry is something else. */
uint32_t entry_final_worker(const struct entry *entry);

/* The client of an entry that has such a worker. */
uint32_t entry_final_client(const struct entry *entry);

/* True if the entry closes a round, and has its sums. */
bool entry_has_sums(const struct entry *entry);

/* Reads a RECORD_ELASTIC_JOB. *change points into the entry. False: the entry is too short. */
bool entry_elastic_job(const struct entry *entry, struct elastic_change *change);

/* Makes a record of an entry that fits. Tensors that follow the entry get a pool_new_block(), which
 * the core takes over, but a body of at most PUSH_INLINE_BYTES stays in the log. The caller reads
 * what push.stored or sums.stored describes. Everything else is in the log or in scratch. Returns
 * NULL, or the reason why there is no record. */
const char *entry_read(const struct entry *entry, struct arena *scratch, struct record *record);
