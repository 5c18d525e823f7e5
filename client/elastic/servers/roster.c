#include "elastic/servers/roster.h"

#include <stdio.h>
#include <string.h>
#include <sys/param.h>

#include "base/body_hash.h"
#include "elastic/servers/addresses.h"
#include "link/clock.h"

enum {
    ANSWER_VALID_MS = 10000, /* on a slow link, an answer can wait for seconds behind a mean */
    ECHO_MS = 12000,         /* by then, no server repeats an announcement of a vanished command */
    SHORT_INTERVAL_MS = 250,
    USUAL_INTERVAL_MS = 2000
};

_Static_assert(SERVERS_MAX <= 64, "roster_entry.witnesses has a bit for each server");

static uint64_t bit_of(const struct loop_job *job, const struct server_view *server)
{
    return UINT64_C(1) << (server - job->servers->all);
}

/* Two machines can have the same private address, and two disks can be copies of one image. */
static bool is_entry_of(const struct roster_entry *entry, const Gradfold__V1__Member *member)
{
    return entry->info.id == member->id && strcmp(entry->info.address, member->address) == 0;
}

/* After a change of this machine's address or id, servers repeat its old announcement for a while. */
static bool is_own_member(const struct roster *roster, uint64_t id, const char *address,
                          uint32_t server)
{
    const struct roster_entry *own = &roster->own;
    if (server != 0 && server == own->server)
        return true;
    return id == own->info.id && strcmp(address, own->info.address) == 0;
}

/* The id of a server's process is random. All commands of one machine share that server, so they
 * draw the same id. */
static void draw_id(struct roster_entry *own)
{
    own->info.id = xxh3(&own->info.id, sizeof own->info.id, own->server) | 1;
}

void roster_ensure_id(struct roster *roster)
{
    if (roster->own.info.id == 0)
        draw_id(&roster->own);
}

/* Does a different machine announce this machine's id, because one disk is a copy of the other? An
 * announcement with this machine's address may instead be its own from before a reboot. */
static bool is_twin(const struct roster *roster, const Gradfold__V1__Member *member)
{
    const struct roster_entry *own = &roster->own;
    if (member->id != own->info.id || own->server == 0 || member->server == own->server)
        return false;
    const bool has_same_address = strcmp(member->address, own->info.address) == 0;
    return !has_same_address || clock_now_ms() >= roster->opened_ms + ECHO_MS;
}

/* One of two twins keeps the id, because other members may be waiting for it. */
static bool yields_id_to(const struct roster_entry *own, const Gradfold__V1__Member *twin)
{
    const bool own_waits = own->info.stage == GF_STAGE_WAITING;
    const bool twin_waits = twin->stage == GRADFOLD__V1__STAGE__STAGE_WAITING;
    if (own_waits != twin_waits)
        return own_waits;
    return own->server > twin->server;
}

/* To forget a member of the last step could let this machine continue from a stale state. */
static struct roster_entry *entry_to_forget(struct roster *roster, int64_t heard_before_ms)
{
    struct roster_entry *oldest = NULL;
    for (struct roster_entry *entry = roster->others; entry < roster->others + roster->n; entry++) {
        if (entry->info.was_in_last_step || entry->heard_ms >= heard_before_ms)
            continue;
        if (oldest == NULL || entry->heard_ms < oldest->heard_ms)
            oldest = entry;
    }
    return oldest;
}

