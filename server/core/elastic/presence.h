/* Which workers of an elastic job are responsive. A vanished machine closes no connection, so each
 * health check and each claim renews a lease. Its length is the worker's own timeout. */
#pragma once

#include "core/elastic/elastic_job.h"

/* Makes the connection a user of the job, for valid_ms from now. */
void presence_renew(struct elastic_job *elastic, struct presence *presence, uint32_t valid_ms,
                    uint64_t now_ms);

void presence_end(struct presence *presence);
void presence_end_all(struct elastic_job *elastic);

bool worker_is_responsive(const struct worker *worker, uint64_t now_ms);

/* Does the worker train on this coordinator? A new worker does not, nor does one with a copy. */
static inline bool worker_has_position(const struct worker *worker)
{
    return worker->want != WANT_STATE && worker->want != WANT_COPY && worker->want != WANT_BEGIN;
}

static inline bool worker_is_training(const struct worker *worker, uint64_t now_ms)
{
    return worker_has_position(worker) && worker_is_responsive(worker, now_ms);
}

/* The number of responsive workers that can use this server. */
uint32_t presence_count_users(const struct elastic_job *elastic, uint64_t now_ms);

/* The number of responsive workers that train on this coordinator, without `except`. */
uint32_t presence_count_workers(const struct elastic_job *elastic, const struct worker *except,
                                uint64_t now_ms);

/* Does a responsive worker use the placement? */
bool presence_names_placement(const struct elastic_job *elastic, uint64_t id, uint64_t now_ms);

/* The highest step of the responsive workers of other coordinators. 0: there are none. */
uint64_t presence_step_elsewhere(const struct elastic_job *elastic, uint64_t now_ms);
