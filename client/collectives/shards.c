#include "collectives/shards.h"

#include <netinet/in.h>
#include <netinet/tcp.h>
#include <sched.h>
#include <stdio.h>
#include <stdlib.h>
#include <string.h>

#include "base/settings.h"
#include "lib/op.h"
#include "link/report.h"

enum {
    PING_MS = 1000,
    DEFAULT_LANES_MAX = 4, /* default limit of lanes; this many fill a link of 10 Gbit/s */
    CORES_OF_LANE = 3,     /* one for the lane, one for a server, and one for loading data */
    NAMED_WORKERS_MAX = 8,
    /* After a lost packet, CUBIC needs many round trips to get back to its rate. With 0.1 % loss, a
     * connection carries about 450 Mbit/s divided by the milliseconds of a round trip. */
    ROUND_TRIP_US_OF_CONNECTION = 2500
};

/* -- Connecting -------------------------------------------------------------------------------- */

_Static_assert((int)SETTING_THREADS_MAX == (int)LANES_MAX, "GRADFOLD_THREADS chooses the lanes");

/* Returns 0 if the options ask for too many threads. */
static size_t lanes_wanted(const struct comm_group *group, const gf_comm_options *options)
{
    size_t wanted = options->threads != 0 ? options->threads : setting_number(SETTING_THREADS, 0);
    cpu_set_t cores;
    if (wanted == 0 && sched_getaffinity(0, sizeof cores, &cores) == 0) {
        const size_t all = (size_t)CPU_COUNT(&cores);
        wanted = all > group->local_size ? (all - group->local_size) / CORES_OF_LANE : 0;
        wanted = wanted < DEFAULT_LANES_MAX ? wanted : DEFAULT_LANES_MAX;
    }
    if (wanted > LANES_MAX)
        return 0;
    return wanted == 0 || options->parent != NULL || group->rank != group->leader ? 1 : wanted;
}

/* BBR does not slow down after a lost packet. But each of its connections paces itself by the rate
 * that it has seen, so several of them take longer for a burst than one. */
static bool uses_bbr(int fd)
{
    char name[16] = "";
    socklen_t size = sizeof name - 1;
    return getsockopt(fd, IPPROTO_TCP, TCP_CONGESTION, name, &size) == 0 &&
           strncmp(name, "bbr", 3) == 0;
}

/* Divides the connections of a link between the servers behind it. */
static size_t connections_wanted(const struct shards *shards, const gf_client *client)
{
    struct tcp_info info = {0};
    socklen_t size = sizeof info;
    const int fd = client->links->stream.fd;
    if (getsockopt(fd, IPPROTO_TCP, TCP_INFO, &info, &size) != 0 || uses_bbr(fd))
        info.tcpi_rtt = 0; /* a Unix socket has no round trip */
    const size_t others = shards->n_summing > 1 ? shards->n_summing - 1 : 1;
    const size_t needed = info.tcpi_rtt / ROUND_TRIP_US_OF_CONNECTION / others / shards->divisor;
    const size_t wanted = shards->connections > 0 ? shards->connections : needed;
    const size_t lanes = shards->n_lanes, of_lane = (wanted + lanes - 1) / lanes;
    const size_t most = CONNECTIONS_MAX / lanes;
    return lanes * (of_lane < 1 ? 1 : of_lane < most ? of_lane : most);
}

/* The first connection is made at once. It gives the round-trip time and identifies the server
 * process. Of the others, only those that share memory are made at once. Each lane gets equally
 * many. */
static gf_code shard_connect(struct shards *shards, struct shard *shard, const gf_options *options,
                             gf_error *error)
{
    gf_client *client = NULL;
    gf_code code = gf_connect(shard->address, options, &client, error);
    if (code != GF_OK)
        return code;
    shard->started_us = client->links->server.started_us;
    const size_t wanted = shard->is_summing ? connections_wanted(shards, client) : 1;
    while (code == GF_OK) {
        const size_t index = shard->n_connections % shards->n_lanes;
        struct shard_lane *lane = &shards->lanes[index];
        lane->clients[lane->n_clients++] = client;
        shard->connections[shard->n_connections++] =
            (struct shard_connection){.client = client, .lane = index};
        if (shard->n_connections == wanted)
            break;
        if (shard->connections->client->links->shared)
            code = gf_connect(shard->address, options, &client, error);
        else
            code = client_open(shard->address, options, &client, error);
    }
    return code;
}

