#include "collectives/engine.h"

#include <string.h>
#include <sys/eventfd.h>

#include "link/clock.h"
#include "link/report.h"

enum {
    COPIES_OF_TURN = 4, /* a follower wakes its leader after it has copied this many chunks */
    CONNECT_MS = 5      /* pause between two attempts of a follower to reach its leader */
};

static struct transfer *transfer_at(gf_comm *comm, uint64_t number)
{
    return &comm->transfers[number % WINDOW_CHUNKS];
}

static const struct shard_request *shard_request_of(const gf_comm *comm,
                                                    const struct transfer *transfer)
{
    return transfer->chunk.segment != NULL ? &transfer->request : &comm->calls.request;
}

static gf_collective *oldest_collective(const gf_comm *comm)
{
    const struct list *first = list_first(&comm->begun);
    return first != NULL ? list_entry(first, gf_collective, entry) : NULL;
}

/* -- Failures ---------------------------------------------------------------------------------- */

static gf_code cannot_finish(const gf_comm *comm, gf_code code, const char *cause, gf_error *error)
{
    const gf_collective *collective = oldest_collective(comm);
    struct words words = {""};
    group_name_rank(&comm->group, comm->group.rank, &words);
    if (collective != NULL)
        words_add(&words, " cannot finish collective %" PRIu64 ", %s", collective->number,
                  collective->signature.description);
    words_add(&words, ": %s", cause);
    return report(error, code, "%s", words.text);
}

static gf_code rank_has_left(const gf_comm *comm, uint32_t rank, gf_error *error)
{
    const struct comm_group *group = &comm->group;
    struct words cause = {""};
    if (group_is_local(group, rank))
        group_name_rank(group, rank, &cause);
    else
        group_name_worker(group, group->ranks[rank].worker, &cause);
    words_add(&cause, " has ended or has destroyed the process group. Its output tells whether it "
                      "has failed or was stopped. If not, it makes fewer calls than this rank");
    return cannot_finish(comm, GF_UNAVAILABLE, cause.text, error);
}

static gf_code server_was_lost(gf_comm *comm, const char *address, gf_error *error)
{
    struct words cause = {""};
    words_add(&cause,
              "the server %s has lost the data of the process group, probably in a restart. Start "
              "all ranks again from a checkpoint",
              notices_report_loss(&comm->notices, address));
    return cannot_finish(comm, GF_UNAVAILABLE, cause.text, error);
}

/* Is called with the oldest chunk, whose entries in the mailboxes still have the followers'
 * calls. */
static gf_code calls_differ(gf_comm *comm, gf_error *error)
{
    const gf_collective *collective = oldest_collective(comm);
    struct words calls = {""};
    notices_put_call(&comm->notices, comm->group.rank, collective->signature.description);
    for (size_t i = 0; i < comm->machine.n; i++) {
        const struct neighbour *follower = &comm->machine.neighbours[i];
        struct signature theirs;
        memcpy(&theirs, neighbour_entry(follower, comm->retired), sizeof theirs);
        theirs.description[DESCRIPTION_BYTES - 1] = '\0';
        notices_put_call(&comm->notices, follower->rank, theirs.description);
    }
    notices_name_calls(&comm->notices, &calls);
    return report(error, GF_CONFLICT,
                  "the ranks make different calls in collective %" PRIu64 ": %s",
                  collective->number, calls.text);
}

/* -- Issuing chunks. Each function sets *is_issued, unless the chunk has to wait --------------- */

static void issue_as_follower(gf_comm *comm, const struct chunk *chunk, bool *is_issued)
{
    const struct neighbour *leader = comm->machine.neighbours;
    *is_issued = leader->mailbox != NULL;
    if (!*is_issued)
        return;
    uint8_t *entry = neighbour_entry(leader, comm->issued);
    if (chunk->segment == NULL)
        memcpy(entry, &chunk->collective->signature, sizeof(struct signature));
    else if (segment_has_source(chunk->segment, comm->group.rank))
        memcpy(entry, chunk_input(chunk), chunk->bytes);
    atomic_store(&leader->mailbox->ready, comm->issued + 1);
}

