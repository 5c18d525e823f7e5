/* Creates, describes and closes the shares of a spread job as one job. */
#pragma once

#include "lib/spread_job.h"

/* gf_job_create() with `spread`, for a job of sums. *job is set on success only. */
gf_code shares_create(gf_client *client, const gf_job_args *args, gf_job **job, gf_error *error);

/* gf_job_describe() for a job of which a share was found. *job is set on success only. */
gf_code shares_describe(gf_client *client, const char *name, uint32_t timeout_ms, gf_job **job,
                        gf_error *error);

/* gf_round_close(). state: not NULL. */
gf_code shares_close_round(gf_client *client, struct spread_job *job, uint64_t round,
                           uint32_t timeout_ms, gf_round_state *state, gf_error *error);

/* -- The steps of a creation, for lib/held_creation.h -- */

/* Refuses what no spread job can have. */
gf_code shares_check_rules(const gf_job_args *args, gf_error *error);

/* Puts "cannot VERB job NAME" in front of an error. */
gf_code shares_name_job(gf_code code, const char *verb, const char *name, gf_error *error);

struct shares_survey {
    uint64_t servers_hash;
    uint64_t ids[SERVERS_MAX]; /* 0: the share is missing */
};

/* Looks at all servers. Refuses a different list, a lost share, and a server that is too old. */
gf_code shares_survey(gf_client *client, const gf_job_args *args, struct shares_survey *survey,
                      gf_error *error);

struct share_creation {
    const gf_job_args *args;
    const struct spread_layout *layout;
    uint64_t servers_hash;
    uint32_t number;
    uint64_t id;                 /* not 0: the share must exist, and have this id */
    const uint64_t *stored_rows; /* the share's initial rows of each node; NULL: none */
};

/* Submits the CreateJob of one share. *op is set on success only. */
gf_code share_create_start(gf_client *client, const struct share_creation *share, gf_op **op,
                           gf_error *error);