static gf_code shards_add(struct shards *shards, const gf_comm_server *server, uint32_t number,
                          bool is_summing, gf_options options, gf_error *error)
{
    const struct comm_group *group = shards->group;
    struct shard *shard = &shards->list[shards->n++];
    if (server->address == NULL || strpbrk(server->address, ",{") != NULL)
        return report(error, GF_INVALID_ARGUMENT, "cannot use a server without a single address");
    snprintf(shard->address, sizeof shard->address, "%s", server->address);
    shard->number = number;
    shard->is_summing = is_summing;
    shard->worker = GF_NO_MACHINE;
    for (uint32_t rank = 0; rank < group->size && server->machine != GF_NO_MACHINE; rank++)
        if (group->ranks[rank].machine == server->machine)
            shard->worker = group->ranks[rank].worker;
    if (server->token != NULL)
        options.token = server->token;
    gf_code code = client_open(shard->address, &options, &shard->control, error);
    const bool is_used = shard == shards->list || group->workers > 1;
    if (code == GF_OK && is_used && group->rank == group->leader)
        code = shard_connect(shards, shard, &options, error);
    return code;
}

static struct shard *local_server_of_worker(const struct shards *shards, uint32_t worker)
{
    for (size_t i = 0; i < shards->n; i++)
        if (shards->list[i].worker == worker)
            return &shards->list[i];
    return NULL;
}

static bool find_local_servers(const struct shards *shards)
{
    if (shards->n_summing != shards->group->workers)
        return false;
    for (uint32_t worker = 0; worker < shards->group->workers; worker++)
        if (local_server_of_worker(shards, worker) == NULL)
            return false;
    return true;
}

static gf_code shards_add_all(struct shards *shards, const gf_comm_options *options,
                              const struct servers *listed, const gf_options *client,
                              gf_error *error)
{
    const bool sums_on_listed = options->n_servers == 0;
    shards->n_summing = sums_on_listed ? listed->n : options->n_servers;
    gf_code code = GF_OK;
    for (uint32_t i = 0; i < (sums_on_listed ? listed->n : 1) && code == GF_OK; i++) {
        const gf_comm_server server = {.address =
                                           listed->text[server_of_part(options->job, i, listed->n)],
                                       .machine = GF_NO_MACHINE};
        code = shards_add(shards, &server, i, sums_on_listed, *client, error);
    }
    for (size_t i = 0; i < options->n_servers && code == GF_OK; i++)
        code = shards_add(shards, &options->servers[i], 0, true, *client, error);
    shards->has_local_servers = code == GF_OK && find_local_servers(shards);
    return code;
}

static bool shard_shares_memory(const struct shard *shard)
{
    return shard->connections->client->links->shared;
}

/* A lane may have twice its share of the window, because lanes are not equally fast. */
static gf_code make_chunk_memory(struct shards *shards, gf_error *error)
{
    shards->local = shards->list;
    for (struct shard *shard = shards->list; shard < shards->list + shards->n; shard++)
        if (shard->is_summing && shard->n_connections > 0 && shard_shares_memory(shard))
            shards->local = shard;
    const size_t lanes = shards->n_lanes;
    const size_t chunks = lanes <= 2 ? WINDOW_CHUNKS : 2 * WINDOW_CHUNKS / lanes;
    gf_code code = GF_OK;
    for (size_t i = 0; i < lanes && code == GF_OK; i++) {
        const struct shard *local = shards->local;
        gf_client *maker = i < local->n_connections ? local->connections[i].client : local->control;
        code = gf_buffer_new(maker, chunks * CHUNK_BYTES_MAX, &shards->lanes[i].memory, error);
    }
    return code;
}

gf_code shards_init(struct shards *shards, const struct comm_group *group,
                    const gf_comm_options *options, gf_error *error)
{
    struct servers listed;
    gf_options client = {0};
    *shards = (struct shards){.group = group,
                              .connections = options->connections,
                              .divisor = options->parent != NULL ? CHILD_DIVISOR : 1};
    const char *wrong = servers_read(options->address, &listed);
    if (options->n_servers > SHARD_SERVERS_MAX ||
        (options->n_servers > 0 && options->servers == NULL))
        wrong = "it can have at most 128 servers";
    struct error reason;
    if (settings_check(SETTINGS_OF_COLLECTIVES, &reason) != CODE_OK)
        return report(error, GF_INVALID_ARGUMENT, "%s", reason.message);
    shards->n_lanes = lanes_wanted(group, options);
    if (shards->n_lanes == 0)
        return report(error, GF_INVALID_ARGUMENT,
                      "cannot use the number of threads: it must be 1 to %d", LANES_MAX);
    if (wrong != NULL)
        return report(error, GF_INVALID_ARGUMENT, "cannot use the servers of '%s': %s", group->name,
                      wrong);
    if (options->client != NULL &&
        args_read(&client, sizeof client, options->client, "gf_options", error) != GF_OK)
        return GF_INVALID_ARGUMENT;
    client.size = sizeof client;
    const size_t most = listed.n + options->n_servers;
    shards->list = calloc(most, sizeof *shards->list);
    bool has_memory = shards->list != NULL;
    for (size_t i = 0; i < shards->n_lanes; i++) {
        shards->lanes[i].clients = calloc(most * CONNECTIONS_MAX, sizeof(gf_client *));
        has_memory &= shards->lanes[i].clients != NULL;
    }
    if (!has_memory)
        return report(error, GF_CLIENT_NO_MEMORY, "no memory for the servers");
    const gf_code code = shards_add_all(shards, options, &listed, &client, error);
    return code == GF_OK && group->rank == group->leader ? make_chunk_memory(shards, error) : code;
}

