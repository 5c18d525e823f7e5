#include "elastic/placement.h"

#include <inttypes.h>
#include <stdio.h>
#include <stdlib.h>
#include <string.h>
#include <sys/param.h>

#include "link/report.h"

bool placement_init(struct loop_job *job, const struct layout *layout)
{
    job->placement = calloc(1, sizeof *job->placement);
    return (job->placement != NULL &&
            (job->placement->first_nodes = calloc(layout->n_chunks, sizeof(uint32_t))) != NULL) ||
           loop_fail_for_memory(job);
}

void placement_free(struct loop_job *job)
{
    if (job->placement != NULL)
        free(job->placement->first_nodes);
    free(job->placement);
}

/* -- Chunks -- */

static struct chunk_place place_on(const struct loop_job *job, size_t shard)
{
    const struct placement *placement = job->placement;
    return (struct chunk_place){
        .shard = shard,
        .link = shard == COORDINATOR ? job->data : placement->shards[shard].server->data,
        .part = {.name = shard == COORDINATOR ? NULL : placement->part_name},
        .part_id = placement->shards[shard].part_id};
}

struct chunk_place placement_of_chunk(const struct loop_job *job, const struct layout *layout,
                                      uint32_t chunk)
{
    const struct placement *placement = job->placement;
    struct chunk_place place = place_on(job, shard_of_chunk(placement->n_shards, layout, chunk));
    place.chunk = chunk / (uint32_t)placement->n_shards +
                  (place.shard == COORDINATOR && placement_is_spread(placement));
    place.first_node = placement->first_nodes[chunk];
    return place;
}

struct chunk_place placement_of_marker(const struct loop_job *job, const struct layout *layout,
                                       bool is_commit_marker)
{
    struct chunk_place place = placement_of_chunk(job, layout, layout->n_chunks - 1);
    place.chunk = is_commit_marker ? place.chunk + 1 : BEGIN_MARKER_CHUNK;
    return place;
}

/* -- Choosing the servers -- */

static uint64_t bit_of(const struct loop_job *job, const struct server_view *server)
{
    return server != NULL ? UINT64_C(1) << (server - job->servers->all) : 0;
}

static bool has_id(const uint32_t *ids, size_t n, uint32_t id)
{
    for (size_t i = 0; i < n; i++)
        if (ids[i] == id)
            return true;
    return false;
}

size_t placement_usable(const struct loop_job *job, uint32_t ids[static SERVERS_MAX])
{
    const struct server_list *servers = job->servers;
    const uint64_t blamed = job->placement != NULL ? job->placement->blamed : 0;
    size_t n = 0;
    for (const struct server_view *s = servers->all; s < servers->all + servers->n; s++)
        if (s->id != 0 && s->id != servers->all[servers->coordinator].id && !server_is_absent(s) &&
            (blamed & bit_of(job, s)) == 0 && !has_id(ids, n, s->id))
            ids[n++] = s->id;
    return n;
}

size_t placement_propose(const struct loop_job *job, const struct layout *layout,
                         uint32_t ids[static SERVERS_MAX])
{
    const struct placement *placement = job->placement;
    const size_t n_usable = placement_usable(job, ids);
    size_t n = 0;
    for (size_t i = 0; i < n_usable && n + 1 < layout->n_chunks; i++)
        if (!has_id(placement->excluded, placement->n_excluded, ids[i]))
            ids[n++] = ids[i];
    return n;
}

static const struct server_view *server_with_id(const struct server_list *servers, uint32_t id)
{
    const struct server_view *found = NULL;
    for (const struct server_view *s = servers->all; s < servers->all + servers->n; s++)
        if (s->id == id && (found == NULL || server_is_absent(found)))
            found = s;
    return found;
}

static uint64_t shard_bits(const struct loop_job *job)
{
    uint64_t bits = 0;
    for (size_t i = 0; i < job->placement->n_shards; i++)
        bits |= bit_of(job, job->placement->shards[i].server);
    return bits;
}

static void log_shards(struct loop_job *job, uint64_t bits)
{
    const struct server_list *servers = job->servers;
    char others[600] = "";
    for (const struct server_view *s = servers->all; s < servers->all + servers->n; s++)
        if ((bits & bit_of(job, s)) != 0 && s != &servers->all[servers->coordinator])
            snprintf(others + strlen(others), sizeof others - strlen(others), ", %s",
                     s->control->text);
    loop_log(job, false, "job '%s' uses %d of %zu servers: %s (the coordinator)%s", job->name,
             __builtin_popcountll(bits), servers->n, job->control->text, others);
}

