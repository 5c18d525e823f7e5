#include "elastic/servers/path_times.h"

#include <sys/param.h>

#include "link/clock.h"

enum {
    TIMES_MIN = 2, /* the first exchange with a server also makes its connections */
    /* A trial of a slow server costs two exchanges, which must be a small part of all time. */
    VALID_MS_MIN = 10 * 60 * 1000,
    VALID_EXCHANGES = 100,
    SCALE_MAX = 4 /* the time of a tiny share is latency, which does not grow with the bytes */
};

void path_times_note_push(struct loop_job *job, const uint64_t ms[static SERVERS_MAX])
{
    struct placement *placement = job->placement;
    for (size_t i = 0; i < placement->n_shards; i++)
        placement->shards[i].push_ms = ms[i];
    placement->has_push_times = true;
}

static void add_path_time(struct path_times *times, uint64_t ms, uint64_t scaled_us)
{
    const uint64_t now_ms = clock_now_ms();
    if (now_ms >= times->valid_until_ms)
        times->count = 0;
    times->scaled_us[times->count++ % PATH_TIMES] = MAX(scaled_us, 1);
    times->valid_until_ms = now_ms + MAX(VALID_EXCHANGES * ms, VALID_MS_MIN);
}

/* How often the gradient is larger than the share of this shard server. */
static double scale_of_share(const struct placement *placement, const struct layout *layout,
                             size_t shard)
{
    uint64_t bytes = 1, all_bytes = 1;
    for (uint32_t chunk = 0; chunk < layout->n_chunks; chunk++) {
        const bool is_own = shard_of_chunk(placement->n_shards, layout, chunk) == shard;
        for (uint32_t i = layout->chunk_begins[chunk]; i < layout->chunk_begins[chunk + 1]; i++) {
            bytes += is_own ? layout->slices[i].bytes : 0;
            all_bytes += layout->slices[i].bytes;
        }
    }
    return MIN((double)all_bytes / (double)bytes, (double)(SCALE_MAX * placement->n_shards));
}

/* Without a push, the means may have come long before the wait, and each server would seem fast. */
void path_times_note_exchange(struct loop_job *job, const struct layout *layout,
                              const uint64_t waited_ms[static SERVERS_MAX], uint32_t n_workers)
{
    struct placement *placement = job->placement;
    uint64_t longest_ms = 0;
    if (!placement->has_push_times)
        return;
    placement->has_push_times = false;
    for (size_t i = 0; i < placement->n_shards; i++) {
        struct server_view *server = placement->shards[i].server;
        const uint64_t ms = MAX(placement->shards[i].push_ms + waited_ms[i], 1);
        if (server_is_local(job, server))
            continue;
        longest_ms = MAX(longest_ms, ms);
        /* A round trip does not grow with the bytes. If it were scaled like them, the server with
         * the smallest share would seem slow. */
        const uint64_t round_trip_ms = MIN(server_long_path_ms(job, server), ms);
        const double bytes_ms = (double)(ms - round_trip_ms) * scale_of_share(placement, layout, i);
        const double whole_us = 1000 * (bytes_ms + (double)(round_trip_ms * placement->n_shards));
        add_path_time(placement_is_spread(placement) ? &server->spread_times : &server->alone_times,
                      ms, (uint64_t)whole_us / MAX(n_workers, 1));
    }
    if (longest_ms > 0)
        recent_times_add(&placement->exchange_times, longest_ms * 1000);
}

/* A worker beside a slow coordinator can outrun all others, which then never push. Their replays
 * earn their servers a trial. The job's pace on one server is the time that the trial must beat. */
void path_times_note_replay(struct loop_job *job, const uint64_t waited_ms[static SERVERS_MAX],
                            uint32_t n_workers, uint64_t step_ms)
{
    struct placement *placement = job->placement;
    uint64_t longest_ms = 1;
    for (size_t i = 0; i < placement->n_shards; i++)
        longest_ms = MAX(longest_ms, waited_ms[i]);
    recent_times_add(&placement->exchange_times, longest_ms * 1000);
    if (!placement_is_spread(placement))
        add_path_time(&placement->shards[COORDINATOR].server->alone_times, longest_ms,
                      step_ms * 1000 / MAX(n_workers, 1));
}

/* 0: too little is measured. */
static uint64_t settled_time(const struct recent_times *times)
{
    return times->count >= TIMES_MIN ? recent_times_usual(times) : 0;
}

/* The shortest of the recent times. Lost packets and busy processors only lengthen an exchange, often
 * for several steps, while a slow link makes every exchange slow. */
static uint32_t valid_time_us(const struct path_times *times)
{
    uint64_t us = UINT32_MAX;
    if (clock_now_ms() >= times->valid_until_ms || times->count < TIMES_MIN)
        return 0;
    for (uint64_t i = 0; i < MIN(times->count, PATH_TIMES); i++)
        us = MIN(us, times->scaled_us[i]);
    return (uint32_t)us;
}

void path_times_report(const struct loop_job *job, struct path_message *memory,
                       Gradfold__V1__Claim *claim)
{
    claim->paths = memory->list;
    server_each (server, job->servers) {
        const bool is_coordinator = server == job->servers->coordinator;
        if (!is_coordinator && (server->has_handed_over || !server_is_usable(job, server)))
            continue;
        Gradfold__V1__ServerPath *path = &memory->paths[claim->n_paths];
        claim->paths[claim->n_paths++] = path;
        gradfold__v1__server_path__init(path);
        SET(path, server, is_coordinator ? 0 : server->id);
        SET(path, is_local, server_is_local(job, server));
        SET(path, spread_us, valid_time_us(&server->spread_times));
        SET(path, alone_us, valid_time_us(&server->alone_times));
        if (server->report.stage != GF_STAGE_ABSENT)
            SET(path, stage, (Gradfold__V1__Stage)server->report.stage);
    }
    SET(claim, exchange_ms, whole_ms(settled_time(&job->placement->exchange_times)));
}
