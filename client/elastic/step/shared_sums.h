/* Keeps a worker's sums in memory of a server on its machine, which folds them where they lie.
 *
 * 1. Before a step, the worker asks for a buffer on each connection that can share memory. The
 *    buffer has some *blocks* for each chunk of that connection.
 * 2. An assignment is added in a free block, and its push lends that block to the server.
 * 3. When the worker has the step's mean, the server has folded all that it has accepted. So the
 *    blocks are free again.
 *
 * A worker with a single sum has one block for each chunk, and lends it only if the assignment is the
 * whole step. Otherwise the server copies the push before it answers, and the worker waits for that
 * answer before it adds again.
 *
 * What can go wrong:
 *   1  the connection shares no memory, or the server refuses   the sums travel through the socket
 *   2  all blocks are lent                                       that sum travels through the socket
 *   3  the step ends without its mean                            The server may still read a block,
 *      also for a push that the worker has cancelled. So the worker never writes to these buffers
 *      again, and asks for new ones. */
#pragma once

#include "elastic/step/uploads.h"

struct shared_sums {
    struct shared_buffer {
        struct link *link;
        gf_buffer *buffer;
    } all[LINKS_MAX];
    size_t n;
};

/* Step 1. The sum must be empty. Never fails. */
void shared_sums_prepare(struct loop_job *job, struct shared_sums *shared, struct local_sum *sum,
                         struct uploads *uploads);

/* Does the worker have buffers, with too few blocks for many small assignments? */
bool shared_sums_are_scarce(const struct shared_sums *shared, const struct local_sum *sum);

/* Step 3. */
void shared_sums_end_loans(struct local_sum *sum);

/* Gives the buffers up if a connection has ended, because its server may still read a push that has
 * got no answer. The sum must be empty. */
void shared_sums_drop_forgotten(struct shared_sums *shared, struct local_sum *sum,
                                struct uploads *uploads);

/* Gives all buffers up. The sum must be empty, and no upload may be running. */
void shared_sums_drop(struct shared_sums *shared, struct local_sum *sum, struct uploads *uploads);
