/* The bytes of a header become a decision of the core. tests/support/core_rig.h carries out the
 * core's actions at once.
 *
 * Input: the settings (1 byte), then records. The settings:
 *
 *   bits 0-3  the memory, from 2 MiB down
 *   bits 4-5  the quota of peers 2 and 3: none, a half, a quarter or an eighth of the memory
 *   bit 6     a job without workers is gone after 100 ms
 *
 * A record's control byte:
 *
 *   bits 0-1  the peer
 *   bits 2-4  what happens first: 1 time passes, 2 folds stop or go on, 3 the oldest job ends,
 *             4 the peer is lost, 5 the peer's body is completed, 6 the peer's body is dropped
 *   bit 5     only half of the body comes
 *   bit 7     the time that passes is more than a day
 *
 * An unpacked header must take bounded memory. Strings that reach the core must be UTF-8. The
 * accounts must be right after each step. When all jobs are deleted, all memory must be free. */
#include <stdio.h>
#include <stdlib.h>
#include <string.h>

#include "core/rounds/body.h"
#include "core/rounds/memory.h"
#include "core/state.h"
#include "core_rig.h"
#include "fuzz.h"
#include "message_strings.h"
#include "proto/header.h"
#include "records.h"
#include "wire/decode.h"

enum {
    PEERS = 4,
    ARENA_BYTES = 1 << 20
};

extern const struct record_format record_format;
const struct record_format record_format = {1, 1, &gradfold__v1__request__descriptor};

struct story {
    struct rig rig;
    struct arena arena;
    struct quota quota;
};

/* What a deleted part still uses counts as lent. */
static bool may_use_deleted_parts(const struct rig *rig)
{
    for (size_t i = 0; i < PEERS; i++)
        if (rig->peers[i].intake.state == INTAKE_REFUSED)
            return true;
    return !list_empty(&rig->folds) || !list_empty(&rig->core->deleted_parts) ||
           !list_empty(&rig->core->retired_rounds);
}

/* Adds the accounts of the parts up again. */
static void check_accounts(const struct rig *rig)
{
    const struct core *core = rig->core;
    uint64_t reserved = 0, borrowed = 0;
    for (const struct job *job = NULL; (job = core_next_job(core, job)) != NULL;) {
        must(job->reserved_bytes == memory_of_job(job, NULL, NULL));
        reserved += job->reserved_bytes;
        for (const struct part *p = NULL; (p = job_next_part(job, p)) != NULL;) {
            must(p->reserved_bytes == reservation_bytes(p, &p->reservation));
            must(p->value_bytes <= p->reservation.values);
            must(atomic_load(&p->accumulators.bytes_used) <= p->reservation.accumulators);
            borrowed += left_of(p->sums_bytes, p->reservation.sums) +
                        left_of(p->staged_bytes, p->reservation.staging);
        }
    }
    must(core->memory.reserved == reserved);
    must(reserved <= core->memory.max);
    must(may_use_deleted_parts(rig) ? core->memory.borrowed >= borrowed
                                    : core->memory.borrowed == borrowed);
}

static void check(const struct story *s)
{
    struct core_stats stats;
    core_stats(s->rig.core, &stats);
    check_accounts(&s->rig);
    must(stats.staging_used + stats.results_used + stats.accumulators_used <= stats.memory_max);
    must(stats.pushes_waiting + stats.bodies_receiving <= PEERS);
    must(stats.pushes_discarded <= stats.pushes_accepted);
}

static void step(struct story *s, struct event event)
{
    rig_forget(&s->rig);
    rig_step(&s->rig, event);
    for (size_t i = 0; i < s->rig.n_replies; i++) {
        const struct error *error = &s->rig.replies[i].error;
        must(error->code != CODE_INTERNAL);
        must((error->code == CODE_OK) == (error->message[0] == '\0'));
    }
    check(s);
}

/* -- Bodies -- */

static void fill(struct story *s, struct peer *peer, struct span from, uint64_t most)
{
    uint64_t room;
    unsigned char *to = body_room(&peer->intake, &room);
    if (room > most)
        room = most;
    (void)s;
    for (uint64_t done = 0; done < room;) {
        uint64_t n = 1 + (room - done) / 2;
        struct span piece = input_take(&from, n);
        memset(to + done, 0, n);
        if (piece.n > 0)
            memcpy(to + done, piece.at, piece.n);
        body_received(&peer->intake, n);
        done += n;
    }
}

static void complete(struct story *s, struct peer *peer, struct span from)
{
    if (peer->intake.state != INTAKE_GRANTED)
        return;
    uint64_t room;
    while (body_room(&peer->intake, &room) != NULL)
        fill(s, peer, from, UINT64_MAX);
    step(s, (struct event){.kind = EVENT_BODY_COMPLETE, .peer = peer});
}

static void drop(struct story *s, struct peer *peer)
{
    if (peer->intake.state == INTAKE_GRANTED || peer->intake.state == INTAKE_REFUSED)
        step(s, (struct event){.kind = EVENT_BODY_DROPPED, .peer = peer});
}

static void lose(struct story *s, struct peer *peer)
{
    drop(s, peer);
    step(s, (struct event){.kind = EVENT_PEER_LOST, .peer = peer});
    peer_init(peer);
}

/* -- Records -- */

static void end_oldest_job(struct story *s, struct peer *peer)
{
    const struct job *job = core_next_job(s->rig.core, NULL);
    char name[LIMIT_NAME + 1];
    snprintf(name, sizeof name, "%s", job == NULL ? "none" : job->name);
    step(s,
         (struct event){.kind = EVENT_DELETE_JOB, .peer = peer, .job = name, .when_needed = true});
}