/* Returns a follower that has not written the next chunk, or NULL. */
static const struct neighbour *late_follower(const gf_comm *comm)
{
    for (size_t i = 0; i < comm->machine.n; i++)
        if (atomic_load(&comm->machine.neighbours[i].mailbox->ready) <= comm->issued)
            return &comm->machine.neighbours[i];
    return NULL;
}

static void issue_call(gf_comm *comm, struct transfer *transfer, bool *is_issued)
{
    const gf_collective *collective = transfer->chunk.collective;
    *is_issued = true;
    transfer->hash = collective->signature.hash;
    transfer->shape = collective->signature.shape;
    for (size_t i = 0; i < comm->machine.n; i++) {
        struct signature theirs;
        memcpy(&theirs, neighbour_entry(&comm->machine.neighbours[i], comm->issued), sizeof theirs);
        if (transfer->shape == 0)
            transfer->shape = theirs.shape;
        transfer->calls_differ |= theirs.hash != transfer->hash;
        transfer->calls_differ |= theirs.shape != 0 && theirs.shape != transfer->shape;
    }
    if (transfer->calls_differ) /* no sum of hashes is negative, so all machines notice */
        transfer->hash = INT64_MIN / comm->group.workers;
}

static bool crosses_machines(const struct comm_group *group, const gf_segment *segment)
{
    if (segment->source == GF_ALL_RANKS || segment->target == GF_ALL_RANKS)
        return group->workers > 1;
    return group->ranks[segment->source].worker != group->ranks[segment->target].worker;
}

static gf_code issue_data(gf_comm *comm, struct transfer *transfer, bool *is_issued,
                          gf_error *error)
{
    const struct chunk *chunk = &transfer->chunk;
    gf_code code = GF_OK;
    if (!crosses_machines(&comm->group, chunk->segment)) {
        *is_issued = true;
    } else if (chunk->collective->bucket.name == NULL) {
        struct shard_part *slot = NULL;
        code = shards_take_slot(&comm->shards, &comm->plan, &slot, error);
        *is_issued = slot != NULL;
        if (*is_issued)
            shard_request_reserve(&transfer->request, &comm->shards, slot, true, !chunk->is_small);
    } else {
        if (chunk->index == 0)
            code = buckets_begin_step(&comm->buckets, &comm->shards, &comm->plan, &comm->bucket,
                                      error);
        transfer->bucket = comm->bucket;
        *is_issued = comm->bucket != NULL;
        if (*is_issued)
            bucket_reserve(comm->bucket, &comm->shards, chunk, &transfer->request);
    }
    return code;
}

static void hand_out(gf_comm *comm, struct transfer *transfer)
{
    const struct shard_connection *connection = transfer->request.connection;
    struct lane *lanes = comm->lanes.list;
    if (connection != NULL)
        lane_give(&lanes[connection->lane], transfer);
    else if (transfer->chunk.segment != NULL)
        lane_give(&lanes[transfer->chunk.is_small ? 0 : transfer->number % comm->lanes.n],
                  transfer);
    else
        calls_add(&comm->calls, &comm->shards, transfer);
    comm->in_flight++;
}

/* Returns false if all chunks are issued. */
static bool plan_next_collective(gf_comm *comm)
{
    struct list *first = list_first(&comm->waiting);
    if (comm->plan.next.collective != NULL || first == NULL)
        return comm->plan.next.collective != NULL;
    gf_collective *collective = list_entry(first, gf_collective, entry);
    if (list_empty(&comm->begun))
        comm->progress_ms = clock_now_ms();
    list_remove(first);
    list_append(&comm->begun, first);
    plan_begin(&comm->plan, collective);
    for (size_t i = 0; comm->machine.is_leader && i < comm->machine.n; i++)
        atomic_store(&comm->machine.neighbours[i].mailbox->begun, collective->number);
    return true;
}