/* Finds the member's entry, or makes one. NULL: the member is this machine, or has no room. */
static struct roster_entry *note_member(struct roster *roster, const Gradfold__V1__Member *member)
{
    const int64_t heard_ms = (int64_t)clock_now_ms() - INT64_C(1000) * member->silent_s;
    struct roster_entry *entry;
    if (member->address == NULL || member->id == 0)
        return NULL;
    if (strlen(member->address) >= GF_MEMBER_ADDRESS_MAX)
        return NULL;
    if (is_own_member(roster, member->id, member->address, member->server))
        return NULL;
    for (entry = roster->others; entry < roster->others + roster->n; entry++)
        if (is_entry_of(entry, member))
            return entry;
    if (roster->n < ROSTER_MAX) {
        entry = &roster->others[roster->n++];
    } else {
        entry = entry_to_forget(roster, heard_ms);
        const bool is_present = member->stage >= GRADFOLD__V1__STAGE__STAGE_LEFT;
        roster->lacks_room |= is_present && (entry == NULL || entry->info.stage != GF_STAGE_ABSENT);
    }
    if (entry == NULL)
        return NULL;
    *entry = (struct roster_entry){.info.id = member->id, .heard_ms = heard_ms};
    snprintf(entry->info.address, sizeof entry->info.address, "%s", member->address);
    return entry;
}

static void describe_entry(const struct roster_entry *entry, Gradfold__V1__Member *member)
{
    gradfold__v1__member__init(member);
    member->address = (char *)(uintptr_t)entry->info.address;
    SET(member, id, entry->info.id);
    SET(member, silent_s, entry->info.silent_s);
    if (entry->info.stage == GF_STAGE_ABSENT)
        return;
    SET(member, stage, (Gradfold__V1__Stage)entry->info.stage);
    SET(member, server, entry->server);
    SET(member, run, entry->run);
    SET(member, is_reached, entry->info.is_reached);
    SET(member, has_result, entry->has_result);
    SET(member, folder, entry->info.folder);
    SET(member, heard_depth, entry->heard_depth);
}

void roster_restore(struct loop_job *job, const gf_member_info *info)
{
    struct roster_entry saved = {.info = *info};
    Gradfold__V1__Member member;
    saved.info.stage = GF_STAGE_ABSENT;
    saved.info.address[GF_MEMBER_ADDRESS_MAX - 1] = '\0';
    describe_entry(&saved, &member);
    struct roster_entry *entry = note_member(job->servers->roster, &member);
    if (entry == NULL)
        return;
    entry->info.was_in_last_step = info->was_in_last_step;
    entry->info.folder = info->folder;
    addresses_learn(job, &member);
}

/* The workers of a different training must not learn this address. Each new one would find two runs
 * of its job, and be refused. So the first health check of a server only asks. A server without a run
 * may be about to begin a new training. A waiting member prevents that only if its own run has the
 * same secret, because the server's machine then replaces a lost one. */
static bool may_announce_to(const struct loop_job *job, const struct server_view *server)
{
    const struct roster *roster = job->servers->roster;
    const struct roster_entry *own = &roster->own;
    const uint64_t run = server_live_run(job, server);
    if (server->state != SERVER_ANSWERS)
        return false;
    if (own->run == 0 || run == own->run)
        return true;
    return run == 0 && (own->info.stage != GF_STAGE_WAITING || !roster->is_secret_new);
}

void roster_announce(const struct loop_job *job, const struct server_view *server,
                     struct roster_message *memory, Gradfold__V1__HealthCheck *check)
{
    const struct roster *roster = job->servers->roster;
    if (!roster_has_server(roster)) {
        SET(check, has_workers, true);
        return;
    }
    if (roster->own.server == 0 || !may_announce_to(job, server))
        return;
    describe_entry(&roster->own, &memory->own);
    check->member = &memory->own;
    if (server != job->servers->all)
        return;
    SET(check, is_own_server, true);
    for (size_t i = 0; i < roster->n; i++) {
        memory->list[i] = &memory->known[i];
        describe_entry(&roster->others[i], memory->list[i]);
    }
    check->known = memory->list;
    check->n_known = roster->n;
}

