/* An intake is the state of the push that a connection is receiving. It begins when the push's
 * header, the offer, has passed its checks. It ends when the push is added, refused or lost. */
#pragma once

#include "core/core.h"

/* The push has its staging: its body can be read. */
void intake_grant(struct core *core, struct update *update, struct peer *peer);

/* The body is complete, and its push waits with its staging. The caller says for what. */
void intake_wait_again(struct core *core, struct intake *intake);

/* Ends the intake and returns its push. */
struct push *intake_take(struct core *core, struct peer *peer);

/* Ends the intake, if there is one, and frees its push. */
void intake_end(struct core *core, struct peer *peer);

/* Refuses the push, unless that has happened before. A granted intake ends with
 * EVENT_BODY_DROPPED. */
void intake_refuse(struct core *core, struct update *update, struct peer *peer, enum code code,
                   const char *why);

/* Refuses a waiting or granted push with the error in peer->intake.reply. */
void intake_refuse_with_reply(struct core *core, struct update *update, struct peer *peer);