static gf_code issue_next(gf_comm *comm, bool *is_issued, gf_error *error)
{
    struct transfer *transfer = transfer_at(comm, comm->issued);
    gf_code code = GF_OK;
    *is_issued = false;
    if (comm->issued == comm->retired + WINDOW_CHUNKS || !plan_next_collective(comm) ||
        transfer_at(comm, comm->issued - 1)->calls_differ)
        return GF_OK;
    transfer->chunk = comm->plan.next;
    transfer->number = comm->issued;
    transfer->request.part = NULL;
    transfer->bucket = NULL;
    transfer->result = NULL;
    atomic_store(&transfer->is_done, false);
    if (!comm->machine.is_leader)
        issue_as_follower(comm, &transfer->chunk, is_issued);
    else if (late_follower(comm) != NULL)
        return GF_OK;
    else if (transfer->chunk.segment == NULL)
        issue_call(comm, transfer, is_issued);
    else
        code = issue_data(comm, transfer, is_issued, error);
    if (code != GF_OK)
        return cannot_finish(comm, code, error->message, error);
    if (*is_issued) {
        if (comm->machine.is_leader)
            hand_out(comm, transfer);
        comm->issued++;
        plan_advance(&comm->plan);
    }
    return GF_OK;
}

/* -- Retiring chunks --------------------------------------------------------------------------- */

static void retire_as_follower(gf_comm *comm, const struct chunk *chunk)
{
    uint8_t *output = chunk->segment != NULL ? chunk_output(chunk, comm->group.rank) : NULL;
    if (output != NULL)
        memcpy(output, neighbour_entry(comm->machine.neighbours, comm->retired), chunk->bytes);
}

static gf_code retire_as_leader(gf_comm *comm, struct transfer *transfer, gf_error *error)
{
    const struct chunk *chunk = &transfer->chunk;
    gf_code code = transfer->outcome.code;
    shard_request_release(&transfer->request);
    if (code == GF_NOT_FOUND || code == GF_FUTURE_ROUND || code == GF_UNAVAILABLE)
        return server_was_lost(comm, shard_request_of(comm, transfer)->part->shard->address, error);
    if (code != GF_OK)
        return cannot_finish(comm, code, transfer->outcome.message, error);
    if (transfer->bucket != NULL)
        code = bucket_retire(&comm->buckets, transfer->bucket, &comm->shards, chunk,
                             transfer->largest, error);
    if (code != GF_OK)
        return cannot_finish(comm, code, error->message, error);
    if (chunk->segment == NULL && (transfer->calls_differ || transfer->shapes_differ ||
                                   transfer->sum_of_hashes != transfer->hash * comm->group.workers))
        return calls_differ(comm, error);
    for (size_t i = 0; i < comm->machine.n; i++)
        atomic_store(&comm->machine.neighbours[i].mailbox->done, comm->retired + 1);
    return GF_OK;
}

static bool can_retire(gf_comm *comm)
{
    if (comm->retired == comm->issued)
        return false;
    if (comm->machine.is_leader)
        return atomic_load(&transfer_at(comm, comm->retired)->is_done);
    return atomic_load(&comm->machine.neighbours->mailbox->done) > comm->retired;
}

static gf_code retire_all(gf_comm *comm, gf_error *error)
{
    const gf_error success = {.code = GF_OK};
    const uint64_t before = comm->retired;
    size_t in_flight = 0;
    for (uint64_t number = before; comm->machine.is_leader && number < comm->issued; number++) {
        struct transfer *transfer = transfer_at(comm, number);
        if (atomic_load(&transfer->is_done))
            shard_request_release(&transfer->request);
        else
            in_flight++;
    }
    while (can_retire(comm)) {
        struct transfer *transfer = transfer_at(comm, comm->retired);
        if (!comm->machine.is_leader)
            retire_as_follower(comm, &transfer->chunk);
        else if (retire_as_leader(comm, transfer, error) != GF_OK)
            return error->code;
        comm->retired++;
        if (transfer->chunk.is_last) {
            comm->completed++;
            list_remove(&transfer->chunk.collective->entry);
            collective_complete(transfer->chunk.collective, &success);
        }
    }
    if (in_flight < comm->in_flight || comm->retired > before)
        comm->progress_ms = clock_now_ms();
    comm->in_flight = in_flight;
    if (comm->machine.is_leader && comm->retired > before)
        machine_wake(&comm->machine);
    return GF_OK;
}

/* -- Waiting for others ------------------------------------------------------------------------ */

/* Returns the rank of this machine that the oldest chunk waits for, or NULL. */
static const struct neighbour *awaited_neighbour(gf_comm *comm)
{
    if (list_empty(&comm->begun) || can_retire(comm))
        return NULL;
    if (!comm->machine.is_leader)
        return comm->machine.neighbours;
    return comm->retired == comm->issued ? late_follower(comm) : NULL;
}

