/* gf_member: decides whether a machine may train. docs/design/members.md has the reasons.
 *
 * 1. A member begins as GF_STAGE_WAITING. It asks its own server, the addresses of its line, and all
 *    members that its disk remembers.
 * 2. It joins as soon as it meets a member that trains, or one of its own last step.
 * 3. Without that, it joins only if it was alone in its last step, if it is the job's first machine,
 *    or if a checkpoint folder or the user decides.
 * 4. From then on it notes who takes part in the job's steps, for its next start.
 *
 * What can go wrong:
 *   2  a member has a different run than this disk   the member fails, and has announced nothing
 *   3  an address of the line has a different key    the same
 *   3  the line leads to a job that has not begun    a member with a run waits until it has
 *   3  nobody answers                                the member waits without a limit
 *   4  the first machine ends before the job begins  the member fails */
#include "gradfold/member.h"

#include <inttypes.h>
#include <stdio.h>
#include <stdlib.h>
#include <string.h>
#include <sys/param.h>

#include "elastic/addresses.h"
#include "elastic/health_checks.h"
#include "elastic/roster.h"
#include "link/clock.h"
#include "link/report.h"

enum {
    /* A running member tries a silent address again within this time. */
    MEETING_MS = 6000,
    RETRY_MS_MAX = 1000,
    /* A step that ends just after a member has vanished can still have its work in it. */
    STEPS_WITHOUT_MEMBER = 2
};

struct gf_member {
    struct loop_job job;
    struct roster roster;
    gf_member_args args; /* only the flags */
    uint64_t opened_ms;
    bool has_joined;
    bool lacks_members;
    bool has_seen_new_job; /* stays set if that job's machine is started again */
    uint64_t steps;        /* the most that a server has reported since the member has joined */
    gf_member_info others[ROSTER_MAX];
    char detours[SERVERS_MAX * SERVER_TEXT_MAX];
};

#define entry_each(entry, member)                              \
    for (struct roster_entry *entry = (member)->roster.others; \
         entry < (member)->roster.others + (member)->roster.n; entry++)

static struct server_view *own_server(const gf_member *member)
{
    return member->job.servers->all;
}

static bool has_line(const gf_member *member)
{
    return member->job.given->n_links > 1;
}

/* 0: the member has no run, or one that was deleted. */
static uint64_t live_run_of(const gf_member *member, const struct roster_entry *entry)
{
    return tombstone_list_find(&member->job.tombstones, entry->run) == RUN_LIVES ? entry->run : 0;
}

/* -- Joining -- */

/* True if each address has answered or refused, or has had this time. */
static bool has_tried_all(const gf_member *member, uint32_t ms)
{
    server_each (server, member->job.servers)
        if (server->state == SERVER_UNKNOWN)
            return clock_now_ms() >= member->opened_ms + ms;
    return true;
}

static bool was_in_last_step(gf_member *member, uint64_t id)
{
    entry_each (entry, member)
        if (entry->info.id == id && entry->info.was_in_last_step)
            return true;
    return false;
}

/* A waiting member is as stale as this one, unless both have made their last step together. A member
 * without a run may belong to a new training, which must not get this disk's old one. */
static bool vouches(gf_member *member, const struct roster_entry *other)
{
    const uint64_t own_run = member->roster.own.run, run = live_run_of(member, other);
    if (other->info.stage == GF_STAGE_ABSENT || (own_run != 0 && run != own_run))
        return false;
    if (other->info.stage >= GF_STAGE_JOINED)
        return true;
    if (other->info.stage != GF_STAGE_WAITING) /* it leaves, but its server still has the job */
        return run != 0;
    if (member->has_seen_new_job || !has_tried_all(member, SUSPECT_MS))
        return false;
    return run != 0 && run == own_run && was_in_last_step(member, other->info.id);
}

static bool has_met_member(gf_member *member)
{
    if (own_server(member)->report.stage >= GF_STAGE_JOINED) /* a second command of this machine */
        return true;
    entry_each (entry, member)
        if (vouches(member, entry))
            return true;
    return false;
}

