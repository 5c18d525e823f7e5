/* A store for tests: keeps the records of a core in memory, and restores another core from them.
 *
 * Names and shapes in the specs of jobs must stay valid as long as the store. */
#pragma once

#include "core/core.h"

struct record_store {
    struct list kept; /* struct kept_record.link */
    unsigned copied_sums;
};

void record_store_init(struct record_store *store);
void record_store_free(struct record_store *store);

/* Adds copies of all records of another store, as a backup has them. */
void record_store_copy(struct record_store *to, const struct record_store *from);

/* Writes the records of one step. */
void record_store_write(struct record_store *store, const struct list *records);

/* Reads up to so many further bytes of a copy with a pin. Returns true if it has all. */
bool record_store_read_pin(struct sums_copy *copy, uint64_t bytes);

/* Carries out ACTION_STORE. Some copies fail. */
void record_store_keep_sums(struct record_store *store, struct sums_copy *copy);

/* The records of the step with EVENT_STORED are written. */
void record_store_forget_sums(struct stored_sums stored);

MUST_USE enum code record_store_restore(struct record_store *store, struct core *core,
                                        uint64_t now_ms, struct error *error);
