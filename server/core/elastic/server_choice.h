/* Which servers a job should use. The choice is a pure function of what the workers and the members
 * have reported. docs/design/members.md has the reasons.
 *
 * 1. The candidates are the coordinator, and the servers that all workers can use.
 * 2. A server whose member is leaving is left out, unless all are leaving.
 * 3. A member's server without a measured time is left out until its machine's worker has shown that
 *    the link is not slow.
 * 4. Servers take equal shares, so the slowest one decides the time of an exchange. The slowest are
 *    left out if the exchange is clearly shorter without them.
 *
 * A wrong choice costs only time. */
#pragma once

#include "core/elastic/elastic_job.h"

struct server_choice {
    bool has_coordinator;            /* false: the job should move to servers[0] */
    uint32_t servers[LIMIT_SERVERS]; /* besides the coordinator, the fastest first */
    size_t n_servers;
};

/* chunks: of a gradient */
void servers_choose(const struct core *core, const struct worker *asker, uint32_t chunks,
                    struct server_choice *choice);

/* Is the server among those that the worker offers for chunks? */
bool worker_lists_server(const struct worker *worker, uint32_t server);

/* server 0: the coordinator. NULL: the worker cannot use the server. */
const struct server_path *worker_path_to(const struct worker *worker, uint32_t server);

/* Is the worker on the coordinator's machine? */
bool worker_is_beside_coordinator(const struct worker *worker);

bool server_is_listed(const uint32_t *servers, size_t n, uint32_t server);