static void before(struct story *s, struct peer *peer, const struct input_record *record)
{
    switch (record->control >> 2 & 7) {
    case 1:
        s->rig.now_ms += (record->control & 0x80) != 0 ? 100000000 : 100;
        step(s, (struct event){.kind = EVENT_TICK});
        break;
    case 2:
        s->rig.hold_folds = !s->rig.hold_folds;
        step(s, (struct event){.kind = EVENT_TICK});
        break;
    case 3:
        end_oldest_job(s, peer);
        break;
    case 4:
        lose(s, peer);
        break;
    case 5:
        complete(s, peer, record->body);
        break;
    case 6:
        drop(s, peer);
        break;
    default:
        break;
    }
}

/* The reply to a CreateJob of a peer with the quota is in the rig. */
static void check_quota(const struct story *s, const char *name)
{
    const struct job *job = core_find_job(s->rig.core, name);
    for (size_t i = 0; i < s->rig.n_replies; i++)
        if (s->rig.replies[i].created && job != NULL && job->n_parts == 1)
            must(job->reserved_bytes <= s->quota.bytes);
}

static void ask(struct story *s, struct peer *peer, const Gradfold__V1__Request *message,
                const struct input_record *record)
{
    struct decoded request;
    struct error error;
    if (decode_request(&s->arena, message, record->prefix.body_bytes, NULL, &request, &error))
        return;
    if (request.event.kind != EVENT_PUSH && record->prefix.body_bytes > 0)
        return;
    if (request.event.kind == EVENT_PUSH && peer->intake.state != INTAKE_NONE)
        lose(s, peer); /* one push at a time */
    request.event.peer = peer;
    peer->quota = peer >= &s->rig.peers[2] ? s->quota : (struct quota){.bytes = 0};
    step(s, request.event);
    if (request.event.kind == EVENT_CREATE_JOB && peer->quota.bytes > 0)
        check_quota(s, request.event.spec->job);
    if (request.event.kind == EVENT_PUSH && peer->intake.state == INTAKE_GRANTED) {
        uint64_t room;
        body_room(&peer->intake, &room);
        /* otherwise the next frame would be read as tensors */
        must(room == record->prefix.body_bytes);
        if ((record->control & 0x20) != 0)
            fill(s, peer, record->body, record->prefix.body_bytes / 2);
        else
            complete(s, peer, record->body);
    }
}

/* An unpacked message can be packed, and is checked with the same result. */
static void check_message(const Gradfold__V1__Request *message, bool strings_ok)
{
    size_t n = gradfold__v1__request__get_packed_size(message);
    uint8_t *bytes = malloc(n + 1);
    must(bytes != NULL && gradfold__v1__request__pack(message, bytes) == n);
    bool utf8 = message_strings_ok(&message->base);
    must(!strings_ok || utf8);
    must(header_request_strings_ok(bytes, n) == utf8);
    free(bytes);
}

static void handle(struct story *s, const struct input_record *record)
{
    struct peer *peer = &s->rig.peers[record->control % PEERS];
    Gradfold__V1__Request *message;
    struct error error;
    before(s, peer, record);
    /* freed below, so that the sanitizer sees later uses */
    uint8_t *header = input_copy(record->header);
    enum code code = header_unpack_request(&s->arena, header, record->header.n, &message, &error);
    bool strings_ok = header_request_strings_ok(header, record->header.n);
    uint64_t id = header_request_id(header, record->header.n);
    free(header);
    must(s->arena.used <= ARENA_BYTES);
    if (code == CODE_OK) {
        must(id == (message->has_id ? message->id : 0));
        check_message(message, strings_ok);
        if (strings_ok)
            ask(s, peer, message, record);
    }
    arena_reset(&s->arena);
}

static void finish(struct story *s)
{
    const struct job *job;
    struct core_stats stats;
    s->rig.hold_folds = false;
    while ((job = core_next_job(s->rig.core, NULL)) != NULL) {
        char name[LIMIT_NAME + 1];
        snprintf(name, sizeof name, "%s", job->name);
        step(s, (struct event){.kind = EVENT_DELETE_JOB, .peer = &s->rig.peers[0], .job = name});
    }
    for (size_t i = 0; i < PEERS; i++)
        lose(s, &s->rig.peers[i]);
    core_stats(s->rig.core, &stats);
    must(stats.staging_used == 0 && stats.results_used == 0 && stats.accumulators_used == 0);
    must(stats.memory_used == 0 && stats.memory_borrowed == 0 && s->rig.core->memory.used == 0);
    must(stats.pushes_waiting == 0 && stats.pulls_waiting == 0 && stats.folds_running == 0);
    must(core_idle(s->rig.core));
    rig_free(&s->rig);
}

int LLVMFuzzerTestOneInput(const uint8_t *data, size_t n)
{
    struct span in = {data, n};
    struct input_record record;
    const uint8_t settings = input_u8(&in);
    const unsigned share = settings >> 4 & 3;
    struct core_config config =
        rig_config_of((settings & 1 ? 3u << 19 : 2u << 20) >> (settings >> 1 & 7));
    struct story *s = calloc(1, sizeof *s);
    config.job_timeout_ms = settings & 0x40 ? 100 : 0;
    must(s != NULL && rig_init(&s->rig, &config));
    s->quota.bytes = share == 0 ? 0 : config.memory_bytes >> share;
    arena_init(&s->arena, ARENA_BYTES);
    for (size_t i = 0; i < RECORDS_MAX && record_take(&in, &record_format, &record); i++)
        handle(s, &record);
    finish(s);
    arena_free(&s->arena);
    free(s);
    return 0;
}