void placement_adopt(struct loop_job *job, const struct layout *layout,
                     const Gradfold__V1__Placement *message, uint64_t part_id)
{
    struct placement *placement = job->placement;
    struct server_list *servers = job->servers;
    const struct server_view *coordinator = &servers->all[servers->coordinator];
    const bool has_same_coordinator = placement->shards[COORDINATOR].server == coordinator;
    const uint64_t bits_before = shard_bits(job);
    uint32_t nodes[SERVERS_MAX] = {0};
    if (placement->id != message->id) {
        /* A coordinator has one placement. That of a different coordinator may still be in use. */
        servers->replaced = has_same_coordinator ? placement->id : 0;
        placement->is_unusable = false;
        placement->blamed = 0;
    }
    placement->is_invalid &= placement->is_unusable;
    servers->placement = placement->id = message->id;
    servers->placed_steps = 0;
    placement->run = message->run;
    placement->first_step = message->first_step;
    snprintf(placement->part_name, sizeof placement->part_name, "means-%016" PRIx64, message->id);
    placement->n_shards = 1 + message->n_servers;
    placement->shards[COORDINATOR] = (struct shard){coordinator->id, coordinator, part_id};
    for (size_t i = 0; i < message->n_servers; i++)
        placement->shards[1 + i] =
            (struct shard){message->servers[i], server_with_id(servers, message->servers[i]), 0};
    for (uint32_t chunk = 0; chunk < layout->n_chunks; chunk++) {
        uint32_t *count = &nodes[shard_of_chunk(placement->n_shards, layout, chunk)];
        placement->first_nodes[chunk] = *count;
        *count += layout->chunk_begins[chunk + 1] - layout->chunk_begins[chunk];
    }
    if (servers->n > 1 && (!has_same_coordinator || shard_bits(job) != bits_before))
        log_shards(job, shard_bits(job));
}

void placement_hear(struct loop_job *job, uint64_t checkpoint_step, const uint32_t *excluded,
                    size_t n_excluded)
{
    struct placement *placement = job->placement;
    job->servers->behind = placement->checkpoint_step = checkpoint_step;
    placement->n_excluded = MIN(n_excluded, SERVERS_MAX);
    for (size_t i = 0; i < placement->n_excluded; i++)
        placement->excluded[i] = excluded[i];
}

/* -- Losses -- */

static bool fail_as_loss(struct loop_job *job, const char *why)
{
    if (job->failure.code == GF_OK)
        job->cause = CAUSE_LOSS;
    return loop_fail(job, GF_UNAVAILABLE, "%s", why);
}

static void log_loss(struct loop_job *job, const char *why)
{
    if (loop_log_once(job, TOPIC_LOST_SERVER))
        loop_log(job, true, "continuing without a server, until it is back: %s", why);
}

static bool invalidate(struct loop_job *job, const struct server_view *blamed, const char *why)
{
    job->placement->is_invalid = job->placement->is_unusable = true;
    job->placement->blamed |= bit_of(job, blamed);
    return fail_as_loss(job, why);
}

/* If the job continues meanwhile, the worker does, too. */
static bool try_to_replace(struct loop_job *job, const char *why)
{
    job->placement->is_invalid = true;
    return fail_as_loss(job, why);
}

bool placement_fail(struct loop_job *job, size_t shard, const gf_error *error)
{
    const struct server_view *server = job->placement->shards[shard].server;
    gf_error named;
    if (job->failure.code != GF_OK || shard == COORDINATOR ||
        loop_cause_of(error->code) == CAUSE_FINAL)
        return loop_fail_in_job(job, error);
    report(&named, error->code, "%.100s: %.400s", server->control->text, error->message);
    /* A loss is also what a worker sees when another one has replaced the placement. */
    if (loop_cause_of(error->code) == CAUSE_REFUSAL)
        log_loss(job, named.message);
    return invalidate(job, server, named.message);
}

static bool check_shard(struct loop_job *job, const struct shard *shard)
{
    const struct server_view *server = shard->server;
    gf_error fault;
    if (server == NULL || server->id != shard->server_id ||
        server->lagging_placement == job->placement->id)
        return invalidate(job, server, "a server has lost its chunks");
    if (server->stalled_ms >= job->servers->timeout_ms)
        report(&fault, GF_UNAVAILABLE, "%s has no room on its disk", server->control->text);
    else if (server_is_absent(server) && !servers_coordinator_is_doubtful(job->servers))
        server_fault(job, server, &fault);
    else
        return true;
    log_loss(job, fault.message);
    return invalidate(job, server, fault.message);
}

static bool check_coordinator(struct loop_job *job)
{
    const struct server_list *servers = job->servers;
    const struct server_view *coordinator = &servers->all[servers->coordinator];
    gf_error fault;
    if (servers->is_run_deleted)
        return fail_as_loss(job, "the job was deleted");
    if (!servers->has_coordinator && coordinator->stalled_ms >= servers->timeout_ms)
        return fail_as_loss(job, "it has no room on its disk");
    if (servers->has_coordinator ? servers_best_coordinator(job) == servers->coordinator
                                 : !server_is_absent(coordinator))
        return true;
    if (!server_is_absent(coordinator))
        return fail_as_loss(job, "another server has a newer checkpoint");
    server_fault(job, coordinator, &fault);
    log_loss(job, fault.message);
    return fail_as_loss(job, fault.message);
}

bool placement_watch(struct loop_job *job)
{
    const struct placement *placement = job->placement;
    servers_turn(job);
    if (!check_coordinator(job))
        return false;
    for (size_t i = COORDINATOR + 1; placement->is_in_use && i < placement->n_shards; i++)
        if (!check_shard(job, &placement->shards[i]))
            return false;
    return true;
}

bool placement_check_servers(struct loop_job *job, const struct layout *layout, bool may_grow)
{
    const struct placement *placement = job->placement;
    uint32_t ids[SERVERS_MAX];
    for (size_t i = COORDINATOR + 1; i < placement->n_shards; i++)
        if (has_id(placement->excluded, placement->n_excluded, placement->shards[i].server_id))
            return try_to_replace(job, "another worker cannot use a server");
    return !may_grow || 1 + placement_propose(job, layout, ids) <= placement->n_shards ||
           try_to_replace(job, "a server is back");
}
