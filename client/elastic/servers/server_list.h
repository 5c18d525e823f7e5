/* What a worker knows of its servers, and which of them it can use.
 *
 * A server is known by the id of its process, not by its address. So servers may swap addresses,
 * come from one disk image, or be listed twice. elastic/servers/addresses.h fills the list, and
 * elastic/servers/health_checks.h keeps it up to date. */
#pragma once

#include "elastic/job/loop_job.h"
#include "elastic/job/times.h"
#include "gradfold/member.h"

enum {
    SUSPECT_MS = 1500, /* a healthy server answers sooner, also a claim that waits */
    TIMEOUT_MS_MIN = 5000,
    TIMEOUT_MS_MAX = 60000,
    PATH_TIMES = 8 /* a server counts as slow only if so many exchanges in a row were slow */
};

enum server_state {
    SERVER_UNKNOWN, /* the first health check has no answer yet */
    SERVER_ANSWERS,
    SERVER_DUPLICATE, /* another address of the list leads to the same server */
    SERVER_UNRESPONSIVE,
    SERVER_REFUSES
};

/* The answer to a health check: see the message HealthCheckResult. */
struct server_report {
    uint64_t run; /* 0: the server has no run of the job */
    bool is_origin;
    struct checkpoint_head checkpoint;
    uint64_t steps_done;
    uint64_t saved_step;
    uint32_t users;
    uint32_t workers;
    gf_stage stage; /* of the server's member; GF_STAGE_ABSENT: no member runs the server */
    char member_address[GF_MEMBER_ADDRESS_MAX];
};

/* Times of exchanges with one server: see elastic/servers/path_times.h. */
struct path_times {
    uint64_t scaled_us[PATH_TIMES]; /* the newest ones, in a ring */
    uint64_t count;
    uint64_t valid_until_ms;
};

/* One address of a server. */
struct server_view {
    struct link *control;
    /* The first link is for checkpoints, and the others are for chunks. Without others, the first
     * one also carries the chunks. */
    struct link *data[1 + CHUNK_LINKS_MAX];
    unsigned n_chunk_links;
    size_t name;    /* the entry of the user's list that has given the address */
    bool is_listed; /* the last lookup of that name has returned the address */
    /* The address is a member's, from the answer of a server. `name` is then of no other server. */
    bool is_learned;
    uint64_t
        awaited_until_ms; /* so long a worker waits for the first answer of a learned address */
    uint64_t heard_ms;    /* when the server last answered, or its member was present */

    enum server_state state;
    uint32_t id;    /* link_activity.process_id; 0: no server has answered here */
    gf_error fault; /* why the server is excluded, or refuses the worker */
    struct server_report report;
    bool is_registered; /* the server has stored the worker's run, and has the same settings */
    uint64_t used_run;  /* the run that the worker has last registered at this address */

    struct {
        gf_op *op;            /* the request that has no answer yet; NULL: none */
        bool is_registration; /* `op` is a CreateJob, and not a health check */
        bool has_lost_race;   /* the last registration was refused, because a run had the name */
        bool was_usable;      /* what the last health check has told the server */
        uint64_t due_ms;      /* when the next health check is sent */
    } check;

    /* For how long each link has been stalled, while the worker was waiting. */
    uint32_t control_stall_ms, data_stall_ms;
    uint64_t oldest_request; /* of the control link, in the last turn */
    uint64_t progress;       /* of the data link, in the last turn */

    struct { /* the times that connections to this address have reached different servers */
        unsigned count; /* in quick succession */
        uint64_t last_ms;
        uint64_t connection; /* link_activity.connection of the control link, at the last time */
    } splits;

    uint64_t excluded_until_ms;
    uint32_t exclusion_ms; /* the length of the last exclusion */
    bool has_restarted;    /* since the worker's last step */
    bool is_fault_logged;
    bool has_handed_over; /* has sent the worker to a successor since the worker's last step */
    struct path_times spread_times, alone_times;
};

/* What the worker does with its servers. */
enum server_use {
    USE_READING, /* an export, whose health checks change nothing */
    USE_TRAINING,
    USE_COPYING, /* the worker copies the result, and waits for no server beyond the timeout */
    USE_ENDING   /* like USE_COPYING, and health checks tell that the worker has left */
};

