/* A push, a pull or both, for spread weights. Each share gets the requests that one server would
 * get, with the rules of lib/own_pushes.h, and the operation ends when all have ended.
 *
 * If one share fails, the call counts as failed on all. So the handle gives a repetition the same
 * sequence everywhere, and it completes the push. */
#pragma once

#include "lib/op.h"
#include "lib/spread_job.h"

/* Like spread_op_init(). */
gf_code held_op_init(gf_op *base, struct spread_job *job, const gf_push_args *push,
                     const gf_pull_args *pull, gf_error *error);
