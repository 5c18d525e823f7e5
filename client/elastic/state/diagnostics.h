/* Warnings about a worker's state and speed. */
#pragma once

#include "elastic/state/loop_state.h"

/* loop.fetched is about to replace the worker's own state. Warns of replica divergence, and of NaNs
 * that the own state lacks. is_between_steps: `own` is the state at the worker's position. */
void diagnose_replacement(gf_loop *loop, const struct packed_state *own, bool is_between_steps);

/* The coordinator has let the worker continue. Warns if its checkpoint of this step differs. */
void diagnose_kept_state(gf_loop *loop, struct state_digest own);

/* Warns if the last state has new NaNs. No push follows that would be refused for them. */
void diagnose_last_state(gf_loop *loop, const struct packed_state *own);

/* Warns if the state of a checkpoint has new NaNs, so that the folder gets no file of it. */
void diagnose_missing_file(gf_loop *loop, const struct packed_state *own);

/* Warns if the worker replays more slowly than the job advances, and sets step.outrun_ms. */
void diagnose_lag(gf_loop *loop);

/* Warns once if a setting would have shortened the last steps. Call it after the stopwatch's lap. */
void diagnose_costs(gf_loop *loop);

/* Tells why the coordinator makes the worker wait for a state. Suspects the network only if no
 * other worker trains on that coordinator. */
void diagnose_wait(gf_loop *loop);

/* Warns if the last worker leaves without a checkpoint of the finished steps. */
void diagnose_unsaved_steps(gf_loop *loop);