/* Have all members that this one has met come back, too, and is one of its last step still away? */
static bool lacks_member_of_last_step(gf_member *member)
{
    bool is_one_absent = false;
    entry_each (entry, member) {
        if (entry->info.stage >= GF_STAGE_JOINED)
            return false;
        is_one_absent |= entry->info.was_in_last_step && entry->info.stage == GF_STAGE_ABSENT;
    }
    return is_one_absent;
}

/* The new job's run will show whether it is this disk's training, as after a resume from a folder. A
 * server that waits is no sign of a new job, because an empty disk may have replaced a lost one. */
static bool line_leads_to_new_job(const gf_member *member)
{
    if (member->roster.own.run == 0)
        return false;
    server_each (server, member->job.servers) {
        const bool is_of_line = !server->is_learned && server != own_server(member);
        const bool may_train =
            server->state == SERVER_ANSWERS && server->report.stage >= GF_STAGE_JOINED;
        if (is_of_line && may_train && server_live_run(&member->job, server) == 0)
            return true;
    }
    return false;
}

static bool comes_back(const gf_member *member)
{
    return member->args.has_seen_step && member->roster.own.run != 0;
}

/* Can no other machine have gone on without this one? */
static bool has_newest_state(gf_member *member)
{
    if (!comes_back(member))
        return !has_line(member);
    entry_each (entry, member)
        if (entry->info.was_in_last_step)
            return false;
    return true;
}

/* A member that waits has no right to the name either, so two such members do not end each other. */
static bool check_is_same_training(gf_member *member)
{
    struct loop_job *job = &member->job;
    const uint64_t own_run = member->roster.own.run;
    server_each (server, job->servers) {
        const uint64_t run = server_live_run(job, server);
        if (own_run != 0 && run != 0 && run != own_run && server->report.stage != GF_STAGE_WAITING)
            return loop_fail(job, GF_CONFLICT,
                             "%.127s has a different training of this name than this machine, "
                             "which has saved step %" PRIu64,
                             server_title(server), own_server(member)->report.saved_step);
    }
    return true;
}

static bool check_line_is_valid(gf_member *member)
{
    server_each (server, member->job.servers) {
        if (server->is_learned || server->state != SERVER_REFUSES)
            continue;
        if (server->fault.code != GF_UNAUTHENTICATED)
            return loop_fail_with(&member->job, &server->fault);
        return loop_fail(&member->job, GF_UNAUTHENTICATED,
                         "%.127s does not have the secret of this line", server->control->text);
    }
    return true;
}

/* For a member that has met nobody. Sets has_joined if it may train nevertheless. */
static bool decide_without_members(gf_member *member)
{
    const gf_member_args *args = &member->args;
    const bool has_run = member->roster.own.run != 0;
    const bool has_waited = clock_now_ms() >= member->opened_ms + MEETING_MS;
    if (!has_tried_all(member, SUSPECT_MS))
        return true;
    if (!check_is_same_training(member))
        return false;
    const bool has_state = own_server(member)->report.checkpoint.exists || args->has_folder;
    if (args->continues_alone && (has_line(member) || has_run) && !has_state)
        return loop_fail(&member->job, GF_NOT_FOUND, "this machine has no checkpoint of the job");
    if (member->has_seen_new_job && !args->continues_alone)
        return true;
    if (args->continues_alone || has_newest_state(member)) {
        /* This disk may replace a lost one, whose address the other members still try. */
        const bool may_be_known = !has_run && args->has_given_secret && !args->continues_alone;
        member->has_joined = has_waited || !may_be_known;
        return true;
    }
    if (!has_tried_all(member, MEETING_MS))
        return true;
    if (!check_line_is_valid(member))
        return false;
    member->has_joined = comes_back(member) && args->has_folder && has_waited;
    return true;
}

static bool decide_on_joining(gf_member *member)
{
    const struct server_view *own = own_server(member);
    if (own->state == SERVER_REFUSES)
        return loop_fail_with(&member->job, &own->fault);
    if (member->has_joined || own->report.stage == GF_STAGE_ABSENT)
        return true;
    member->has_seen_new_job |= line_leads_to_new_job(member);
    if (!has_met_member(member))
        return decide_without_members(member);
    member->has_joined = true;
    member->lacks_members = lacks_member_of_last_step(member);
    return true;
}