/* Several commands of one machine can be connected to a server. The one that stays decides. */
static void note_presence(struct roster *roster, const Gradfold__V1__Member *member, uint64_t bit)
{
    if (member == NULL || member->address == NULL ||
        member->stage < GRADFOLD__V1__STAGE__STAGE_LEFT ||
        member->stage > GRADFOLD__V1__STAGE__STAGE_FIRST)
        return;
    if (is_twin(roster, member) && yields_id_to(&roster->own, member))
        draw_id(&roster->own);
    struct roster_entry *entry = note_member(roster, member);
    if (entry == NULL)
        return;
    if ((entry->witnesses & bit) == 0 || (gf_stage)member->stage > entry->info.stage)
        entry->info.stage = (gf_stage)member->stage;
    entry->witnesses |= bit;
    entry->was_first |= entry->info.stage == GF_STAGE_FIRST;
    entry->server = member->server;
    entry->run = member->run;
    entry->has_result = member->has_result;
    entry->heard_depth = member->heard_depth;
    /* A restarted command may have been given a folder that it lacked in the last step. */
    if (member->stage >= GRADFOLD__V1__STAGE__STAGE_JOINED)
        entry->info.folder = member->folder;
}

void roster_take_answer(struct loop_job *job, const struct server_view *server,
                        const Gradfold__V1__HealthCheckResult *result)
{
    struct roster *roster = job->servers->roster;
    const uint64_t bit = bit_of(job, server);
    roster->answered_ms[server - job->servers->all] = clock_now_ms();
    for (size_t i = 0; i < roster->n; i++)
        roster->others[i].witnesses &= ~bit;
    note_presence(roster, result->own, bit);
    for (size_t i = 0; i < result->n_announced; i++)
        note_presence(roster, result->announced[i], bit);
    for (size_t i = 0; i < result->n_known; i++)
        note_member(roster, result->known[i]);
}

/* The first answers can name this machine before it knows its own server. */
static void forget_own_entry(struct roster *roster)
{
    for (struct roster_entry *entry = roster->others; entry < roster->others + roster->n; entry++) {
        if (is_own_member(roster, entry->info.id, entry->info.address, entry->server)) {
            *entry = roster->others[--roster->n];
            return;
        }
    }
}

void roster_review(struct loop_job *job)
{
    struct roster *roster = job->servers->roster;
    const uint64_t now_ms = clock_now_ms();
    uint64_t answering = 0;
    forget_own_entry(roster);
    server_each (server, job->servers) {
        const uint64_t answered_ms = roster->answered_ms[server - job->servers->all];
        const bool is_closed = server->state == SERVER_REFUSES ||
                               call_activity(job->client, server->control).is_refused;
        if (answered_ms != 0 && now_ms < answered_ms + ANSWER_VALID_MS && !is_closed)
            answering |= bit_of(job, server);
    }
    for (struct roster_entry *entry = roster->others; entry < roster->others + roster->n; entry++) {
        entry->witnesses &= answering;
        entry->info.is_reached = false;
        if (entry->witnesses == 0)
            entry->info.stage = GF_STAGE_ABSENT;
        else
            entry->heard_ms = (int64_t)now_ms;
        entry->info.silent_s =
            (uint32_t)MIN(((int64_t)now_ms - entry->heard_ms) / 1000, UINT32_MAX);
        server_each (server, job->servers)
            if (server->id == entry->server && (entry->witnesses & bit_of(job, server)) != 0)
                entry->info.is_reached = true;
    }
}

/* The own server costs no traffic, and the workers learn all news from it. */
uint32_t roster_interval_ms(const struct loop_job *job, const struct server_view *server)
{
    const struct roster *roster = job->servers->roster;
    const bool is_own = roster_has_server(roster) && server == job->servers->all;
    const bool is_greeted = roster->answered_ms[server - job->servers->all] != 0;
    if (!is_greeted && server->state != SERVER_REFUSES)
        return 0; /* the announcement follows the first answer at once */
    if (is_own || (roster->own.info.stage == GF_STAGE_WAITING && server->state == SERVER_ANSWERS))
        return SHORT_INTERVAL_MS;
    return USUAL_INTERVAL_MS;
}
