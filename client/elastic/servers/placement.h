/* A *placement* says which server sums which chunk of the gradient. The coordinator chooses the
 * placement, and the workers create its parts on the servers. docs/design/elastic.md has the rules.
 *
 * The chunks are dealt out in turn to the placement's *shard servers*, the first of which is the
 * coordinator. If there are several, a worker also pushes two empty chunks to the coordinator for
 * each assignment:
 *   - It pushes the *begin marker* before all other chunks. The coordinator alone thereby decides
 *     the ranges of micro-batches, so the servers cannot accept ranges that overlap.
 *   - It pushes the *commit marker* after all other chunks have been accepted. The coordinator
 *     therefore cannot end a step while a shard server still lacks a chunk. */
#pragma once

#include "elastic/job/layout.h"
#include "elastic/servers/server_list.h"

enum {
    COORDINATOR = 0,
    BEGIN_MARKER_CHUNK = 0
};

struct placement {
    uint64_t id;        /* 0: the worker has none yet */
    char part_name[24]; /* on the other shard servers */
    struct shard {
        uint32_t server_id;
        struct server_view *server; /* NULL: no server of the list has that id */
        uint64_t part_id;           /* 0: the worker has not created or checked the part */
        unsigned n_connections;     /* that carry its chunks */
        uint64_t push_ms;           /* of the last whole push */
    } shards[SERVERS_MAX];
    size_t n_shards;
    uint32_t *first_nodes; /* for each chunk, where it begins in the part of its shard server */

    uint64_t first_mean;     /* see the message ClaimResult */
    bool is_in_use;          /* in a step: the loss of a shard server ends the worker's waits */
    bool keeps_alive;        /* see placement_keep_alive() */
    bool is_invalid;         /* a shard server has lost its part, which the next claim reports */
    uint64_t logged_servers; /* identifies the servers that the last log line has named */

    /* See elastic/servers/path_times.h. */
    bool has_push_times; /* a whole push has ended since the last exchange */
    struct recent_times exchange_times;
};

/* Where a chunk goes. */
struct chunk_place {
    size_t shard;
    struct link *link;
    gf_part part;
    uint64_t part_id;
    uint32_t chunk;      /* its number in the part */
    uint32_t first_node; /* in the part */
};

static inline bool placement_is_spread(const struct placement *placement)
{
    return placement->n_shards > 1;
}

static inline size_t shard_of_chunk(size_t n_shards, const struct layout *layout, uint32_t chunk)
{
    return (layout->n_chunks - 1 - chunk) % n_shards; /* the last chunk has the loss */
}

/* The part of a shard server, without a chunk. */
struct chunk_place placement_of_shard(const struct loop_job *job, size_t shard);

/* The connections to a shard server take its chunks in turn. */
struct chunk_place placement_of_chunk(const struct loop_job *job, const struct layout *layout,
                                      uint32_t chunk);

/* The place of the begin marker, or of the commit marker. */
struct chunk_place placement_of_marker(const struct loop_job *job, const struct layout *layout,
                                       bool is_commit_marker);

/* Sets job.placement. Call placement_free() in any case. */
bool placement_init(struct loop_job *job, const struct layout *layout);
void placement_free(struct loop_job *job);

/* Writes the ids of the servers besides the coordinator that this worker can use. Returns their number. */
size_t placement_usable(const struct loop_job *job, uint32_t ids[static SERVERS_MAX]);

/* Takes the placement that the coordinator has sent, and creates its parts or checks them.
 * steps_done: of the job */
bool placement_adopt(struct loop_job *job, const struct layout *layout,
                     const Gradfold__V1__Placement *message, uint64_t steps_done);

/* Keeps the connections alive that carry chunks over a long path: see link/keep_alive.h. */
void placement_keep_alive(struct loop_job *job, const struct layout *layout);
void placement_end_keep_alive(struct loop_job *job);

/* Can the worker still use all shard servers? */
bool placement_is_usable(const struct loop_job *job);

/* Like loop_fail_in_job(), for a request to a shard server. */
bool placement_fail(struct loop_job *job, size_t shard, const gf_error *error);

/* Describes a slice of the layout as a node of the job. */
void placement_describe_node(const struct layout *layout, size_t slice, Gradfold__V1__Node *node);
