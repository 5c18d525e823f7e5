/* Measures how long a worker's exchanges with each server take, so that the coordinator can
 * leave out slow servers. The message ServerPath carries these times.
 *
 * An exchange consists of a push and the wait for its step's means. The workers store the times,
 * so that a failover does not lose them. Each time expires, so that a server that was left out
 * is tried again. */
#pragma once

#include "elastic/servers/placement.h"

/* Memory for the paths in one claim. */
struct path_message {
    Gradfold__V1__ServerPath paths[SERVERS_MAX], *list[SERVERS_MAX];
};

/* ms: how long each shard server has taken for its chunks of a whole push */
void path_times_note_push(struct loop_job *job, const uint64_t ms[static SERVERS_MAX]);

/* waited_ms: for the means of each shard server. n_workers: of the job */
void path_times_note_exchange(struct loop_job *job, const struct layout *layout,
                              const uint64_t waited_ms[static SERVERS_MAX], uint32_t n_workers);

/* For the replay of a worker that cannot catch up. step_ms: how long a step of the job takes */
void path_times_note_replay(struct loop_job *job, const uint64_t waited_ms[static SERVERS_MAX],
                            uint32_t n_workers, uint64_t step_ms);

void path_times_report(const struct loop_job *job, struct path_message *memory,
                       Gradfold__V1__Claim *claim);