/* -- The stage -- */

static bool knows_run(gf_member *member)
{
    entry_each (entry, member)
        if (entry->info.stage != GF_STAGE_ABSENT && live_run_of(member, entry) != 0)
            return true;
    return member->roster.own.run != 0;
}

/* The workers would wait for ever, as after a crash of the first machine's script. */
static bool check_job_can_begin(gf_member *member)
{
    bool has_one_left = false;
    if (member->roster.own.info.stage != GF_STAGE_JOINED || knows_run(member))
        return true;
    entry_each (entry, member) {
        if (entry->info.stage == GF_STAGE_FIRST)
            return true;
        has_one_left |= entry->info.stage == GF_STAGE_LEFT;
    }
    if (!has_one_left)
        return true;
    return loop_fail(&member->job, GF_UNAVAILABLE, "its first machine has ended before it began");
}

/* A member that has never joined has nothing to hand over, so it waits until it ends. */
static gf_stage stage_of(gf_member *member, gf_stage departure)
{
    if (!member->has_joined)
        return GF_STAGE_WAITING;
    if (departure != GF_STAGE_ABSENT)
        return departure;
    return has_line(member) || knows_run(member) ? GF_STAGE_JOINED : GF_STAGE_FIRST;
}

static void describe_own_member(gf_member *member)
{
    struct roster_entry *own = &member->roster.own;
    const struct server_view *server = own_server(member);
    if (server->state != SERVER_ANSWERS)
        return;
    own->info.id = call_activity(member->job.client, server->control).disk_id;
    own->server = server->id;
    own->run = server_live_run(&member->job, server);
}

static void announce_stage(gf_member *member, gf_stage stage)
{
    if (stage == member->roster.own.info.stage)
        return;
    member->roster.own.info.stage = stage;
    server_each (server, member->job.servers)
        server->check.due_ms = 0;
}

/* A member is added at once, and removed only after steps without it. So a mistake makes a machine
 * wait, and never lets it train from a stale state. */
static void note_last_step(gf_member *member)
{
    const struct loop_job *job = &member->job;
    const uint64_t run = member->roster.own.run;
    const bool stays = member->roster.own.info.stage >= GF_STAGE_JOINED;
    const uint64_t steps_before = member->steps;
    server_each (server, job->servers)
        if (run != 0 && server_live_run(job, server) == run)
            member->steps = MAX(member->steps, server->report.steps_done);
    if (member->steps == 0)
        return;
    member->args.has_seen_step = true;
    entry_each (entry, member) {
        const bool takes_part =
            entry->info.stage != GF_STAGE_ABSENT && entry->info.stage != GF_STAGE_WAITING;
        if (takes_part || steps_before == 0)
            entry->missed_from = member->steps;
        if (takes_part)
            entry->info.was_in_last_step = true;
        else if (stays && member->steps >= entry->missed_from + STEPS_WITHOUT_MEMBER)
            entry->info.was_in_last_step = false;
    }
}

/* -- The status -- */

static const char *list_detours(gf_member *member)
{
    size_t n = 0;
    member->detours[0] = '\0';
    server_each (server, member->job.servers) {
        const char *address = server->is_learned ? "" : member->job.given->links[server->name].text;
        const bool is_other_address = strcmp(address, server->report.member_address) != 0;
        if (server->is_learned || server == own_server(member) || server->state != SERVER_ANSWERS)
            continue;
        if (is_other_address && strstr(member->detours, address) == NULL)
            n += (size_t)snprintf(member->detours + n, sizeof member->detours - n, "%s%s",
                                  n > 0 ? "," : "", address);
    }
    return member->detours;
}

/* The workers learn the other members from their own server, so that must have heard of the join. */
static bool may_start_workers(const gf_member *member)
{
    const struct server_view *own = own_server(member);
    if (!roster_has_server(&member->roster))
        return true;
    if (member->has_joined)
        return own->report.stage >= GF_STAGE_JOINED;
    if (own->report.stage == GF_STAGE_ABSENT || member->has_seen_new_job)
        return false;
    if (own->report.checkpoint.is_result)
        return has_tried_all(member, SUSPECT_MS);
    return member->args.has_folder && has_line(member) && has_tried_all(member, MEETING_MS);
}

