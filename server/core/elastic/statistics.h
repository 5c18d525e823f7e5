/* What an elastic job keeps for status reports: times, events, and the workers' view of the servers.
 * No order and no result depends on it, and it is not stored on the disk. */
#pragma once

#include "core/core.h"

enum {
    RECENT_EVENTS = 32,
    METRICS_KEPT = 16
};

struct elastic_event {
    uint64_t at_ms;
    const char *kind;
    char detail[160];
};

struct elastic_statistics {
    struct elastic_event events[RECENT_EVENTS]; /* a ring buffer */
    uint64_t n_events;                          /* including those that were overwritten */
    uint64_t joined_workers, lost_workers;
    uint64_t step, assigned; /* `assigned` micro-batches were given out for `step` */
    uint64_t reassigned;     /* micro-batches given out beyond those that their steps have */

    struct kept_scalar metrics[METRICS_KEPT]; /* the last that a worker has reported */
    uint32_t n_metrics;
    uint64_t metrics_step;

    /* From health checks. Each text is valid until its end_ms. */
    char coordinator[128];
    uint64_t coordinator_end_ms;
    char exclusions[1024]; /* a line for each server */
    uint64_t exclusions_end_ms;
    uint64_t excluding_client; /* the client_id of the worker that has reported `exclusions` */
};

void statistics_note_claim(struct worker *worker, const struct claim_report *claim,
                           uint64_t now_ms);
void statistics_note_assignment(const struct worker *worker, uint32_t microbatches);

/* is_lost: the connection has closed without notice. */
void statistics_note_departure(struct worker *worker, bool is_lost, uint64_t now_ms);

/* A worker has refused its own push, with this message. */
void statistics_note_non_finite(struct elastic_job *elastic, const char *message, uint64_t now_ms);

void statistics_note_servers(struct elastic_job *elastic, const struct event *event,
                             uint64_t now_ms);