/* Once the machine's leader has entered a collective, it reports stalls and times out first. */
static bool is_leader_waiting(const gf_comm *comm)
{
    const struct mailbox *mailbox =
        comm->machine.is_leader ? NULL : comm->machine.neighbours->mailbox;
    return mailbox != NULL && atomic_load(&mailbox->begun) > comm->completed;
}

static void publish_stall(gf_comm *comm)
{
    const struct neighbour *neighbour = awaited_neighbour(comm);
    const struct shard_request *request = shard_request_of(comm, transfer_at(comm, comm->retired));
    const bool is_away = comm->retired < comm->issued && request->part != NULL;
    pthread_mutex_lock(&comm->lock);
    comm->stall = (struct stall){.since_ms = is_leader_waiting(comm) ? 0 : comm->progress_ms,
                                 .rank = neighbour != NULL ? neighbour->rank : GF_ALL_RANKS,
                                 .part = is_away ? *request->part : comm->calls.part,
                                 .round = is_away ? request->round : UINT64_MAX};
    pthread_mutex_unlock(&comm->lock);
}

void engine_name_missing(gf_comm *comm, struct words *words)
{
    pthread_mutex_lock(&comm->lock);
    const struct stall stall = comm->stall;
    pthread_mutex_unlock(&comm->lock);
    if (stall.part.shard == NULL)
        words_add(words, "the other ranks");
    else if (stall.rank != GF_ALL_RANKS)
        group_name_rank(&comm->group, stall.rank, words);
    else
        shards_name_missing(&comm->shards, &stall.part, stall.round, words);
}

static gf_code check_timeout(gf_comm *comm, uint64_t waited_ms, gf_error *error)
{
    const gf_collective *collective = oldest_collective(comm);
    const uint64_t timeout_ms = collective->timeout_ms;
    struct words me = {""}, missing = {""};
    if (timeout_ms == GF_NO_TIMEOUT ||
        waited_ms <= (is_leader_waiting(comm) ? 2 * timeout_ms + CONTROL_MS : timeout_ms))
        return GF_OK;
    group_name_rank(&comm->group, comm->group.rank, &me);
    engine_name_missing(comm, &missing);
    return report(error, GF_DEADLINE_EXCEEDED,
                  "timed out: %s has waited %" PRIu64 " s for %s in collective %" PRIu64 ", %s",
                  me.text, (waited_ms + 500) / 1000, missing.text, collective->number,
                  collective->signature.description);
}

static gf_code supervise(gf_comm *comm, gf_error *error)
{
    const struct neighbour *neighbour = awaited_neighbour(comm);
    struct notices_status status;
    if (neighbour != NULL && neighbour->has_ended) {
        gf_error *said = neighbour->mailbox != NULL ? &neighbour->mailbox->failure : NULL;
        if (said != NULL && said->code != GF_OK)
            return report(error, said->code, "%.507s", said->message);
        return rank_has_left(comm, neighbour->rank, error);
    }
    const uint64_t now_ms = clock_now_ms();
    if (list_empty(&comm->begun) || now_ms < comm->progress_ms + TICK_MS ||
        now_ms < comm->checked_ms + TICK_MS)
        return GF_OK;
    comm->checked_ms = now_ms;
    publish_stall(comm);
    if (!is_leader_waiting(comm)) {
        notices_check(&comm->notices, comm->completed, &status);
        if (status.lost[0] != '\0')
            return server_was_lost(comm, status.lost, error);
        if (status.left_rank != GF_ALL_RANKS)
            return rank_has_left(comm, status.left_rank, error);
    }
    return check_timeout(comm, now_ms - comm->progress_ms, error);
}

/* -- The thread -------------------------------------------------------------------------------- */

