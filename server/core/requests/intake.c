/* The push that a connection is sending, until it is committed, refused or lost. */
#include "core/requests/intake.h"

#include <xxhash.h>

#include "core/requests/in_place.h"
#include "core/requests/reply.h"
#include "core/rounds/pushes.h"
#include "core/state.h"

void intake_grant(struct core *core, struct update *update, struct peer *peer)
{
    struct intake *intake = &peer->intake;
    core->stats.bodies_receiving++;
    if (intake->push->hold == HOLD_ARRIVED)
        intake->push->hold = HOLD_NONE;
    else
        intake->push->part->arriving_bytes += push_cost(intake->push);
    intake->state = INTAKE_GRANTED;
    intake->action.kind = ACTION_GRANT;
    intake->action.peer = peer;
    list_append(&update->actions, &intake->action.link);
}

void intake_wait_again(struct core *core, struct intake *intake)
{
    core->stats.bodies_receiving--;
    core->stats.pushes_waiting++;
    intake->push->hold = HOLD_ARRIVED;
    intake->state = INTAKE_WAITING;
}

static bool intake_waits(const struct intake *intake)
{
    return intake->state == INTAKE_WAITING || intake->state == INTAKE_HELD;
}

struct push *intake_take(struct core *core, struct peer *peer)
{
    struct intake *intake = &peer->intake;
    struct push *push = intake->push;
    if (intake_waits(intake)) {
        core->stats.pushes_waiting--;
        in_place_leave(core, push);
    } else {
        core->stats.bodies_receiving--;
    }
    if (!intake_waits(intake) || push->hold == HOLD_ARRIVED)
        push->part->arriving_bytes -= push_cost(push);
    list_remove(&intake->link);
    list_remove(&intake->wait);
    if (intake->check.xxh3 != NULL)
        XXH3_freeState(intake->check.xxh3);
    intake->check.xxh3 = NULL;
    intake->push = NULL;
    intake->state = INTAKE_NONE;
    return push;
}

void intake_end(struct core *core, struct peer *peer)
{
    if (peer->intake.state != INTAKE_NONE)
        push_end(core, intake_take(core, peer));
}

void intake_refuse_with_reply(struct core *core, struct update *update, struct peer *peer)
{
    struct intake *intake = &peer->intake;
    reply_name_push(&intake->reply, intake->push->worker);
    reply_send(core, update, &intake->action, &intake->reply);
    if (intake_waits(intake)) {
        intake_end(core, peer);
        return;
    }
    intake->state = INTAKE_REFUSED;
    list_remove(&intake->link);
}

void intake_refuse(struct core *core, struct update *update, struct peer *peer, enum code code,
                   const char *why)
{
    if (!intake_waits(&peer->intake) && peer->intake.state != INTAKE_GRANTED)
        return;
    error_set(&reply_to_push(peer, peer->intake.push)->error, code, "%s", why);
    intake_refuse_with_reply(core, update, peer);
}
