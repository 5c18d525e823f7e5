/* The push that a connection is sending, until it is committed, refused or lost. */
#include <inttypes.h>
#include <xxhash.h>

#include "core/in_place.h"
#include "core/state.h"

void intake_grant(struct core *core, struct update *update, struct peer *peer)
{
    struct intake *intake = &peer->intake;
    core->stats.bodies_receiving++;
    intake->state = INTAKE_GRANTED;
    intake->action.kind = ACTION_GRANT;
    intake->action.peer = peer;
    list_append(&update->actions, &intake->action.link);
}

struct push *intake_take(struct core *core, struct peer *peer)
{
    struct intake *intake = &peer->intake;
    struct push *push = intake->push;
    if (intake->state == INTAKE_WAITING) {
        core->stats.pushes_waiting--;
        in_place_leave(core, push);
    } else {
        core->stats.bodies_receiving--;
    }
    list_remove(&intake->link);
    list_remove(&intake->wait);
    part_discharge(push->part, push->list_bytes);
    push->list_bytes = 0;
    XXH3_freeState(intake->check.hash);
    intake->check.hash = NULL;
    intake->push = NULL;
    intake->state = INTAKE_NONE;
    return push;
}

void intake_end(struct core *core, struct peer *peer)
{
    if (peer->intake.state != INTAKE_NONE)
        push_end(core, intake_take(core, peer));
}

void intake_refuse(struct core *core, struct update *update, struct peer *peer, enum code code,
                   const char *why)
{
    struct intake *intake = &peer->intake;
    const struct push *push = intake->push;
    if (intake->state != INTAKE_WAITING && intake->state != INTAKE_GRANTED)
        return;
    struct reply *reply = reply_to_push(peer, push);
    error_set(&reply->error, code, "cannot accept push of worker %" PRIu32 ": %s", push->worker,
              why);
    reply_send(core, update, &intake->action, reply);
    if (intake->state == INTAKE_WAITING) {
        intake_end(core, peer);
        return;
    }
    intake->state = INTAKE_REFUSED;
    list_remove(&intake->link);
}
