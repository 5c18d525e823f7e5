/* The end of a training. The workers vote on the last state as on any checkpoint, and each takes
 * the winner. Then they copy it to all their servers, because no worker will keep it. */
#pragma once

#include "elastic/state/loop_state.h"

/* Saves the state as the result, or takes the job's result. *is_final false: the worker has loaded
 * a checkpoint instead, and the caller must decide again whether the training is over. */
bool result_finalize(gf_loop *loop, bool *is_final);
