/* The members that a gf_member knows, and what it announces to the servers.
 *
 * A member is *present* while a server that answers is its own, or is connected to it. So a member
 * behind NAT is present, too. A list that a server only repeats shows nobody's presence, because two
 * lists would keep each other alive. */
#pragma once

#include "elastic/servers/server_list.h"

enum {
    ROSTER_MAX = MEMBERS_MAX - 1
};

struct roster_entry {
    gf_member_info info;
    uint32_t server;
    uint64_t run;
    bool has_result;      /* the member's server has the job's result */
    bool was_first;       /* the member was seen in GF_STAGE_FIRST */
    uint32_t heard_depth; /* see count_heard_depth() in member.c */
    int64_t heard_ms;   /* when the member was last present, which may be before the clock began */
    uint64_t witnesses; /* a bit for each server whose last answer has shown the member present */
    uint64_t missed_from; /* the job's steps when the member was last present */
};

struct roster {
    struct roster_entry own; /* address "": the machine runs no server */
    struct roster_entry others[ROSTER_MAX];
    size_t n;
    bool lacks_room; /* a present member was left out of `others`, or has displaced another one */
    uint64_t answered_ms[SERVERS_MAX]; /* when each server last answered */
    bool is_secret_new;                /* see gf_member_args */
    uint64_t opened_ms;
};

/* Memory for the members in one health check. */
struct roster_message {
    Gradfold__V1__Member own, known[ROSTER_MAX], *list[ROSTER_MAX];
};

static inline bool roster_has_server(const struct roster *roster)
{
    return roster->own.info.address[0] != '\0';
}

/* Adds a member of an earlier status. */
void roster_restore(struct loop_job *job, const gf_member_info *info);

void roster_announce(const struct loop_job *job, const struct server_view *server,
                     struct roster_message *memory, Gradfold__V1__HealthCheck *check);

void roster_take_answer(struct loop_job *job, const struct server_view *server,
                        const Gradfold__V1__HealthCheckResult *result);

/* Gives this machine an id, unless it has one. Call it once own.server is known. */
void roster_ensure_id(struct roster *roster);

/* Marks the members as absent whose witnesses have fallen silent. */
void roster_review(struct loop_job *job);

/* The time from one health check of the server to the next. */
uint32_t roster_interval_ms(const struct loop_job *job, const struct server_view *server);
