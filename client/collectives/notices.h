/* Tells the ranks that one of them has left, that a server has lost their data, or which calls they
 * make. The notice table is a key-value store on the main server. A communicator with a parent
 * uses the parent's.
 *
 *     NAME/left/ID    the number of collectives that a rank has completed before it has left
 *     NAME/call/ID    the description of a rank's call, if the calls differ
 *     lost            the address of a server that has lost a part
 *
 * A rank reads the notice table only while a collective makes no progress. The last rank that
 * leaves deletes the parts, so a slow rank still gets its last result. */
#pragma once

#include "collectives/shards.h"

struct notices {
    const struct shards *shards;
    char owner[COMM_NAME_MAX + 1]; /* the communicator whose notice table this is */
    char part[PART_NAME_BYTES];
    gf_op *read; /* the read of the notice table that is in flight; NULL: none */
};

/* Why a stalled collective cannot complete, according to the notice table. */
struct notices_status {
    uint32_t left_rank;         /* a rank that left before the collective; GF_ALL_RANKS: none */
    char lost[SERVER_TEXT_MAX]; /* a server that has lost the data; "": none */
};

/* Creates the part, which blocks. */
gf_code notices_init(struct notices *notices, const struct shards *shards, const char *parent,
                     gf_error *error);

/* Does not wait: a call uses the answer to the request of an earlier call.
 * completed: the collectives of this rank */
void notices_check(struct notices *notices, uint64_t completed, struct notices_status *status);

/* Publishes that the server at `address` has lost its data, and returns `address`. Returns the main
 * server instead if that has lost the notice table, too. Blocks. */
const char *notices_report_loss(struct notices *notices, const char *address);

/* Publishes the call of a rank of this machine. Blocks. */
void notices_put_call(struct notices *notices, uint32_t rank, const char *description);

/* Waits for the calls of all ranks, and adds each with its ranks. */
void notices_name_calls(struct notices *notices, struct words *words);

/* kept: the name of a part that stays after the last rank has left; "": none. Blocks. */
void notices_leave(struct notices *notices, uint64_t completed, const char *kept);
