/* Creates, describes and closes the shares of a spread job as one job. */
#pragma once

#include "lib/spread_job.h"

/* gf_job_create() with `spread`. *job is set on success only. */
gf_code shares_create(gf_client *client, const gf_job_args *args, gf_job **job, gf_error *error);

/* gf_job_describe() for a job of which a share was found. *job is set on success only. */
gf_code shares_describe(gf_client *client, const char *name, uint32_t timeout_ms, gf_job **job,
                        gf_error *error);

/* gf_round_close(). state: not NULL. */
gf_code shares_close_round(gf_client *client, struct spread_job *job, uint64_t round,
                           uint32_t timeout_ms, gf_round_state *state, gf_error *error);
