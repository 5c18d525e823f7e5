/* A push, a pull or both, for a spread job. The operation makes its requests step by step, when
 * earlier ones end:
 *
 *   1. It makes sure that its round has begun on all servers, which the handle mostly knows. So
 *      GF_FUTURE_ROUND leaves nothing behind, and no share gets two rounds ahead of another.
 *   2. It sends the pieces in their order, with a window. A final push follows the last piece of
 *      each share. In a push with a pull of its round, a pull follows each of these requests.
 *   3. Any other pull begins after the push. For GF_NEWEST_ROUND, it first asks for the round.
 *   4. The stamps decide whether the sums count.
 *
 * After GF_CONFLICT or GF_STALE_ROUND, the push goes on, or the round could never close on the other
 * servers. Any other failure ends it at once. */
#pragma once

#include "lib/op.h"
#include "lib/spread_job.h"

/* Makes the operation ready for op_submit_or_free(). It takes the reference to the job, also after
 * an error. push, pull: NULL for none. */
gf_code spread_op_init(gf_op *op, struct spread_job *job, const gf_push_args *push,
                       const gf_pull_args *pull, gf_error *error);

/* Waits for the end of the handle's pushes up to this round. On one server, the order of the
 * connection keeps a later request from overtaking them. */
gf_code spread_op_await_pushes(gf_client *client, const struct spread_job *job, uint64_t round,
                               uint32_t timeout_ms, gf_error *error);