static gf_member_status status_of(gf_member *member)
{
    const struct checkpoint_head *checkpoint = &own_server(member)->report.checkpoint;
    for (size_t i = 0; i < member->roster.n; i++)
        member->others[i] = member->roster.others[i].info;
    return (gf_member_status){.stage = member->roster.own.info.stage,
                              .may_start = may_start_workers(member),
                              .has_seen_step = member->args.has_seen_step,
                              .lacks_members = member->lacks_members,
                              .has_checkpoint = checkpoint->exists,
                              .has_result = checkpoint->is_result,
                              .checkpoint_step = checkpoint->position.step,
                              .others = member->others,
                              .n_others = member->roster.n,
                              .detours = list_detours(member)};
}

/* -- The calls -- */

static bool take_member_turn(gf_member *member, gf_stage departure)
{
    if (roster_has_server(&member->roster))
        announce_stage(member, stage_of(member, departure));
    if (!health_checks_poll(&member->job))
        return false;
    if (roster_has_server(&member->roster))
        describe_own_member(member);
    roster_review(&member->job);
    if (!roster_has_server(&member->roster))
        return true;
    if (!decide_on_joining(member))
        return false;
    announce_stage(member, stage_of(member, departure));
    if (member->has_joined)
        note_last_step(member);
    return check_job_can_begin(member);
}

gf_code gf_member_poll(gf_member *member, gf_stage departure, gf_member_status *status,
                       gf_error *error)
{
    if (departure != GF_STAGE_ABSENT && departure != GF_STAGE_LEAVING && departure != GF_STAGE_LEFT)
        return report(error, GF_INVALID_ARGUMENT, "cannot poll a member: %d is no departure",
                      (int)departure);
    if (member->job.failure.code != GF_OK)
        return report_copy(error, &member->job.failure);
    if (take_member_turn(member, departure))
        *status = status_of(member);
    return report_copy(error, &member->job.failure);
}

static bool member_init(gf_member *member, const gf_member_args *args)
{
    struct loop_job *job = &member->job;
    const char *address = args->address != NULL ? args->address : "";
    gf_options options = {0};
    if (args->job == NULL || args->servers == NULL || strlen(address) >= GF_MEMBER_ADDRESS_MAX)
        return loop_fail(job, GF_INVALID_ARGUMENT,
                         "a member needs a job, servers, and an address of at most %d bytes",
                         GF_MEMBER_ADDRESS_MAX - 1);
    if (args->options != NULL) {
        if (args_read(&options, sizeof options, args->options, "gf_options", &job->failure) !=
            GF_OK)
            return false;
    }
    options.size = sizeof options;
    options.retry_max_ms = RETRY_MS_MAX;
    options.no_shared_memory = true;
    job->name = strdup(args->job);
    if (job->name == NULL)
        return loop_fail_for_memory(job);
    if (client_open(args->servers, &options, &job->given, &job->failure) != GF_OK)
        return false;
    if (!addresses_open(job))
        return false;
    job->servers->roster = &member->roster;
    snprintf(member->roster.own.info.address, GF_MEMBER_ADDRESS_MAX, "%s", address);
    for (size_t i = 0; i < args->n_known; i++)
        roster_restore(job, &args->known[i]);
    member->opened_ms = clock_now_ms();
    return job->failure.code == GF_OK;
}

gf_code gf_member_open(const gf_member_args *given, gf_member **member, gf_error *error)
{
    gf_member *made = calloc(1, sizeof *made);
    if (made == NULL)
        return report(error, GF_CLIENT_NO_MEMORY, "no memory for a member");
    gf_code code = args_read(&made->args, sizeof made->args, given, "gf_member_args", error);
    if (code == GF_OK) {
        member_init(made, &made->args);
        code = report_copy(error, &made->job.failure);
    }
    if (code == GF_OK)
        *member = made;
    else
        gf_member_close(made);
    return code;
}

void gf_member_close(gf_member *member)
{
    if (member == NULL)
        return;
    addresses_close(&member->job);
    gf_close(member->job.given);
    free(member->job.name);
    free(member);
}
