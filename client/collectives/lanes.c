#include "collectives/lanes.h"

#include <stdlib.h>
#include <sys/eventfd.h>
#include <unistd.h>

#include "link/report.h"

enum {
    BEGINS_OF_TURN = 4 /* a lane sends what it has prepared after it has begun this many chunks */
};

static bool lane_can_begin(const struct lane *lane)
{
    return lane->n_buffers > 0 && lane->begun < atomic_load(&lane->given);
}

static bool lane_end_transfers(struct lane *lane)
{
    const size_t before = lane->n_running;
    lane->n_running = 0;
    for (size_t i = 0; i < before; i++) {
        struct transfer *transfer = lane->running[i];
        if (transfer_try_end(transfer, &lane->workspace)) {
            lane->buffers[lane->n_buffers++] = transfer->buffer;
            atomic_store(&transfer->is_done, true);
        } else {
            lane->running[lane->n_running++] = transfer;
        }
    }
    return lane->n_running < before;
}

struct pollfd *lane_other_fds(const struct lane *lane)
{
    return lane->fds + lane->connections->n_clients;
}

bool lane_turn(struct lane *lane, size_t n_other, int timeout_ms)
{
    for (int i = 0; i < BEGINS_OF_TURN && lane_can_begin(lane); i++) {
        struct transfer *transfer = lane->queue[lane->begun++ % WINDOW_CHUNKS];
        transfer->buffer = lane->buffers[--lane->n_buffers];
        lane->running[lane->n_running++] = transfer;
        transfer_begin(transfer, &lane->workspace);
        if (transfer->request.part == NULL || transfer->outcome.code != GF_OK)
            timeout_ms = 0; /* the transfer can end at once */
    }
    event_loop_together(lane->connections->clients, lane->connections->n_clients, lane->fds,
                        n_other, lane_can_begin(lane) ? 0 : timeout_ms);
    const struct shard *restarted = shards_restarted(lane->workspace.shards, lane->index);
    const bool is_news = restarted != NULL && atomic_exchange(&lane->restarted, restarted) == NULL;
    return lane_end_transfers(lane) || is_news;
}

static void *lane_run(void *data)
{
    struct lane *lane = data;
    struct pollfd *wake = lane_other_fds(lane);
    eventfd_t count;
    while (!atomic_load(&lane->must_stop)) {
        *wake = (struct pollfd){.fd = lane->wake_fd, .events = POLLIN};
        if (lane_turn(lane, 1, -1))
            eventfd_write(lane->engine_fd, 1);
        if (wake->revents != 0)
            eventfd_read(lane->wake_fd, &count);
    }
    return NULL;
}

/* -- For the engine's thread ------------------------------------------------------------------- */

static gf_code lane_init(struct lane *lane, size_t n_other, gf_error *error)
{
    const struct shard_lane *connections = lane->connections;
    struct workspace *workspace = &lane->workspace;
    workspace->inputs = calloc(workspace->shards->group->local_size, sizeof *workspace->inputs);
    workspace->sum = malloc(CHUNK_BYTES_MAX);
    lane->fds = calloc(connections->n_clients + n_other, sizeof *lane->fds);
    if (lane->index > 0)
        lane->wake_fd = eventfd(0, EFD_CLOEXEC | EFD_NONBLOCK);
    if (workspace->inputs == NULL || workspace->sum == NULL || lane->fds == NULL ||
        (lane->index > 0 && lane->wake_fd < 0))
        return report(error, GF_CLIENT_SYSTEM, "no memory or file descriptor for a communicator");
    if (connections->memory != NULL)
        for (uint64_t at = gf_buffer_bytes(connections->memory); at > 0; at -= CHUNK_BYTES_MAX)
            lane->buffers[lane->n_buffers++] =
                (uint8_t *)gf_buffer_data(connections->memory) + at - CHUNK_BYTES_MAX;
    if (lane->index == 0)
        return GF_OK;
    const gf_code code = thread_start_quiet(&lane->thread, lane_run, lane, error);
    lane->has_thread = code == GF_OK;
    return code;
}

gf_code lanes_init(struct lanes *lanes, struct shards *shards, const struct comm_machine *machine,
                   int engine_fd, size_t n_other, gf_error *error)
{
    gf_code code = GF_OK;
    *lanes = (struct lanes){.list = calloc(shards->n_lanes, sizeof *lanes->list)};
    if (lanes->list == NULL)
        return report(error, GF_CLIENT_NO_MEMORY, "no memory for the threads of a communicator");
    while (code == GF_OK && lanes->n < shards->n_lanes) {
        struct lane *lane = &lanes->list[lanes->n];
        lane->workspace = (struct workspace){.shards = shards, .machine = machine};
        lane->index = lanes->n++;
        lane->connections = &shards->lanes[lane->index];
        lane->wake_fd = -1;
        lane->engine_fd = engine_fd;
        code = lane_init(lane, lane->index == 0 ? n_other : 1, error);
    }
    return code;
}

void lanes_stop(struct lanes *lanes)
{
    for (size_t i = 0; i < lanes->n; i++) {
        struct lane *lane = &lanes->list[i];
        if (lane->has_thread) {
            atomic_store(&lane->must_stop, true);
            eventfd_write(lane->wake_fd, 1);
            pthread_join(lane->thread, NULL);
            lane->has_thread = false;
        }
        while (lane->n_running > 0)
            shard_request_clear(&lane->running[--lane->n_running]->request);
    }
}

void lanes_free(struct lanes *lanes)
{
    lanes_stop(lanes);
    for (size_t i = 0; i < lanes->n; i++) {
        struct lane *lane = &lanes->list[i];
        if (lane->wake_fd >= 0)
            close(lane->wake_fd);
        free(lane->workspace.inputs);
        free(lane->workspace.sum);
        free(lane->fds);
    }
    free(lanes->list);
}

void lane_give(struct lane *lane, struct transfer *transfer)
{
    const uint64_t given = atomic_load(&lane->given);
    lane->queue[given % WINDOW_CHUNKS] = transfer;
    atomic_store(&lane->given, given + 1);
}

void lanes_wake(struct lanes *lanes)
{
    for (size_t i = 1; i < lanes->n; i++) {
        struct lane *lane = &lanes->list[i];
        const uint64_t given = atomic_load(&lane->given);
        if (lane->announced < given)
            eventfd_write(lane->wake_fd, 1);
        lane->announced = given;
    }
}

const struct shard *lanes_restarted(const struct lanes *lanes)
{
    const struct shard *restarted = NULL;
    for (size_t i = 0; i < lanes->n && restarted == NULL; i++)
        restarted = atomic_load(&lanes->list[i].restarted);
    return restarted;
}
