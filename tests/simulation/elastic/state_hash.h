/* Keeps the client's header for checkpoints apart from the server's, whose names it shares. */
#pragma once

#include "gradfold/elastic.h"

/* The hash of a checkpoint with this state. */
uint64_t state_hash(const gf_state *state);
