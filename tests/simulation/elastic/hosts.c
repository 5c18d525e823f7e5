/* A server: the real core, with the real translation of requests and replies. This file does what
 * server/net does around them. The disk is the rig's list of records, and is written at once,
 * unless it hangs. */
#include <inttypes.h>
#include <stdlib.h>
#include <string.h>
#include <sys/mman.h>
#include <sys/param.h>

#include "base/mapping.h"
#include "core/elastic/elastic_job.h"
#include "core/requests/pull.h"
#include "core/rounds/body.h"
#include "core/rounds/pushes.h"
#include "core/state.h"
#include "proto/header.h"
#include "wire/decode.h"
#include "wire/encode.h"
#include "world.h"

#define HEARTBEAT  (3 * SECOND)
#define SWEEP      (HEARTBEAT / 4)
#define KEEP_ALIVE (120 * SECOND) /* the kernel ends a connection that is cut for so long */

enum {
    MEMORY_BYTES = 256 << 20,
    ARENA_BYTES = 16 << 20,
    BODY_BYTES_MAX = 1 << 30
};

/* The server's side of a connection. */
struct session {
    struct peer peer;
    struct cable *cable;
    struct frame_reader reader;
    struct buffers buffers;
    struct budget buffer_budget;
    uint64_t body_left;
    uint64_t heard, spoken, acknowledged; /* times */
    bool is_abandoned;
    bool awaits_disk; /* a reply waits for a hanging disk, and all later ones wait behind it */
};

/* -- Responses -- */

static void send_header(struct session *session, const struct encoded *parts, uint64_t body_bytes)
{
    const size_t n = gradfold__v1__response__get_packed_size(&parts->response);
    uint8_t *frame = malloc(FRAME_PREFIX_BYTES + n);
    must(frame != NULL);
    frame_prefix_encode(frame, (uint32_t)n, body_bytes);
    gradfold__v1__response__pack(&parts->response, frame + FRAME_PREFIX_BYTES);
    cable_write(session->cable, DOWN, frame, FRAME_PREFIX_BYTES + n);
    session->spoken = virtual_now();
    free(frame);
}

static void send_sums(struct session *session, const struct pull *pull)
{
    uint64_t skip = pull->skip;
    for (size_t i = 0; i < pull->n_nodes; i++) {
        struct gradient sum;
        pull_gradient(pull, i, &sum);
        const uint64_t skipped = MIN(skip, sum.node->bytes), n = sum.node->bytes - skipped;
        void *zeros = sum.data == NULL ? calloc(1, n + 1) : NULL;
        if (n > 0)
            cable_write(session->cable, DOWN, sum.data != NULL ? sum.data + skipped : zeros, n);
        skip -= skipped;
        free(zeros);
    }
}

static void send_reply(const struct host *host, const struct reply *reply)
{
    struct session *session = list_entry(reply->peer, struct session, peer);
    struct arena arena;
    struct encoded parts;
    struct error error;
    uint64_t body_bytes = 0;
    session->awaits_disk |= host->has_unsynced_records && !reply->unrecorded;
    if (session->awaits_disk)
        return;
    arena_init(&arena, ARENA_BYTES);
    must(encode_reply(&arena, host->rig->core, reply, NULL, &parts, &body_bytes, &error) ==
         CODE_OK);
    if (reply->error.code != CODE_OK)
        tell("server %u refuses worker %u: %s", host->number, session->cable->process->number,
             reply->error.message);
    else if (reply->request == EVENT_DESCRIBE_JOB)
        must(encode_nodes(&arena, reply->part, &parts));
    send_header(session, &parts, body_bytes);
    if (body_bytes > 0)
        send_sums(session, reply->pull);
    arena_free(&arena);
}

/* -- Steps of the core -- */

static void wake_session(struct peer *peer)
{
    timer_set(&list_entry(peer, struct session, peer)->cable->timer, virtual_now());
}

/* Returns false if the action leads to no event. */
static bool perform(struct host *host, const struct action *action, struct event *next)
{
    switch (action->kind) {
    case ACTION_REPLY:
        if (action->reply->created && action->reply->part->kind == PART_GRADIENTS) {
            world.n_placements++;
            host->n_placements++;
        }
        send_reply(host, action->reply);
        wake_session(action->reply->peer);
        *next = (struct event){.kind = EVENT_SENT, .pull = action->reply->pull};
        return action->reply->pull != NULL && action->reply->error.code == CODE_OK;
    case ACTION_ABANDON:
        list_entry(action->peer, struct session, peer)->is_abandoned = true;
        wake_session(action->peer);
        return false;
    case ACTION_GRANT:
        wake_session(action->peer);
        return false;
    case ACTION_FOLD:
        fold_task_run(action->task);
        *next = (struct event){.kind = EVENT_FOLDED, .task = action->task};
        return true;
    case ACTION_STORE:
        record_store_keep_sums(&host->rig->records, action->copy);
        *next = (struct event){.kind = EVENT_STORED, .copy = action->copy};
        return true;
    default:
        return false;
    }
}

