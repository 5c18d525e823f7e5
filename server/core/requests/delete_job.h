/* The request DeleteJob, and the cleanup after a closed connection or at shutdown. */
#pragma once

#include "core/core.h"
#include "core/rounds/round.h"

void remove_job_request(struct core *core, const struct event *event, struct update *update,
                        struct reply *reply);
void remove_part(struct core *core, struct part *part);

/* Refuses the pushes, pulls, reads and claims that wait for the part. */
void part_refuse_waiting(struct core *core, struct update *update, struct part *part,
                         enum code code, const char *why);

/* Removes the part, and refuses its waiting requests with CODE_NOT_FOUND. Writes no tombstone. */
void remove_part_in_use(struct core *core, struct update *update, struct part *part,
                        const char *why);

/* Removes the restored elastic jobs whose run has not begun. Call it in the first step. */
void remove_unstarted_jobs(struct core *core);

void remove_peer(struct core *core, struct peer *peer, uint64_t now_ms);

/* Refuses all requests that wait, and all later ones. */
void remove_all_requests(struct core *core, struct update *update);

/* Call it before the end of a fold task is handled: see core/rounds/sources.h. */
void remove_part_if_spoiled(struct core *core, struct update *update, const struct batch *batch);
