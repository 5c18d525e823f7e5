#include "core/requests/interrupted.h"

#include <stdlib.h>
#include <xxhash.h>

#include "core/requests/intake.h"
#include "core/rounds/body.h"
#include "core/rounds/idempotency_keys.h"
#include "core/rounds/pushes.h"
#include "core/state.h"

struct interrupted {
    struct list link; /* core.interrupted, oldest first */
    struct push *push;
    struct body_check check;
    uint64_t until_ms;
};

static struct interrupted *interrupted_in(struct list *link)
{
    return list_entry(link, struct interrupted, link);
}

static void interrupted_end(struct core *core, struct interrupted *i)
{
    XXH3_freeState(i->check.xxh3);
    push_end(core, i->push);
    list_remove(&i->link);
    free(i);
}

static bool can_continue(const struct core *core, const struct intake *intake)
{
    const struct push *push = intake->push;
    if (intake->state != INTAKE_GRANTED && push->hold != HOLD_ARRIVED)
        return false;
    /* A body in shared memory is not sent, and the body of a repeat is not kept. */
    const bool stages_sent_bytes =
        push->sources == NULL && push->kind != PUSH_REPEAT && push->kind != PUSH_INITIAL;
    const bool is_blob = push->part->elastic != NULL;
    return stages_sent_bytes && !is_blob && push->body_bytes >= core->config.continue_bytes_min;
}

static bool has_same_key(const struct push *a, const struct push *b)
{
    const bool same_sender = a->part == b->part && a->worker == b->worker;
    /* The round of an any_round push may have closed between its two offers. */
    const bool same_round =
        a->any_round == b->any_round && (a->any_round || a->round_number == b->round_number);
    return same_sender && same_round && a->sequence == b->sequence;
}

static bool has_same_header(const struct push *a, const struct push *b)
{
    return has_same_key(a, b) && request_digest_equal(&a->digest, &b->digest);
}

/* A key has one interrupted push at most. NULL: it has none. */
static struct interrupted *interrupted_find(const struct core *core, const struct push *push)
{
    list_each (link, &core->interrupted)
        if (has_same_key(interrupted_in(link)->push, push))
            return interrupted_in(link);
    return NULL;
}

void interrupted_replace(struct core *core, const struct push *push)
{
    struct interrupted *older = interrupted_find(core, push);
    if (older != NULL)
        interrupted_end(core, older);
}

void interrupted_keep(struct core *core, struct peer *peer, uint64_t now_ms)
{
    struct intake *intake = &peer->intake;
    struct interrupted *i = NULL;
    if (intake->state == INTAKE_GRANTED && can_continue(core, intake) && intake->check.received > 0)
        i = malloc(sizeof *i);
    if (i == NULL) {
        intake_end(core, peer);
        return;
    }
    *i = (struct interrupted){.check = intake->check, .until_ms = now_ms + INTERRUPTED_MS};
    intake->check.xxh3 = NULL; /* intake_take() would free it */
    i->push = intake_take(core, peer);
    interrupted_replace(core, i->push);
    list_append(&core->interrupted, &i->link);
}

/* Returns true if the push is still arriving on a connection that its client has given up. That
 * connection has to end, which leads to interrupted_keep(). Another client that sends a push with
 * this key is left alone: otherwise the two would interrupt each other forever. */
static bool arrives_elsewhere(struct core *core, struct update *update, const struct peer *client,
                              const struct push *probe)
{
    list_each (link, &probe->part->intakes) {
        struct intake *intake = list_entry(link, struct intake, link);
        struct peer *peer = list_entry(intake, struct peer, intake);
        if (peer->client_id != client->client_id || !has_same_header(intake->push, probe) ||
            !can_continue(core, intake))
            continue;
        intake->abandon = (struct action){.kind = ACTION_ABANDON, .peer = peer};
        list_append(&update->actions, &intake->abandon.link);
        return true;
    }
    return false;
}

void interrupted_continue(struct core *core, struct update *update, const struct event *event,
                          const struct push *probe, uint64_t *received)
{
    const struct push_offer *offer = event->offer;
    struct intake *intake = &event->peer->intake;
    struct interrupted *found = interrupted_find(core, probe);
    *received = 0;
    if (!offer->has_skip_hash && !offer->has_checksum) /* nothing shows that the bytes are equal */
        return;
    if (found == NULL || !has_same_header(found->push, probe)) {
        if (arrives_elsewhere(core, update, event->peer, probe))
            *received = offer->skip;
        return;
    }
    if (found->check.received != offer->skip) {
        *received = found->check.received;
        return;
    }
    /* A restarted worker can send different tensors under the same key. Without this comparison,
     * halves of two bodies would be joined. A checksum is compared when the body is complete. */
    if (!offer->has_checksum && body_digest(&found->check, found->push) != offer->skip_hash)
        return;
    core->stats.pushes_continued++;
    intake->check = found->check;
    intake->check.not_stored = false;
    intake->push = found->push;
    list_remove(&found->link);
    free(found);
    intake->push->request_id = event->request_id;
    intake->push->client = probe->client;
    intake->push->earliest_round = probe->earliest_round;
    intake->push->is_paired = probe->is_paired;
    intake->push->hold_until_ms = probe->hold_until_ms;
    list_append(&intake->push->part->intakes, &intake->link);
    intake_grant(core, update, event->peer);
}

/* -- Discarding interrupted pushes -- */

bool interrupted_end_first(struct core *core, const struct part *part)
{
    list_each (link, &core->interrupted)
        if (interrupted_in(link)->push->part == part) {
            interrupted_end(core, interrupted_in(link));
            return true;
        }
    return false;
}

void interrupted_end_all(struct core *core, const struct part *part)
{
    list_each (link, &core->interrupted)
        if (interrupted_in(link)->push->part == part)
            interrupted_end(core, interrupted_in(link));
}

uint64_t interrupted_wake_ms(const struct core *core)
{
    struct list *first = list_first(&core->interrupted);
    return first != NULL ? interrupted_in(first)->until_ms : NO_WAKE;
}

void interrupted_expire(struct core *core, uint64_t now_ms)
{
    while (interrupted_wake_ms(core) <= now_ms)
        interrupted_end(core, interrupted_in(list_first(&core->interrupted)));
}