/* Sends, waits unless there is more to do, and receives. */
static gf_code engine_poll(gf_comm *comm, bool has_more, gf_error *error)
{
    struct lane *lane = comm->lanes.list;
    struct pollfd *neighbours = lane_other_fds(lane), *wake = neighbours + comm->machine.n;
    int timeout_ms = list_empty(&comm->begun) ? -1 : TICK_MS;
    eventfd_t count;
    if (!machine_interest(&comm->machine, neighbours))
        timeout_ms = list_empty(&comm->begun) ? TICK_MS : CONNECT_MS;
    *wake = (struct pollfd){.fd = comm->wake_fd, .events = POLLIN};
    lane_turn(lane, comm->machine.n + 1, has_more ? 0 : timeout_ms);
    if (wake->revents != 0)
        eventfd_read(comm->wake_fd, &count);
    const struct shard *restarted = list_empty(&comm->begun) ? NULL : lanes_restarted(&comm->lanes);
    if (restarted != NULL)
        return server_was_lost(comm, restarted->address, error);
    return machine_receive(&comm->machine, neighbours, error);
}

static gf_code engine_turn(gf_comm *comm, gf_error *error)
{
    const uint64_t before = comm->issued;
    bool is_issued = true;
    while (is_issued && (comm->machine.is_leader || comm->issued < before + COPIES_OF_TURN))
        if (issue_next(comm, &is_issued, error) != GF_OK)
            return error->code;
    calls_advance(&comm->calls, &comm->shards);
    lanes_wake(&comm->lanes);
    if (!comm->machine.is_leader && comm->issued > before)
        machine_wake(&comm->machine);
    if (supervise(comm, error) != GF_OK ||
        engine_poll(comm, is_issued || can_retire(comm), error) != GF_OK)
        return error->code;
    calls_advance(&comm->calls, &comm->shards);
    buckets_tidy(&comm->buckets);
    return retire_all(comm, error);
}

/* Returns false when the thread must end. Then *outcome is that of all further collectives. */
static bool take_orders(gf_comm *comm, gf_error *outcome)
{
    pthread_mutex_lock(&comm->lock);
    list_move(&comm->waiting, &comm->submitted);
    if (list_empty(&comm->begun) || comm->stall.since_ms != comm->progress_ms)
        comm->stall.since_ms = 0;
    const bool is_over = comm->is_closing && list_empty(&comm->waiting) && list_empty(&comm->begun);
    const bool continues = !is_over && comm->abortion.code == GF_OK;
    if (!continues)
        *outcome = comm->abortion;
    pthread_mutex_unlock(&comm->lock);
    return continues;
}

static void *engine_run(void *data)
{
    gf_comm *comm = data;
    gf_error outcome;
    while (take_orders(comm, &outcome) && engine_turn(comm, &outcome) == GF_OK)
        ;
    lanes_stop(&comm->lanes);
    shard_request_clear(&comm->calls.request);
    buckets_free(&comm->buckets);
    machine_close(&comm->machine, outcome.code != GF_CLIENT_CANCELLED ? &outcome : NULL);
    pthread_mutex_lock(&comm->lock);
    comm->failure = outcome;
    comm->stall.since_ms = 0;
    list_move(&comm->begun, &comm->waiting);
    list_move(&comm->begun, &comm->submitted);
    pthread_mutex_unlock(&comm->lock);
    list_each (entry, &comm->begun) {
        list_remove(entry);
        collective_complete(list_entry(entry, gf_collective, entry), &outcome);
    }
    return NULL;
}

gf_code engine_start(gf_comm *comm, gf_error *error)
{
    comm->wake_fd = eventfd(0, EFD_CLOEXEC | EFD_NONBLOCK);
    if (comm->wake_fd < 0)
        return report(error, GF_CLIENT_SYSTEM, "no file descriptor for a communicator");
    const gf_code code = lanes_init(&comm->lanes, &comm->shards, &comm->machine, comm->wake_fd,
                                    comm->machine.n + 1, error);
    return code == GF_OK ? thread_start_quiet(&comm->thread, engine_run, comm, error) : code;
}

void engine_wake(gf_comm *comm)
{
    eventfd_write(comm->wake_fd, 1);
}

void engine_submit(gf_comm *comm, gf_collective *collective)
{
    if (collective->timeout_ms == GF_DEFAULT_TIMEOUT)
        collective->timeout_ms = comm->timeout_ms;
    pthread_mutex_lock(&comm->lock);
    collective->number = ++comm->n_submitted;
    if (comm->failure.code == GF_OK)
        list_append(&comm->submitted, &collective->entry);
    else
        collective_complete(collective, &comm->failure);
    pthread_mutex_unlock(&comm->lock);
    engine_wake(comm);
}
