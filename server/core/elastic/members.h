/* The list of a job's members, as one server knows it. Only a server that was started by
 * `gradfold worker --listen` has such a list. docs/design/members.md has the rules.
 *
 * About once a second, each machine's `gradfold worker` announces that machine to every server
 * that it reaches. It also tells its own server about all members that it has heard of. The server
 * only repeats this information in its answers. It writes none of it to disk, because the next
 * announcements restore it after a restart. */
#pragma once

#include "core/core.h"

struct members {
    struct list announcements; /* struct announcement.link */
    struct job_member own;     /* from the last announcement; id 0: there was none */
    struct job_member known[LIMIT_MEMBERS];
    size_t n_known;
};

/* -- For all folders: see core/watch.h -- */

/* The member that runs this server, with its present stage. STAGE_NONE: there is none. id 0: it has
 * not announced itself yet. */
struct job_member members_own(const struct core *core);

/* Writes the other members that are connected to this server. Returns their number. */
size_t members_announced(const struct core *core, uint64_t now_ms,
                         const struct job_member *announced[static LIMIT_MEMBERS]);

/* Sets *known to the other members that this server's own member has heard of, and returns their
 * number. */
size_t members_known(const struct core *core, const struct job_member **known);

/* For a server that a member runs: would any machine miss the server if it stopped now? */
bool members_need_server(const struct core *core, uint64_t now_ms);

/* -- For the core's own files -- */

void members_note_check(struct core *core, struct peer *peer, const struct health_check *check);

/* The peer's connection is closed. */
void members_forget(struct peer *peer);

/* The stage of the member that runs a different server. STAGE_NONE: none is connected. */
enum member_stage members_stage_of(const struct core *core, uint32_t server);

/* Should a job avoid the server of a member in this stage? */
static inline bool stage_is_passing(enum member_stage stage)
{
    return stage != STAGE_NONE && stage < STAGE_JOINED;
}