static bool has_no_room(struct store *store, uint64_t bytes)
{
    (void)store, (void)bytes;
    return false;
}

static void host_step(struct host *host, struct event first)
{
    static struct event events[1024];
    struct update update;
    size_t n = 0;
    host->rig->now_ms = virtual_now() / MS;
    host->rig->has_room = host->sickness == DISK_IS_FULL ? has_no_room : NULL;
    if (host->sickness == MEMORY_IS_SHORT && first.kind == EVENT_CREATE_JOB &&
        !first.spec->has_elastic_spec)
        host->rig->extra_bytes = MEMORY_BYTES;
    events[n++] = first;
    for (size_t i = 0; i < n; i++) {
        rig_decide(host->rig, events[i], &update);
        list_each (link, &update.records) {
            const struct record *record = list_entry(link, struct record, link);
            if (record->kind == RECORD_TOMBSTONE && record->tombstone.kind == TOMBSTONE_DELETED)
                deletions_add(&host->disk.deletions, record->tombstone.run);
            else if (record->kind == RECORD_TOMBSTONE)
                promise_superseded(host, record->tombstone.run);
            host->has_unsynced_records |= host->sickness == DISK_HANGS;
        }
        list_each (link, &update.actions) {
            list_remove(link);
            must(n < sizeof events / sizeof *events);
            n += perform(host, list_entry(link, struct action, link), &events[n]);
        }
        promise_host(host);
    }
    if (update.wake_at_ms != NO_WAKE)
        timer_set(&host->tick, MAX(update.wake_at_ms * MS, virtual_now() + 100));
}

/* -- Requests -- */

static void greet(struct session *session, const Gradfold__V1__Request *message)
{
    const struct host *host = session->cable->host;
    struct encoded parts;
    session->peer.client_id = message->hello->client_id;
    encode_done(&parts, message->id, GRADFOLD__V1__REQUEST__OP_HELLO);
    SET(&parts.hello, protocol, PROTOCOL_VERSION);
    SET(&parts.hello, max_header_bytes, LIMIT_HEADER_BYTES);
    SET(&parts.hello, max_body_bytes, BODY_BYTES_MAX);
    SET(&parts.hello, memory_left, core_memory_left(host->rig->core));
    /* Clocks differ by some microseconds, which tells a server from one with a copy of its disk. */
    SET(&parts.hello, started_us, host->started + host->number);
    SET(&parts.hello, server_id, host->disk.server_id);
    SET(&parts.hello, survives, GRADFOLD__V1__SURVIVES__SURVIVES_MACHINE);
    SET(&parts.hello, heartbeat_ms, HEARTBEAT / MS);
    send_header(session, &parts, 0);
}

static void answer_keep_alive(struct session *session, const Gradfold__V1__Request *message)
{
    struct encoded parts;
    encode_done(&parts, message->id, GRADFOLD__V1__REQUEST__OP_KEEP_ALIVE);
    send_header(session, &parts, 0);
}

/* Some buffers are refused, as for lack of memory. */
static void add_buffer(struct session *session, const Gradfold__V1__Request *message)
{
    const Gradfold__V1__AddBuffer *add = message->add_buffer;
    struct encoded parts;
    struct error error;
    int fd;
    if (any_below(20) == 0) {
        encode_status(&parts, message->id, CODE_RESOURCE_EXHAUSTED, "no memory for a buffer");
        send_header(session, &parts, 0);
        return;
    }
    must(buffers_reserve(&session->buffers, &session->buffer_budget, add->buffer, add->bytes,
                         &error) == CODE_OK);
    struct mapping *mapping = mapping_make(add->bytes, &fd);
    must(mapping != NULL);
    buffers_add(&session->buffers, &session->buffer_budget, add->buffer, mapping);
    encode_done(&parts, message->id, message->op_case);
    send_header(session, &parts, 0);
    cable_attach(session->cable, fd);
}

static void drop_buffer(struct session *session, const Gradfold__V1__Request *message)
{
    struct encoded parts;
    must(buffers_drop(&session->buffers, message->drop_buffer->buffer));
    encode_done(&parts, message->id, message->op_case);
    send_header(session, &parts, 0);
}

