/* Keeps gf_job_create() from beginning a second copy of a model.
 *
 * Workers that reach different servers notice that if each round needs all of them. With held
 * weights or a quorum, each group can train alone. So before such a job is created:
 *
 * 1. Its own server is asked. If that has the job, no other server matters.
 * 2. Each other server of the list must answer that it lacks the job.
 * 3. No name of the list may lead to several servers.
 *
 * This cannot detect lists without a common server, a proxy that balances the load, or a name's
 * second server while that is down. */
#pragma once

#include "lib/client.h"

static inline bool job_can_diverge(const gf_job_args *args)
{
    return args->holds_weights || (args->quorum != 0 && args->quorum < args->world_size);
}

/* Returns GF_OK if the part exists on its server, or may be created there. */
gf_code new_model_check(gf_client *client, struct job_address address, uint32_t number,
                        uint32_t timeout_ms, gf_error *error);