void shards_free(struct shards *shards)
{
    for (struct shard_lane *lane = shards->lanes; lane < shards->lanes + shards->n_lanes; lane++) {
        for (size_t i = 0; i < lane->n_clients; i++)
            gf_close(lane->clients[i]);
        gf_buffer_free(lane->memory);
        free(lane->clients);
    }
    for (size_t kind = 0; kind < SLOT_KINDS; kind++) {
        free(shards->small[kind].slots);
        for (size_t i = 0; i < shards->n; i++)
            free(shards->list[i].large[kind].slots);
    }
    for (size_t i = 0; i < shards->n; i++)
        gf_close(shards->list[i].control);
    free(shards->list);
}

const struct shard *shards_restarted(const struct shards *shards, size_t lane)
{
    for (const struct shard *shard = shards->list; shard < shards->list + shards->n; shard++) {
        for (size_t i = lane; i < shard->n_connections; i += shards->n_lanes) {
            const struct link *link = shard->connections[i].client->links;
            if (link->state == LINK_READY && link->server.started_us != shard->started_us)
                return shard;
        }
    }
    return NULL;
}

/* -- Slots ------------------------------------------------------------------------------------- */

struct shard *shards_least_loaded(const struct shards *shards, const struct shard_loads *loads)
{
    struct shard *best = NULL;
    double lowest = 0;
    for (size_t i = 0; i < shards->n; i++) {
        if (!shards->list[i].is_summing)
            continue;
        const double load = loads->bytes[i];
        if (best == NULL || load < lowest) {
            best = &shards->list[i];
            lowest = load;
        }
    }
    return best;
}

/* Returns NULL if the chunk may go to any server. */
static struct shard *local_server_of_chunk(const struct shards *shards, const struct plan *plan)
{
    const gf_segment *segment = plan->next.segment;
    const uint32_t rank = plan->locality == LOCALITY_AT_SOURCE ? segment->source : segment->target;
    if (!shards->has_local_servers || plan->locality == LOCALITY_ANYWHERE || rank == GF_ALL_RANKS)
        return NULL;
    return local_server_of_worker(shards, shards->group->ranks[rank].worker);
}

static bool ring_create(struct slot_ring *ring, const struct shards *shards, struct shard *shard,
                        const struct plan *plan)
{
    const gf_collective *collective = plan->next.collective;
    const size_t fair = (LARGE_SLOTS / shards->divisor + shards->n_summing - 1) / shards->n_summing;
    const char *dtype = collective->dtype != 0 ? gf_dtype_name(collective->dtype) : "bytes";
    ring->n = plan->next.is_small ? SMALL_SLOTS : fair > LARGE_SLOTS_MIN ? fair : LARGE_SLOTS_MIN;
    ring->slots = calloc(ring->n, sizeof *ring->slots);
    for (size_t i = 0; ring->slots != NULL && i < ring->n; i++) {
        ring->slots[i].shard = shard;
        snprintf(ring->slots[i].name, PART_NAME_BYTES, "%s.%s%s.%s%td.%zu", shards->group->name,
                 dtype, collective->reduction == GF_MEAN ? "-mean" : "",
                 plan->next.is_small ? "small" : "large", shard - shards->list, i);
    }
    return ring->slots != NULL;
}

