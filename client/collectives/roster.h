/* Tells the ranks that one of them has left, that a server has lost their data, or which calls they
 * make. The roster is a part with keys on the main server. A communicator with a parent uses the
 * parent's.
 *
 *     NAME/left/ID    the number of collectives that a rank has completed before it has left
 *     NAME/call/ID    the description of a rank's call, if the calls differ
 *     lost            the address of a server that has lost a part
 *
 * A rank reads the roster only while a collective makes no progress. The last rank that leaves
 * deletes the parts, so a slow rank still gets its last result. */
#pragma once

#include "collectives/shards.h"

struct roster {
    const struct shards *shards;
    char owner[COMM_NAME_MAX + 1]; /* the communicator whose roster this is */
    char part[PART_NAME_BYTES];
    gf_op *read; /* the read of the roster that is in flight; NULL: none */
};

/* What the roster says about a collective that waits. */
struct roster_news {
    uint32_t left_rank;         /* has left before the collective; GF_ALL_RANKS: none */
    char lost[SERVER_TEXT_MAX]; /* a server that has lost the data; "": none */
};

/* Creates the part, which blocks. */
gf_code roster_init(struct roster *roster, const struct shards *shards, const char *parent,
                    gf_error *error);

/* Does not wait: a call uses the answer to the request of an earlier call.
 * completed: the collectives of this rank */
void roster_check(struct roster *roster, uint64_t completed, struct roster_news *news);

/* Tells the other ranks. Returns the main server instead if that has lost the roster, too.
 * Blocks. */
const char *roster_report_loss(struct roster *roster, const char *address);

/* Publishes the call of a rank of this machine. Blocks. */
void roster_put_call(struct roster *roster, uint32_t rank, const char *description);

/* Waits for the calls of all ranks, and adds each with its ranks. */
void roster_name_calls(struct roster *roster, struct words *words);

/* kept: the name of a part that stays after the last rank has left; "": none. Blocks. */
void roster_leave(struct roster *roster, uint64_t completed, const char *kept);
