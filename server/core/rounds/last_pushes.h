/* What a part remembers of the final pushes of its retired rounds. A push that names no round can
 * come again at any time, and must not be added to the round that is open then.
 *
 * The part keeps the last push of each worker. If a different client pushes as that worker, the
 * earlier client's push is *displaced* to a table, which keeps the LIMIT_DISPLACED_PUSHES newest.
 * The table is full once it has lost a push, and all that it has lost are older than those it has.
 * So the kept pushes themselves tell which rounds may have a forgotten one, also after a restart. */
#pragma once

#include "core/rounds/idempotency_keys.h"

struct last_push {
    uint64_t next_round; /* 1 + the round of the push; 0: there is no such push */
    struct idempotency_key key;
};

struct last_pushes {
    struct last_push *of_workers;
    struct last_push *displaced; /* at most one for each client and worker, in no order */
    uint32_t n_displaced;
    uint32_t displaced_max;
};

/* Returns the allocated bytes, or 0 without memory. Free `of_workers`. */
uint64_t last_pushes_init(struct last_pushes *pushes, uint32_t world_size, uint32_t displaced_max);

/* `pushes`, of so many workers, takes the memory of the larger and empty one, and gives it its own. */
void last_pushes_exchange(struct last_pushes *pushes, struct last_pushes *larger,
                          uint32_t world_size);

/* Call it in the order of the rounds. */
void last_pushes_note(struct last_pushes *pushes, uint64_t round,
                      const struct idempotency_key *key);

/* NULL: no such push is remembered. */
const struct last_push *last_pushes_find(const struct last_pushes *pushes, uint32_t worker,
                                         uint64_t sequence);

/* The sequences from FIRST_STEP_SEQUENCE on, 2^40 in all, number the steps of a worker. */
#define FIRST_STEP_SEQUENCE (UINT64_C(0x475246) << 40)

/* True if the sequence is that of a step, and the worker has pushed a later step. A killed process's
 * push can arrive after its successor has repeated that step, and after that key is forgotten. */
bool last_pushes_have_later_step(const struct last_pushes *pushes, uint32_t worker,
                                 uint64_t sequence);

/* True if the client may have made a push as this worker, in this round or a later one, that is
 * forgotten. */
bool last_pushes_may_lack(const struct last_pushes *pushes, uint32_t worker, uint32_t client,
                          uint64_t round);
