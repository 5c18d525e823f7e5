#include "elastic/servers/placement.h"

#include <inttypes.h>
#include <stdio.h>
#include <stdlib.h>
#include <string.h>
#include <sys/param.h>

enum {
    ROUND_TRIP_MS_FOR_CONNECTION = 10
};

bool placement_init(struct loop_job *job, const struct layout *layout)
{
    job->placement = calloc(1, sizeof *job->placement);
    if (job->placement == NULL)
        return loop_fail_for_memory(job);
    job->placement->first_nodes = calloc(layout->n_chunks, sizeof(uint32_t));
    if (job->placement->first_nodes == NULL)
        return loop_fail_for_memory(job);
    return true;
}

void placement_free(struct loop_job *job)
{
    if (job->placement != NULL)
        free(job->placement->first_nodes);
    free(job->placement);
}

/* -- Chunks -- */

static const struct server_view *server_of_shard(const struct loop_job *job, size_t shard)
{
    return shard == COORDINATOR ? job->servers->target : job->placement->shards[shard].server;
}

struct chunk_place placement_of_shard(const struct loop_job *job, size_t shard)
{
    const struct placement *placement = job->placement;
    return (struct chunk_place){
        .shard = shard,
        .link = server_of_shard(job, shard)->data[0],
        .part = {.name = shard == COORDINATOR ? NULL : placement->part_name},
        .part_id = placement->shards[shard].part_id};
}

/* Each shard server begins with a different link, so that all I/O threads get work. */
static struct link *link_of_chunk(const struct loop_job *job, size_t shard, uint32_t chunk)
{
    const struct server_view *server = server_of_shard(job, shard);
    if (server->n_chunk_links == 0)
        return server->data[0];
    const size_t n = job->placement->shards[shard].n_connections;
    const size_t connection = chunk / job->placement->n_shards % n;
    return server->data[1 + (shard * n + connection) % server->n_chunk_links];
}

