/* Which server has which chunk of the means. docs/design/elastic.md has the rules.
 *
 * The servers of a placement are its *shard servers*, and the first is the coordinator. They take the chunks in
 * turn. With several shard servers, the coordinator has two further chunks without nodes:
 *   - The *begin marker* of an assignment is pushed first. So the coordinator decides the bounds of all assignments.
 *   - The *commit marker* is pushed when all other chunks are accepted. So a step that is done on the coordinator is
 *     whole on all shard servers.
 *
 * A placement that a worker cannot use is *invalid*. The worker then replaces it, by putting the job
 * back: see recover() in loop.c. */
#pragma once

#include "elastic/layout.h"
#include "elastic/servers.h"

enum {
    COORDINATOR = 0,
    BEGIN_MARKER_CHUNK = 0
};

struct placement {
    uint64_t id; /* 0: the worker has none yet */
    uint64_t run;
    uint64_t first_step;
    char part_name[24]; /* on the other shard servers */
    struct shard {
        uint32_t server_id;
        const struct server_view *server; /* NULL: no server of the list has that id */
        uint64_t part_id;                 /* 0: the worker has not created or checked the part */
    } shards[SERVERS_MAX];
    size_t n_shards;
    uint32_t *first_nodes; /* for each chunk, where it begins in the part of its shard server */

    bool is_in_use; /* in a step: the loss of a shard server ends the worker's waits */
    bool is_invalid;
    bool is_unusable;               /* and not only worse than it could be */
    uint64_t blamed;                /* a bit for each server of the list that has spoiled it */
    uint64_t checkpoint_step;       /* of the job, when the coordinator last told it */
    uint32_t excluded[SERVERS_MAX]; /* servers that some worker cannot use */
    size_t n_excluded;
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

/* Like placement_usable(), without those that are excluded, and for as many as there are chunks. */
size_t placement_propose(const struct loop_job *job, const struct layout *layout,
                         uint32_t ids[static SERVERS_MAX]);

/* The coordinator has this placement, and part_id is that of its means. */
void placement_adopt(struct loop_job *job, const struct layout *layout,
                     const Gradfold__V1__Placement *message, uint64_t part_id);

/* Notes what the coordinator has told. */
void placement_hear(struct loop_job *job, uint64_t checkpoint_step, const uint32_t *excluded,
                    size_t n_excluded);

/* Fails if a shard server is lost, or if the coordinator is no longer the best. This is loop_job.watch. */
bool placement_watch(struct loop_job *job);

/* Fails if a shard server is excluded. may_grow: also if further servers could be used. */
bool placement_check_servers(struct loop_job *job, const struct layout *layout, bool may_grow);

/* Like loop_fail_in_job(), for a request to a shard server. An error of any but the coordinator spoils the
 * placement. */
bool placement_fail(struct loop_job *job, size_t shard, const gf_error *error);
