/* What a worker knows of the servers of its list, and which of them is the job's coordinator.
 * docs/design/elastic.md has the rules.
 *
 * 1. While it waits, the worker checks each server twice a second. It tells of tombstones and of
 *    stale means, and hears of the server's checkpoint.
 * 2. A server is *unresponsive* if it has sent nothing for some seconds of such waiting. Any byte counts,
 *    so a busy link is no lost server.
 * 3. The coordinator is the server with the newest checkpoint, of those that answer.
 *
 * A list of one server needs none of this: the worker waits for that server. */
#pragma once

#include "elastic/loop_job.h"

enum server_state {
    SERVER_UNKNOWN,
    SERVER_ANSWERS,
    SERVER_UNRESPONSIVE,
    SERVER_REFUSES
};

struct server_view {
    struct link *control, *data;
    enum server_state state;
    gf_error refusal;
    uint32_t id; /* 0: the server has never answered */

    /* The server's checkpoint of the job. */
    uint64_t run; /* 0: it has none */
    uint64_t step;
    uint64_t hash;
    bool has_placement;
    uint64_t suspect_until_step; /* the server has lost a checkpoint */
    uint64_t lost_ms;            /* when the worker last noticed such a loss */
    uint64_t
        lagging_placement; /* the server lacks steps of it that the coordinator has done; 0: none */

    gf_op *health_check; /* NULL: the last one has its answer */
    uint64_t checked_ms;
    uint64_t checked_placement;
    uint64_t checked_steps; /* that the placement had done when the health check began; 0: none */
    uint64_t heard_ms;
    uint32_t silent_ms;
    uint32_t stalled_ms; /* for so long the server has let pushes wait, as for a full disk */
};

struct server_list {
    size_t n;
    size_t coordinator;
    bool
        has_coordinator; /* false: `coordinator` is only the server that the name of the job gives */
    bool has_found_job;  /* the coordinator had a checkpoint when it was chosen */
    bool only_reads;     /* health checks tell nothing */
    bool is_run_deleted; /* a server has named the worker's run */
    uint32_t timeout_ms; /* a longer silence counts */
    uint64_t turn_ms;

    /* What health checks tell: see the message Health check. */
    uint64_t placement;
    uint64_t replaced;
    uint64_t behind;
    bool has_ended;        /* only the coordinator keeps its means */
    uint64_t placed_steps; /* each server of the placement must have so many steps; 0: none */

    struct server_view all[];
};

/* n: the number of servers; job.client has one link to each, or two. Sets job.servers. */
bool servers_open(struct loop_job *job, size_t n);
void servers_close(struct loop_job *job);

/* Steps 1 and 2, without waiting. */
void servers_turn(struct loop_job *job);

/* Begins a new health check of one server, which it gets before later requests of its control link. */
void servers_check_now(struct loop_job *job, size_t server);

/* Checks all servers, and waits until each has answered or is unresponsive. */
bool servers_check_all(struct loop_job *job);

/* The job has ended: tells the servers to drop their chunks, unless those are further. */
bool servers_drop_chunks(struct loop_job *job);

/* Step 3. If no server answers, the coordinator stays. */
size_t servers_best_coordinator(const struct loop_job *job);

/* Sends all further requests about the job to this server. */
void servers_use(struct loop_job *job, size_t server);

/* Checks the servers, and uses the best. If none has a checkpoint, a worker that has not trained
 * waits until all answer, because an unresponsive one may have the model. */
bool servers_choose_coordinator(struct loop_job *job);

/* Has the coordinator answered, and has it a checkpoint of a run that is not deleted? */
bool servers_have_checkpoint(const struct loop_job *job);

/* The first server that does not answer. NULL: all do. */
const struct server_view *servers_first_absent(const struct server_list *servers);

static inline bool server_is_absent(const struct server_view *server)
{
    return server->state == SERVER_UNRESPONSIVE || server->state == SERVER_REFUSES;
}

/* Why the server is absent, with its address. */
void server_fault(const struct loop_job *job, const struct server_view *server, gf_error *error);

/* The coordinator has sent nothing for a while. So the fault may be the worker's own link. */
bool servers_coordinator_is_doubtful(const struct server_list *servers);

/* Waiting is cheaper than a checkpoint for a new placement. save_ms: how long that takes */
void servers_set_timeout(struct server_list *servers, uint64_t save_ms);

/* Adds tombstones, the newest first, to those that the worker passes on. */
void servers_note_tombstones(struct loop_job *job, const uint64_t *runs, size_t n);
