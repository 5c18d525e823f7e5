/* Checks a whole push to spread weights, and makes one request of it for each share. Each request
 * has all tensors, even empty ones, so that all shares agree on step counts and on a mean's weight. */
#pragma once

#include "lib/spread_job.h"

/* The copy of a push's tensors, sorted by share. */
struct copies {
    size_t bytes;
    alignas(max_align_t) uint8_t data[];
};

/* Sets requests[share], which are not submitted, and *copies, to which they point. The caller frees
 * all that is set, also after an error. */
gf_code held_push_new(gf_client *client, const struct spread_job *job, const gf_push_args *args,
                      struct request *requests[static SERVERS_MAX], struct copies **copies,
                      gf_error *error);

/* The handle keeps this memory for its next push, because page faults would cost more than the
 * copying. Call it when the push has ended. NULL is allowed. */
void held_push_keep_copies(gf_client *client, struct copies *copies);