struct server_list {
    struct server_view all[SERVERS_MAX];
    size_t n;
    struct name_lookups *lookups;    /* see elastic/servers/addresses.h */
    struct server_view *coordinator; /* NULL: none is chosen yet */
    struct server_view *target;      /* gets the requests: the coordinator, except for a copy */
    struct server_view *refuser; /* the shard server that has caused the failure; NULL: target */
    uint32_t successor;          /* the id that the last ORDER_MOVE has named; 0: it is done */
    enum server_use use;
    struct roster *roster; /* see elastic/servers/roster.h; NULL: the caller is no gf_member */

    uint32_t timeout_ms;
    uint32_t away_ms;     /* for how long the program usually computes without a call on the loop */
    bool awaits_pulls;    /* the servers have all that the worker pulls, so those pulls can stall */
    uint64_t turn_ms;     /* when health_checks_turn() last ran */
    uint64_t content_ms;  /* when the coordinator was last the best one */
    uint64_t ranked_ms;   /* when the worker last compared its coordinator with the other servers */
    uint32_t outage_ms;   /* for how long the target has not worked */
    uint32_t unusable_ms; /* for how long no server has been usable */

    /* For the message HealthCheck. */
    uint64_t placement;
    uint64_t discarded;
    uint64_t wanted_step;
};

#define server_each(server, servers)                                                          \
    for (struct server_view *server = (servers)->all; server < (servers)->all + (servers)->n; \
         server++)

#define data_link_each(link, server)                \
    for (struct link *const *link = (server)->data; \
         link <= (server)->data + (server)->n_chunk_links; link++)

/* Gives the server at least n links for chunks. The I/O threads take the links in turn. */
bool server_add_chunk_links(struct loop_job *job, struct server_view *server, unsigned n);

/* The round trip to the server if the path is long, and otherwise 0. docs/design/elastic.md explains
 * what changes on a long path. */
uint32_t server_long_path_ms(const struct loop_job *job, const struct server_view *server);

/* Is the server on the worker's machine? */
bool server_is_local(const struct loop_job *job, const struct server_view *server);

/* The activity of all data links together. It has only those fields that are about requests, and
 * `is_refused`. */
struct link_activity server_data_activity(const struct loop_job *job,
                                          const struct server_view *server);

void server_disconnect_data(struct loop_job *job, struct server_view *server);

/* Sends all further requests about the job to this server. */
void servers_set_target(struct loop_job *job, struct server_view *server);

/* The server answers, has the worker's run, and is not excluded. */
bool server_is_usable(const struct loop_job *job, const struct server_view *server);

bool servers_have_usable(const struct loop_job *job);

/* NULL: no usable server has that id. */
struct server_view *servers_find_usable(const struct loop_job *job, uint32_t id);

/* Does the server's member, if it has one, allow a new run? */
bool server_allows_new_run(const struct server_view *server);

/* The address for people. That of a member tells more than its address on this machine. */
const char *server_title(const struct server_view *server);

/* Writes an address with which gf_connect() reaches this server, and no other one. */
void server_address(const struct loop_job *job, const struct server_view *server, char *text,
                    size_t size);

/* The server's run of the job. 0: it has none, or one with a tombstone, or does not answer. */
uint64_t server_live_run(const struct loop_job *job, const struct server_view *server);

/* Does a server answer at any address of this server's name? */
bool server_name_answers(const struct loop_job *job, const struct server_view *server);

/* A server whose name in the user's list has no address that answers. NULL: each name has one. */
const struct server_view *servers_find_absent(const struct loop_job *job);

/* Excludes the server for a time that doubles with each exclusion. */
void server_exclude(struct loop_job *job, struct server_view *server, const gf_error *why);

/* Ends the exclusion of servers that have restarted, because the job has advanced without them. */
void servers_note_progress(struct loop_job *job);

/* Is the server out of use for a reason that the user should know? */
bool server_has_fault(const struct loop_job *job, const struct server_view *server);

/* Why the server cannot be used, or makes requests wait, with its address. */
void server_fault(const struct loop_job *job, const struct server_view *server, gf_error *error);

/* For how long a server should count the worker as responsive after each request. */
uint32_t servers_presence_ms(const struct server_list *servers);