struct chunk_place placement_of_chunk(const struct loop_job *job, const struct layout *layout,
                                      uint32_t chunk)
{
    const struct placement *placement = job->placement;
    struct chunk_place place =
        placement_of_shard(job, shard_of_chunk(placement->n_shards, layout, chunk));
    place.link = link_of_chunk(job, place.shard, chunk);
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

/* -- Connections -- */

/* After a lost packet, CUBIC needs a time in proportion to the round trip to regain its rate. With
 * several connections, a loss slows only one of them. More than these overrun the queue of a link
 * without losses. */
static bool choose_connections(struct loop_job *job, struct shard *shard)
{
    const uint32_t ms = server_long_path_ms(job, shard->server);
    const unsigned for_path =
        (ms + ROUND_TRIP_MS_FOR_CONNECTION / 2) / ROUND_TRIP_MS_FOR_CONNECTION;
    const unsigned for_threads = howmany(job->n_io_threads, (unsigned)job->placement->n_shards);
    shard->n_connections = MIN(MAX(MAX(for_path, for_threads), 1), CHUNK_LINKS_MAX);
    if (shard->n_connections == 1)
        return true;
    return server_add_chunk_links(job, shard->server, shard->n_connections);
}

void placement_end_keep_alive(struct loop_job *job)
{
    if (!job->placement->keeps_alive)
        return;
    job->placement->keeps_alive = false;
    server_each (server, job->servers)
        data_link_each (link, server)
            call_keep_alive(job->client, *link, false);
}

void placement_keep_alive(struct loop_job *job, const struct layout *layout)
{
    struct placement *placement = job->placement;
    for (size_t shard = 0; shard < placement->n_shards; shard++) {
        if (server_long_path_ms(job, placement->shards[shard].server) == 0)
            continue;
        placement->keeps_alive = true;
        for (uint32_t chunk = 0; chunk < layout->n_chunks; chunk++)
            if (shard_of_chunk(placement->n_shards, layout, chunk) == shard)
                call_keep_alive(job->client, link_of_chunk(job, shard, chunk), true);
    }
}

/* -- Servers -- */

/* A server keeps one placement of a job. So one that coordinates other workers is not offered. */
size_t placement_usable(const struct loop_job *job, uint32_t ids[static SERVERS_MAX])
{
    size_t n = 0;
    server_each (server, job->servers)
        if (server != job->servers->coordinator && server_is_usable(job, server) &&
            server->report.workers == 0 && !server->has_handed_over)
            ids[n++] = server->id;
    return n;
}

/* An address whose id has changed leads to a restarted server, which has lost its chunks. */
bool placement_is_usable(const struct loop_job *job)
{
    const struct placement *placement = job->placement;
    for (const struct shard *s = placement->shards; s < placement->shards + placement->n_shards;
         s++)
        if (s->server == NULL || s->server->id != s->server_id || !server_is_usable(job, s->server))
            return false;
    return true;
}

bool placement_fail(struct loop_job *job, size_t shard, const gf_error *error)
{
    const enum cause cause = loop_cause_of(error->code);
    /* The coordinator cannot see the loss. Unless it is told, it offers the same placement again. */
    if (job->failure.code == GF_OK && cause == CAUSE_LOSS && shard != COORDINATOR)
        job->placement->is_invalid = true;
    /* The refusing server is excluded, and not the coordinator. */
    if (job->failure.code == GF_OK && cause == CAUSE_REFUSAL)
        job->servers->refuser = job->placement->shards[shard].server;
    return loop_fail_in_job(job, error);
}

/* -- Creating the parts -- */

/* The first slice of a gradient has its name. */
void placement_describe_node(const struct layout *layout, size_t index, Gradfold__V1__Node *node)
{
    const struct slice *slice = &layout->slices[index];
    const gf_tensor tensor = layout_tensor(layout, index);
    const bool is_gradient = slice->array < layout->n_gradients;
    gradfold__v1__node__init(node);
    if (is_gradient && slice->offset == 0)
        node->name = (char *)(uintptr_t)layout->arrays[slice->array].name;
    SET(node, dtype, (Gradfold__V1__DType)tensor.dtype);
    node->shape = (uint64_t *)(uintptr_t)tensor.shape;
    node->n_shape = tensor.ndim;
    node->has_auxiliary = node->auxiliary = !is_gradient;
    if (slice->rounding != ROUNDING_OFF)
        SET(node, rounding, (Gradfold__V1__Rounding)slice->rounding);
    node->has_loss = node->loss = slice->array == layout_loss(layout);
}

/* Describes the chunks of one shard server. The lists of the spec have room for all chunks, and two more.
 * nodes: room for all slices */
static void describe_chunks(const struct layout *layout, size_t n_shards, size_t shard,
                            Gradfold__V1__Node *nodes, Gradfold__V1__JobSpec *spec)
{
    const bool has_marks = shard == COORDINATOR && n_shards > 1;
    if (has_marks)
        spec->chunks[spec->n_chunks++] = 0;
    for (uint32_t chunk = 0; chunk < layout->n_chunks; chunk++) {
        const uint32_t begin = layout->chunk_begins[chunk], end = layout->chunk_begins[chunk + 1];
        if (shard_of_chunk(n_shards, layout, chunk) != shard)
            continue;
        spec->chunks[spec->n_chunks++] = end - begin;
        for (uint32_t slice = begin; slice < end; slice++) {
            placement_describe_node(layout, slice, &nodes[slice]);
            spec->nodes[spec->n_nodes++] = &nodes[slice];
        }
    }
    if (has_marks)
        spec->chunks[spec->n_chunks++] = 0;
}

static void describe_rules(const struct loop_job *job, size_t shard, Gradfold__V1__JobSpec *spec)
{
    const bool is_shard = shard != COORDINATOR;
    spec->name = job->name;
    spec->part = is_shard ? job->placement->part_name : NULL;
    SET(spec, elastic, true);
    SET(spec, internal, is_shard);
    SET(spec, number, is_shard);
    SET(spec, world_size, job->spec.microbatches);
    SET(spec, reduction, job->spec.reduction);
    /* Each worker checks its own gradients, so a job can continue with the other setting. */
    SET(spec, non_finite, GRADFOLD__V1__NON_FINITE__NON_FINITE_PROPAGATE);
    SET(spec, durability, GRADFOLD__V1__DURABILITY__DURABILITY_MEMORY);
    /* A shard closes each step before the coordinator does, so it keeps one more. */
    SET(spec, retain_rounds, spec->placement->kept_means + is_shard);
}

static bool submit_part(struct loop_job *job, const struct layout *layout,
                        const Gradfold__V1__Placement *message, size_t shard, gf_op **op)
{
    Gradfold__V1__CreateJob create = GRADFOLD__V1__CREATE_JOB__INIT;
    Gradfold__V1__JobSpec spec = GRADFOLD__V1__JOB_SPEC__INIT;
    Gradfold__V1__Placement placement = *message;
    Gradfold__V1__Node *nodes = malloc(layout->n_slices * sizeof *nodes);
    gf_error error;
    create.spec = &spec;
    spec.placement = &placement;
    spec.nodes = malloc(layout->n_slices * sizeof *spec.nodes);
    spec.chunks = malloc((layout->n_chunks + 2) * sizeof *spec.chunks);
    if (nodes == NULL || spec.nodes == NULL || spec.chunks == NULL) {
        loop_fail_for_memory(job);
    } else {
        describe_rules(job, shard, &spec);
        describe_chunks(layout, job->placement->n_shards, shard, nodes, &spec);
        if (loop_submit(job, job->placement->shards[shard].server->control,
                        REQUEST(create_job, CREATE_JOB, &create), op, &error) != GF_OK)
            loop_fail_with(job, &error);
    }
    free(spec.chunks);
    free(spec.nodes);
    free(nodes);
    return job->failure.code == GF_OK;
}

/* must_exist: the placement has finished steps, which a new part would lack */
static bool await_part(struct loop_job *job, size_t shard, gf_op *op, bool must_exist)
{
    const gf_error lost = {GF_NOT_FOUND, "a shard server has lost its means"};
    gf_error error;
    if (loop_wait(job, GF_OK, op, &error) != GF_OK)
        return placement_fail(job, shard, &error);
    const Gradfold__V1__CreateJobResult *result = call_response(op)->create_job;
    if (result->job == NULL)
        return loop_fail(job, GF_CLIENT_PROTOCOL, "create job: the answer describes no job");
    if (result->created && must_exist)
        return placement_fail(job, shard, &lost);
    job->placement->shards[shard].part_id = result->job->job_id;
    return true;
}

/* Creates the parts of the shard servers from `begin` to before `end`, in parallel. */
static bool create_parts(struct loop_job *job, const struct layout *layout,
                         const Gradfold__V1__Placement *message, size_t begin, size_t end,
                         bool must_exist)
{
    gf_op *ops[SERVERS_MAX] = {NULL};
    bool is_ok = true;
    for (size_t i = begin; is_ok && i < end; i++)
        if (job->placement->shards[i].part_id == 0)
            is_ok = submit_part(job, layout, message, i, &ops[i]);
    for (size_t i = begin; i < end; i++) {
        if (is_ok && ops[i] != NULL)
            is_ok = await_part(job, i, ops[i], must_exist);
        gf_op_free(ops[i]);
    }
    return is_ok;
}

/* -- A new placement -- */

/* Should the user expect the job to use the server at this address? */
static bool is_countable(const struct loop_job *job, const struct server_view *server)
{
    if (server->is_learned)
        return server->state == SERVER_ANSWERS;
    return server->state != SERVER_DUPLICATE &&
           (server->id != 0 || !server_name_answers(job, server));
}

static void log_shards(struct loop_job *job)
{
    struct placement *placement = job->placement;
    uint64_t key = (uint64_t)placement->shards[COORDINATOR].server_id << 32;
    size_t n_servers = 0;
    char others[600] = "";
    for (size_t i = COORDINATOR + 1; i < placement->n_shards; i++)
        key += placement->shards[i].server_id;
    if (key == placement->logged_servers)
        return;
    placement->logged_servers = key;
    server_each (server, job->servers)
        n_servers += is_countable(job, server);
    for (size_t i = COORDINATOR + 1; i < placement->n_shards; i++)
        snprintf(others + strlen(others), sizeof others - strlen(others), ", %s",
                 server_title(placement->shards[i].server));
    if (n_servers > 1)
        loop_log(job, false, "job '%s' uses %zu of %zu servers: %s (the coordinator)%s", job->name,
                 placement->n_shards, n_servers, server_title(job->servers->target), others);
}

static void replace_placement(struct loop_job *job, const struct layout *layout,
                              const Gradfold__V1__Placement *message)
{
    struct placement *placement = job->placement;
    uint32_t nodes[SERVERS_MAX] = {0};
    placement->id = message->id;
    placement->first_mean = 0;
    placement->has_push_times = false;
    placement->exchange_times = (struct recent_times){0};
    snprintf(placement->part_name, sizeof placement->part_name, "means-%016" PRIx64, message->id);
    placement->n_shards = 1 + message->n_servers;
    placement->shards[COORDINATOR].part_id = 0;
    for (size_t i = 0; i < message->n_servers; i++)
        placement->shards[1 + i] = (struct shard){.server_id = message->servers[i]};
    for (uint32_t chunk = 0; chunk < layout->n_chunks; chunk++) {
        uint32_t *count = &nodes[shard_of_chunk(placement->n_shards, layout, chunk)];
        placement->first_nodes[chunk] = *count;
        *count += layout->chunk_begins[chunk + 1] - layout->chunk_begins[chunk];
    }
    if (message->dropped_steps > 0 && message->first_step == job->position.step)
        loop_log(job, true,
                 "job '%s' had done %" PRIu64 " steps, but no responsive worker or server has that "
                 "state. It resumes from step %" PRIu64,
                 job->name, message->first_step + message->dropped_steps, message->first_step);
}

bool placement_adopt(struct loop_job *job, const struct layout *layout,
                     const Gradfold__V1__Placement *message, uint64_t steps_done)
{
    struct placement *placement = job->placement;
    if (message == NULL || message->id == 0 ||
        message->n_servers >= MIN(layout->n_chunks, SERVERS_MAX))
        return loop_fail(job, GF_CLIENT_PROTOCOL, "the server has sent an invalid placement");
    if (placement->id != message->id)
        replace_placement(job, layout, message);
    placement->shards[COORDINATOR].server_id = job->servers->coordinator->id;
    for (size_t i = 0; i < placement->n_shards; i++)
        placement->shards[i].server = servers_find_usable(job, placement->shards[i].server_id);
    if (!placement_is_usable(job))
        return loop_fail_as_loss(job, "a shard server is lost");
    for (size_t i = 0; i < placement->n_shards; i++)
        if (!choose_connections(job, &placement->shards[i]))
            return false;
    job->servers->placement = placement->id;
    placement->is_in_use = true;
    /* The coordinator comes first, because only it refuses a placement that was replaced. */
    const bool must_exist = steps_done > message->first_step;
    if (!create_parts(job, layout, message, COORDINATOR, 1, must_exist))
        return false;
    if (!create_parts(job, layout, message, 1, placement->n_shards, must_exist))
        return false;
    log_shards(job);
    return true;
}
