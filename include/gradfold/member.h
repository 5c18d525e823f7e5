/* gradfold: a machine that runs a server for one elastic job. `gradfold worker --listen` is built on
 * these functions, and a training program needs none of them. docs/design/members.md has the rules.
 *
 * The caller starts a gradfoldd with the job's identity, opens a member, and polls it until the
 * machine's workers have ended and the server has stopped. The member tells the other machines of
 * this server, tells this server of them, and decides whether the machine may train. */
#ifndef GRADFOLD_MEMBER_H
#define GRADFOLD_MEMBER_H

#include "gradfold/gradfold.h"

#ifdef __cplusplus
extern "C" {
#endif

#define GF_MEMBER_ADDRESS_MAX 128

typedef enum gf_stage {
    GF_STAGE_ABSENT = 0,
    GF_STAGE_LEFT = 1,    /* its workers have ended, and its server stops when nobody needs it */
    GF_STAGE_LEAVING = 2, /* its workers are leaving, and the job moves off its server */
    GF_STAGE_WAITING = 3, /* its state may be stale, so its server coordinates no step */
    GF_STAGE_JOINED = 4,
    GF_STAGE_FIRST = 5 /* like GF_STAGE_JOINED, and the job may begin on its server */
} gf_stage;

/* What a machine knows of a different member. */
typedef struct gf_member_info {
    uint64_t id;                         /* the member's gf_member_status.id */
    char address[GF_MEMBER_ADDRESS_MAX]; /* of the member's server */
    uint32_t silent_s;                   /* the time since the member was present */
    bool was_in_last_step;               /* of the steps that this machine has seen */
    uint64_t folder;                     /* the member's gf_member_args.folder */
    gf_stage stage;
    bool is_missed;  /* the member took part in the last step, and is not present at any address */
    bool is_reached; /* the member's server answers this machine */
    bool holds_job;  /* the member is present, and has a run that was not deleted */
} gf_member_info;

typedef struct gf_member_args {
    size_t size;     /* sizeof(gf_member_args) */
    const char *job; /* copied */
    /* This machine's server, and then the addresses of a join command; copied. */
    const char *servers;
    const gf_options *options; /* with the root token; borrowed for the call */
    /* Where other machines reach this machine's server; copied. NULL: the machine runs no server. It
     * then only keeps the servers from stopping, and needs no root token. */
    const char *address;

    /* What the disk remembers of the last time that the machine was a member. */
    uint64_t id; /* gf_member_status.id; 0: the machine gets a new one */
    bool has_joined_before;
    const gf_member_info *known; /* gf_member_status.others; copied */
    size_t n_known;
    /* gf_member_status.run, or the run of any other state that the workers may load. It counts if
     * the server has no run, as after the loss of the server's directory. */
    uint64_t run;
    bool is_run_in_folder; /* the workers' checkpoint folder has files of `run` */
    bool is_secret_new;    /* the machine was last a member with a different secret, or never */
    /* The machine last joined with other addresses or another secret, or has never joined. So a
     * state on its disk may belong to an earlier job of the same name. */
    bool is_join_command_new;

    /* The user has supplied the secret. So other members may exist although the disk is empty, and
     * the secret may serve a further training. */
    bool has_given_secret;
    /* A hash of the random id in the workers' checkpoint directory, or of a bucket's URL. Equal
     * numbers mean a shared folder. 0: there is none. */
    uint64_t folder;
    bool continues_alone; /* the user says that no other member has a newer state */
} gf_member_args;

/* The pointers are valid until the next call on the member. */
typedef struct gf_member_status {
    /* Keep the id with `others`, and delete both together. It changes if this machine turns out to
     * be a copy of a different member. 0: the machine's server has not answered yet. */
    uint64_t id;
    gf_stage stage;
    /* Workers may start. With GF_STAGE_WAITING, they can only load the result of a finished job. */
    bool may_start;
    bool is_join_command_new; /* becomes false when no state of an earlier job can be on the disk */
    uint64_t run;             /* the last run that the machine's server has had; 0: none */
    bool is_deleted;          /* the server has deleted that run */
    bool is_run_lost; /* no present member and no folder has that run, and no new one may begin */
    bool has_checkpoint; /* on this machine's disk */
    bool has_result;     /* that checkpoint is the job's result */
    uint64_t checkpoint_step;
    const gf_member_info *others;
    size_t n_others;
    /* The addresses of `servers` at which a member answers that announces a different address, with
     * commas between them. Workers need them, too, as they may be the only way to that member. */
    const char *detours;
    /* Why a server refuses this machine, such as "HOST:PORT has a different key". "": none does. */
    const char *refusal;
    bool names_itself; /* an address of the join command leads to this machine's own server */
    bool has_too_many_members; /* `others` has had no room for a member that was present */
    bool
        sees_result; /* of the servers that answer, the one that has come furthest has the result */
    /* The answer with which the proxy of https_proxy refuses the login. "": it does not. */
    const char *proxy_refusal;
} gf_member_status;

typedef struct gf_member gf_member;

/* Does not wait for a server. member: the caller's. One thread uses a member at a time. */
GF_API gf_code gf_member_open(const gf_member_args *args, gf_member **member, gf_error *error);

/* Exchanges news with the servers for a fraction of a second. Call it again at once.
 * departure: GF_STAGE_LEAVING, GF_STAGE_LEFT, or GF_STAGE_ABSENT while the machine stays.
 * GF_CONFLICT: the members have a different training than this machine. GF_UNAVAILABLE: the job
 * cannot begin any more. GF_NOT_FOUND: a later training has reached this machine's server, so stop
 * that server and discard the secret. After an error, only gf_member_close() is allowed. */
GF_API gf_code gf_member_poll(gf_member *member, gf_stage departure, gf_member_status *status,
                              gf_error *error);

/* Replaces gf_member_args.address, as after DHCP has changed it. address: not empty; copied. */
GF_API gf_code gf_member_set_address(gf_member *member, const char *address, gf_error *error);

GF_API void gf_member_close(gf_member *member); /* NULL is allowed */

#ifdef __cplusplus
}
#endif

#endif