gf_code shards_take_slot(struct shards *shards, const struct plan *plan, struct shard_part **slot,
                         gf_error *error)
{
    const struct chunk *chunk = &plan->next;
    const size_t kind = 2 * chunk->collective->dtype + (chunk->collective->reduction == GF_MEAN);
    struct shard *local = plan->next.is_small ? shards->list : local_server_of_chunk(shards, plan);
    struct shard *shard = local ? local : shards_least_loaded(shards, &shards->loads);
    struct slot_ring *ring = plan->next.is_small ? &shards->small[kind] : &shard->large[kind];
    *slot = NULL;
    if (ring->slots == NULL && !ring_create(ring, shards, shard, plan))
        return report(error, GF_CLIENT_NO_MEMORY, "no memory for the slots of a server");
    if (ring->slots[ring->next].is_busy)
        return GF_OK;
    *slot = &ring->slots[ring->next];
    ring->next = (ring->next + 1) % ring->n;
    if (local == NULL)
        shards->loads.bytes[shard - shards->list] += (double)chunk->bytes;
    return GF_OK;
}

gf_job_args shard_part_spec(const struct shards *shards)
{
    return (gf_job_args){.size = sizeof(gf_job_args),
                         .name = shards->group->job,
                         .world_size = shards->group->workers,
                         .non_finite = GF_PROPAGATE,
                         .durability = GF_IN_MEMORY,
                         .retain_rounds = 1,
                         .timeout_ms = GF_NO_TIMEOUT,
                         .internal = true};
}

struct slot_spec {
    gf_job_args args;
    gf_node nodes[SHARD_REQUEST_NODES_MAX];
    uint64_t counts[SHARD_REQUEST_NODES_MAX];
};

/* Node i has 2^i elements. */
static void slot_spec_init(struct slot_spec *spec, const struct shards *shards,
                           const struct chunk *chunk, gf_dtype dtype)
{
    const gf_collective *collective = chunk->collective;
    const uint64_t bytes = chunk->is_small ? SMALL_CHUNK_BYTES : CHUNK_BYTES_MAX;
    size_t n = 0;
    for (; n < SHARD_REQUEST_NODES_MAX && gf_dtype_bytes(dtype, UINT64_C(1) << n) <= bytes; n++) {
        spec->counts[n] = UINT64_C(1) << n;
        spec->nodes[n] =
            (gf_node){.dtype = dtype, .shape = &spec->counts[n], .ndim = 1, .auxiliary = true};
    }
    spec->args = shard_part_spec(shards);
    spec->args.nodes = spec->nodes;
    spec->args.n_nodes = n;
    spec->args.reduction = collective->reduction;
    spec->args.round_bytes = collective->dtype != 0 ? shards->group->workers * bytes : bytes;
}

bool shard_request_reads_in_place(const struct shard_request *request, const struct shards *shards,
                                  const struct chunk *chunk)
{
    return !chunk->is_small && request->part->shard == shards->local &&
           request->connection->client->links->shared;
}

gf_code shard_request_through_slot(struct shard_request *request, const struct shards *shards,
                                   const struct chunk *chunk, const uint8_t *push, size_t n_terms,
                                   uint8_t *pull, gf_error *error)
{
    const gf_collective *collective = chunk->collective;
    const gf_dtype dtype = collective->dtype != 0 ? collective->dtype : GF_I64;
    const uint64_t width = gf_dtype_bytes(dtype, 1), count = (chunk->bytes + width - 1) / width;
    gf_tensor *tensors = calloc(n_terms * SHARD_REQUEST_NODES_MAX + 1, sizeof *tensors);
    if (tensors == NULL)
        return report(error, GF_CLIENT_NO_MEMORY, "no memory for a push");
    uint64_t shapes[SHARD_REQUEST_NODES_MAX], offset = 0;
    size_t n = 0;
    for (uint64_t node = SHARD_REQUEST_NODES_MAX; node-- > 0;) {
        if ((count >> node & 1) == 0)
            continue;
        shapes[n] = UINT64_C(1) << node;
        for (size_t term = 0; term < n_terms; term++)
            tensors[n * n_terms + term] =
                (gf_tensor){node, dtype, &shapes[n], 1, push + term * chunk->bytes + offset};
        request->gradients[n] = (gf_gradient){
            .node = node, .data = pull != NULL ? pull + offset : NULL, .bytes = shapes[n] * width};
        offset += shapes[n++] * width;
    }
    if (pull == NULL)
        request->gradients[0] = (gf_gradient){.data = &request->ignored, .bytes = width};
    const gf_push_args args = {
        .tensors = tensors,
        .n_tensors = n * n_terms,
        .weight = collective->reduction == GF_MEAN ? shards->group->local_size : 1};
    struct slot_spec spec;
    slot_spec_init(&spec, shards, chunk, dtype);
    const gf_code code =
        shard_request_start(request, shards, &spec.args, args, pull != NULL ? n : 1, error);
    free(tensors);
    return code;
}

/* -- Requests ---------------------------------------------------------------------------------- */

/* Each server's chunks go to the lanes in turn, because a remote server costs more than a local
 * one. Of a lane's connections, one that has stalled after a lost packet gets fewer. */
