/* A store for tests: keeps the records of a core in memory, and restores another core from them.
 *
 * Large bodies and sums are kept twice: as a copy, and as a reference to the core's memory. A real
 * store may keep only the reference, so record_store_intact() compares the two. Names and
 * shapes in the specs of jobs must stay valid as long as the store. */
#pragma once

#include "core/core.h"

struct record_store {
    struct list kept; /* struct kept_record.link */
    bool copies;      /* as core_config.store_copies */
    unsigned copied_sums;
};

void record_store_init(struct record_store *store);
void record_store_free(struct record_store *store);

/* Writes the records of one step. */
void record_store_write(struct record_store *store, const struct list *records);

/* Carries out ACTION_STORE. Some copies fail. */
void record_store_keep_sums(struct record_store *store, struct sums_copy *copy);

/* The records of the step with EVENT_STORED are written. */
void record_store_forget_sums(struct stored_sums stored);

/* False: the core has changed memory that a store may still need. Call this function before the
 * core is freed. */
bool record_store_intact(const struct record_store *store);

MUST_USE enum code record_store_restore(struct record_store *store, struct core *core,
                                        uint64_t now_ms, struct error *error);