static void serve_request(struct session *session)
{
    struct host *host = session->cable->host;
    const struct frame_reader *reader = &session->reader;
    const struct elastic_job *elastic = host_training(host);
    const uint64_t run = elastic != NULL ? elastic->part->uid : 0;
    const struct buffers *buffers = session->cable->shares_memory ? &session->buffers : NULL;
    Gradfold__V1__Request *message;
    struct decoded request = {.event.kind = EVENT_TICK};
    struct arena arena;
    struct error error;
    arena_init(&arena, ARENA_BYTES);
    session->body_left = reader->prefix.body_bytes;
    must(header_unpack_request(&arena, reader->header, reader->prefix.header_bytes, &message,
                               &error) == CODE_OK);
    if (message->op_case == GRADFOLD__V1__REQUEST__OP_HELLO) {
        greet(session, message);
    } else if (message->op_case == GRADFOLD__V1__REQUEST__OP_KEEP_ALIVE) {
        answer_keep_alive(session, message);
    } else if (message->op_case == GRADFOLD__V1__REQUEST__OP_ADD_BUFFER) {
        add_buffer(session, message);
    } else if (message->op_case == GRADFOLD__V1__REQUEST__OP_DROP_BUFFER) {
        drop_buffer(session, message);
    } else if (decode_request(&arena, message, session->body_left, buffers, &request, &error) ==
               CODE_OK) {
        request.event.peer = &session->peer;
        host_step(host, request.event);
    } else {
        broken("server %u cannot decode a request: %s", host->number, error.message);
    }
    if (request.event.kind == EVENT_DELETE_JOB && run != 0 && host_training(host) == NULL)
        deletions_add(&host->disk.deletions, run); /* also if the core has made no record */
    if (request.event.kind != EVENT_CREATE_JOB)    /* the records borrow the names of a spec */
        arena_free(&arena);
}

/* Returns false if the session needs more bytes, or a decision of the core. */
static bool session_advance(struct session *session)
{
    struct cable *cable = session->cable;
    struct intake *intake = &session->peer.intake;
    const struct packet *packet = cable_peek(cable, UP);
    struct error error;
    uint64_t room = session->body_left;
    const bool is_granted = intake->state == INTAKE_GRANTED;
    if (is_granted && session->body_left == 0) /* the tensors are in buffers */
        while (body_copy(intake))
            ;
    if (intake->state == INTAKE_REFUSED || (is_granted && body_is_complete(intake))) {
        const enum event_kind kind =
            intake->state == INTAKE_REFUSED ? EVENT_BODY_DROPPED : EVENT_BODY_COMPLETE;
        host_step(cable->host, (struct event){.kind = kind, .peer = &session->peer});
        return true;
    }
    if (intake->state == INTAKE_WAITING || packet == NULL || packet->n == 0)
        return false;
    uint8_t *to = is_granted ? body_room(intake, &room) : NULL;
    const uint8_t *from = packet->bytes + packet->at;
    size_t n = packet->n - packet->at;
    if (session->body_left > 0) {
        n = MIN(n, room);
        session->body_left -= n;
        if (to != NULL) {
            memcpy(to, from, n);
            body_received(intake, n);
        }
    } else if (frame_reader_feed(&session->reader, from, n, &n, &error) == FRAME_HEADER) {
        serve_request(session);
    }
    session->heard = virtual_now();
    cable_take(cable, UP, n);
    return true;
}

void session_receive(struct session *session)
{
    while (session_advance(session))
        ;
    const struct packet *packet = cable_peek(session->cable, UP);
    if (session->is_abandoned || (packet != NULL && packet->n == 0))
        session_close(session);
}

void session_accept(struct cable *cable)
{
    struct session *session = cable->session = calloc(1, sizeof *session);
    must(session != NULL);
    session->cable = cable;
    session->heard = session->spoken = session->acknowledged = virtual_now();
    budget_init(&session->buffer_budget, MEMORY_BYTES);
    peer_init(&session->peer);
    frame_reader_init(&session->reader, &(struct frame_limits){LIMIT_HEADER_BYTES, BODY_BYTES_MAX});
}

void session_close(struct session *session)
{
    struct cable *cable = session->cable;
    if (cable->host->rig != NULL)
        host_step(cable->host, (struct event){.kind = EVENT_PEER_LOST, .peer = &session->peer});
    buffers_free(&session->buffers);
    cable_end(cable, DOWN);
    cable->session = NULL;
}

/* -- Timers -- */

static void session_sweep(struct session *session)
{
    const struct peer *peer = &session->peer;
    const struct cable *cable = session->cable;
    const uint64_t now = virtual_now();
    const bool is_in_frame = session->body_left > 0 || frame_reader_in_frame(&session->reader);
    struct encoded parts;
    if (!cable->process->is_dead && path_open_time(cable->process->machine, cable->host) > 0)
        session->acknowledged = now;
    if (now > session->acknowledged + KEEP_ALIVE ||
        (is_in_frame && now > session->heard + DEFAULT_IDLE_MS * MS)) {
        session_close(session);
    } else if (now >= session->spoken + HEARTBEAT / 2 &&
               (is_in_frame || session->awaits_disk || peer->intake.state != INTAKE_NONE ||
                peer->n_pulls > 0 || peer->worker.status.is_waiting)) {
        encode_heartbeat(&parts, NULL, false);
        send_header(session, &parts, 0);
    }
}