static struct shard_connection *choose_connection(const struct shards *shards, struct shard *shard,
                                                  bool is_spread)
{
    const size_t lanes = shards->n_lanes;
    const size_t lane = is_spread && shard->n_connections >= lanes ? shard->next_lane++ % lanes : 0;
    struct shard_connection *best = &shard->connections[lane];
    for (size_t i = lane + lanes; i < shard->n_connections; i += lanes)
        if (shard->connections[i].requests < best->requests)
            best = &shard->connections[i];
    return best;
}

void shard_request_reserve(struct shard_request *request, const struct shards *shards,
                           struct shard_part *part, bool is_final, bool is_spread)
{
    /* A final push is reserved only when the earlier requests of its part have ended. */
    const bool follows_creation = part->round == 0 && part->creator != NULL && !is_final;
    request->part = part;
    request->round = part->round;
    request->creates = part->creator == NULL;
    request->is_final = is_final;
    request->connection =
        follows_creation ? part->creator : choose_connection(shards, part->shard, is_spread);
    request->connection->requests++;
    if (request->creates)
        part->creator = request->connection;
    if (is_final) {
        part->round++;
        part->is_busy = true;
    }
}

void shard_request_release(struct shard_request *request)
{
    if (request->connection == NULL)
        return;
    if (request->is_final)
        request->part->is_busy = false;
    request->connection->requests--;
    request->connection = NULL;
}

gf_code shard_request_start(struct shard_request *request, const struct shards *shards,
                            const gf_job_args *spec, gf_push_args push, size_t n_gradients,
                            gf_error *error)
{
    const gf_part name = {request->part->name, request->part->shard->number};
    gf_client *client = request->connection->client;
    gf_code code = GF_OK;
    request->n_gradients = n_gradients;
    if (request->creates) {
        gf_job_args creation = *spec;
        creation.part = &name;
        code = job_create_start(client, &creation, &request->creation, error);
    }
    push.size = sizeof push;
    push.job = shards->group->job;
    push.part = &name;
    push.round = request->round;
    push.final = request->is_final;
    push.worker = shards->group->worker;
    push.timeout_ms = GF_NO_TIMEOUT;
    const gf_pull_args pull = {.size = sizeof pull,
                               .job = push.job,
                               .part = &name,
                               .round = request->round,
                               .gradients = request->gradients,
                               .n_gradients = n_gradients,
                               .timeout_ms = GF_NO_TIMEOUT};
    return code == GF_OK ? transfer_start(client, &push, &pull, &request->op, error) : code;
}

bool shard_request_has_ended(struct shard_request *request)
{
    if (request->op == NULL)
        return true;
    return gf_op_test(request->op) && (request->creation == NULL || gf_op_test(request->creation));
}

gf_code shard_request_outcome(const struct shard_request *request, gf_error *error)
{
    gf_code code = request->creation != NULL ? gf_op_wait(request->creation, error) : GF_OK;
    return code == GF_OK && request->op != NULL ? gf_op_wait(request->op, error) : code;
}

void shard_request_clear(struct shard_request *request)
{
    gf_op_free(request->op);
    gf_op_free(request->creation);
    request->op = request->creation = NULL;
    free(request->terms);
    request->terms = NULL;
}

/* -- Who is missing ---------------------------------------------------------------------------- */

static void name_absent_workers(const struct comm_group *group, const gf_round *round,
                                struct words *words)
{
    size_t present = 0, absent = 0;
    for (uint32_t worker = 0; worker < group->workers; worker++) {
        if (present < round->n_final_workers && round->final_workers[present] == worker) {
            present++;
        } else if (worker != group->worker && absent++ < NAMED_WORKERS_MAX) {
            words_add(words, "%s", absent > 1 ? " and " : "");
            group_name_worker(group, worker, words);
        }
    }
    if (absent > NAMED_WORKERS_MAX)
        words_add(words, " and %zu more", absent - NAMED_WORKERS_MAX);
}

void shards_name_missing(const struct shards *shards, const struct shard_part *part, uint64_t round,
                         struct words *words)
{
    const struct shard *awaited = part->shard;
    const gf_part name = {part->name, awaited->number};
    gf_job *job = NULL;
    const gf_code code =
        gf_job_describe(awaited->control, shards->group->job, &name, PING_MS, &job, NULL);
    if (code == GF_OK && job->open_round == round)
        name_absent_workers(shards->group, &job->rounds[job->n_rounds - 1], words);
    gf_job_free(job);
    if (words->text[0] == '\0')
        words_add(words, "the server %s", awaited->address);
}
