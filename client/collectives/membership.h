/* Tells the ranks that one of them has left, that a server has lost their data, or which calls they
 * make. The membership table is a key-value store on the main server. A communicator with a parent
 * uses the parent's.
 *
 *     NAME/left/ID    the number of collectives that a rank has completed before it has left
 *     NAME/call/ID    the description of a rank's call, if the calls differ
 *     lost            the address of a server that has lost a part
 *
 * A rank reads the membership table only while a collective makes no progress. The last rank that
 * leaves deletes the parts, so a slow rank still gets its last result. */
#pragma once

#include "collectives/shards.h"

struct membership {
    const struct shards *shards;
    char owner[COMM_NAME_MAX + 1]; /* the communicator whose membership table this is */
    char part[PART_NAME_BYTES];
    gf_op *read; /* the read of the membership table that is in flight; NULL: none */
};

/* Why a stalled collective cannot complete, according to the membership table. */
struct membership_status {
    uint32_t left_rank;         /* a rank that left before the collective; GF_ALL_RANKS: none */
    char lost[SERVER_TEXT_MAX]; /* a server that has lost the data; "": none */
};

/* Creates the part, which blocks. */
gf_code membership_init(struct membership *membership, const struct shards *shards,
                        const char *parent, gf_error *error);

/* Does not wait: a call uses the answer to the request of an earlier call.
 * completed: the collectives of this rank */
void membership_check(struct membership *membership, uint64_t completed,
                      struct membership_status *status);

/* Publishes that the server at `address` has lost its data, and returns `address`. Returns the main
 * server instead if that has lost the membership table, too. Blocks. */
const char *membership_report_loss(struct membership *membership, const char *address);

/* Publishes the call of a rank of this machine. Blocks. */
void membership_put_call(struct membership *membership, uint32_t rank, const char *description);

/* Waits for the calls of all ranks, and adds each with its ranks. */
void membership_name_calls(struct membership *membership, struct words *words);

/* kept: the name of a part that stays after the last rank has left; "": none. Blocks. */
void membership_leave(struct membership *membership, uint64_t completed, const char *kept);