static void each_session(const struct host *host, void (*act)(struct session *))
{
    list_each (link, &world.cables) {
        struct cable *cable = list_entry(link, struct cable, link);
        if (cable->host == host && cable->session != NULL)
            act(cable->session);
    }
}

static void host_on_sweep(struct timer *timer)
{
    each_session(list_entry(timer, struct host, sweep), session_sweep);
    timer_set(timer, virtual_now() + SWEEP);
}

static void host_on_tick(struct timer *timer)
{
    struct host *host = list_entry(timer, struct host, tick);
    if (host->rig != NULL)
        host_step(host, (struct event){.kind = EVENT_TICK});
}

/* -- Processes and disks -- */

void host_start(struct host *host)
{
    struct core_config config =
        rig_config_of(host->memory_bytes != 0 ? host->memory_bytes : MEMORY_BYTES);
    struct rig *rig = host->rig = malloc(sizeof *rig);
    struct error error;
    config.records = true;
    config.is_of_member = world.has_members;
    config.uid_seed = random_bits(&world.random);
    must(rig != NULL && rig_init(rig, &config));
    list_move(&rig->records.kept, &host->disk.records.kept);
    if (record_store_restore(&rig->records, rig->core, virtual_now() / MS, &error) != CODE_OK)
        broken("server %u cannot restore its state: %s", host->number, error.message);
    host->started = virtual_now();
    host->tick.ring = host_on_tick;
    host->sweep.ring = host_on_sweep;
    timer_set(&host->sweep, virtual_now() + SWEEP);
    host_step(host, (struct event){.kind = EVENT_TICK});
}

void host_kill(struct host *host)
{
    list_move(&host->disk.records.kept, &host->rig->records.kept);
    host->rig = NULL;
    host->held_run = host->held_step = host->held_hash = 0;
    host->has_unsynced_records = false;
    host_close_sessions(host);
}

static void spoil_lent_push(const struct push *push)
{
    const size_t tensor = any_below(push->n_terms);
    const struct mapping *mapping = push->sources->mappings[tensor];
    const struct iovec *bytes = &push->sources->tensors[tensor];
    must(mprotect((void *)(uintptr_t)mapping->data, mapping->bytes, PROT_READ | PROT_WRITE) == 0);
    ((uint8_t *)bytes->iov_base)[any_below(bytes->iov_len)] += 0x10;
}

bool host_spoil_lent_sum(const struct host *host)
{
    if (host->rig == NULL)
        return false;
    list_each (of_core, &host->rig->core->parts) {
        const struct part *part = list_entry(of_core, struct part, link);
        if (!part_takes_partial_sums(part))
            continue;
        list_each (of_round, &round_open(part)->staged) {
            const struct push *push = list_entry(of_round, struct push, link);
            if (push->body_place != BODY_LENT)
                continue;
            spoil_lent_push(push);
            return true;
        }
    }
    return false;
}

void host_close_sessions(const struct host *host)
{
    each_session(host, session_close);
}

static void backup_copy(struct backup *to, const struct backup *from,
                        const struct record_store *records)
{
    *to = *from;
    record_store_init(&to->records);
    record_store_copy(&to->records, records);
}

void host_back_up(const struct host *host, struct backup *to)
{
    backup_copy(to, &host->disk, host->rig != NULL ? &host->rig->records : &host->disk.records);
}

void host_replace_disk(struct host *host, const struct backup *backup)
{
    struct backup empty = {.server_id = 1 + (uint32_t)any_below(UINT32_MAX)};
    record_store_init(&empty.records);
    backup = backup != NULL ? backup : &empty;
    backup_copy(&host->disk, backup, &backup->records);
}

static const struct elastic_job *host_job(const struct host *host)
{
    const struct job *job = host->rig != NULL ? core_find_job(host->rig->core, JOB) : NULL;
    return job != NULL ? job->elastic : NULL;
}

const struct elastic_job *host_training(const struct host *host)
{
    const struct elastic_job *elastic = host_job(host);
    return elastic != NULL && elastic->checkpoints.current.blobs != NULL ? elastic : NULL;
}

uint64_t host_run(const struct host *host)
{
    const struct elastic_job *elastic = host_job(host);
    return elastic != NULL && elastic_job_has_begun(elastic) ? elastic->part->uid : 0;
}
