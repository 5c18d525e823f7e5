#include "core/elastic/members.h"

#include "core/elastic/elastic_job.h"
#include "core/elastic/presence.h"
#include "core/rounds/memory.h"
#include "core/state.h"

enum {
    /* A vanished machine closes no connection. On a slow link, an announcement can wait for seconds
     * behind a push. */
    ANNOUNCEMENT_VALID_MS = 10000
};

static const struct announcement *announcement_at(const struct list *link)
{
    return list_entry(link, struct announcement, link);
}

static bool is_of_other_machine(const struct announcement *announcement, uint64_t now_ms)
{
    return !announcement->is_own_server && now_ms < announcement->heard_ms + ANNOUNCEMENT_VALID_MS;
}

void members_forget(struct peer *peer)
{
    list_remove(&peer->announcement.link);
}

void members_note_check(struct core *core, struct peer *peer, const struct health_check *check)
{
    struct members *members = &core->members;
    struct announcement *announcement = &peer->announcement;
    members_forget(peer);
    if (check->member == NULL && !check->has_workers)
        return;
    list_append(&members->announcements, &announcement->link);
    announcement->heard_ms = core->now_ms;
    announcement->is_own_server = check->member != NULL && check->is_own_server;
    announcement->member =
        check->member != NULL ? *check->member : (struct job_member){.stage = STAGE_JOINED};
    if (!announcement->is_own_server)
        return;
    members->own = *check->member;
    members->n_known = least(check->n_known, LIMIT_MEMBERS);
    for (size_t i = 0; i < members->n_known; i++)
        members->known[i] = check->known[i];
}

/* The highest stage of the commands on this machine. STAGE_NONE: none is connected. */
static enum member_stage stage_of_own_commands(const struct core *core)
{
    enum member_stage stage = STAGE_NONE;
    list_each (link, &core->members.announcements) {
        const struct announcement *announcement = announcement_at(link);
        if (announcement->is_own_server && announcement->member.stage > stage)
            stage = announcement->member.stage;
    }
    return stage;
}

/* A command that was killed has left. But its death does not make a stale state a good one. */
struct job_member members_own(const struct core *core)
{
    struct job_member own = core->members.own;
    const enum member_stage stage = stage_of_own_commands(core);
    if (stage != STAGE_NONE)
        own.stage = stage;
    else if (own.stage != STAGE_NONE && own.stage != STAGE_WAITING)
        own.stage = STAGE_LEFT;
    return own;
}

size_t members_announced(const struct core *core, uint64_t now_ms,
                         const struct job_member *announced[static LIMIT_MEMBERS])
{
    size_t n = 0;
    list_each (link, &core->members.announcements) {
        const struct announcement *announcement = announcement_at(link);
        const bool is_member = announcement->member.id != 0;
        if (is_member && is_of_other_machine(announcement, now_ms) && n < LIMIT_MEMBERS)
            announced[n++] = &announcement->member;
    }
    return n;
}

size_t members_known(const struct core *core, const struct job_member **known)
{
    *known = core->members.known;
    return core->members.n_known;
}

enum member_stage members_stage_of(const struct core *core, uint32_t server)
{
    enum member_stage stage = STAGE_NONE;
    list_each (link, &core->members.announcements) {
        const struct announcement *announcement = announcement_at(link);
        const struct job_member *member = &announcement->member;
        if (member->server == server && is_of_other_machine(announcement, core->now_ms))
            stage = member->stage > stage ? member->stage : stage;
    }
    return stage;
}

/* -- The end of the server -- */

static bool has_machine_that_stays(const struct core *core, uint64_t now_ms)
{
    list_each (link, &core->members.announcements) {
        const struct announcement *announcement = announcement_at(link);
        if (is_of_other_machine(announcement, now_ms) && announcement->member.stage > STAGE_LEAVING)
            return true;
    }
    return false;
}

static bool is_used_by_worker(const struct elastic_job *elastic, uint64_t now_ms)
{
    for (size_t i = 0; i < elastic->n_workers; i++)
        if (worker_is_responsive(worker_at(elastic, i), now_ms))
            return true;
    list_each (link, &elastic->part->job->parts) {
        const uint64_t placement = list_entry(link, struct part, of_job)->placement.id;
        if (placement != 0 && presence_names_placement(elastic, placement, now_ms))
            return true;
    }
    return false;
}

/* A machine whose workers still load their model will ask for the state, or for the result. It can
 * do without this server only if the job goes on elsewhere. */
bool members_need_server(const struct core *core, uint64_t now_ms)
{
    if (stage_of_own_commands(core) > STAGE_LEFT)
        return true;
    if (core->members.own.stage == STAGE_WAITING)
        return false;
    list_each (link, &core->jobs) {
        const struct elastic_job *elastic = list_entry(link, struct job, link)->elastic;
        if (elastic == NULL)
            continue;
        if (is_used_by_worker(elastic, now_ms))
            return true;
        const struct checkpoint *checkpoint = &elastic->checkpoints.current;
        const bool goes_on_elsewhere =
            presence_step_elsewhere(elastic, now_ms) >= most(checkpoint->step, 1);
        if (checkpoint->blobs != NULL && !goes_on_elsewhere && has_machine_that_stays(core, now_ms))
            return true;
    }
    return false;
}
