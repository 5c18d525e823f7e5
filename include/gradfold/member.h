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
    uint64_t id;                         /* of the member's disk */
    char address[GF_MEMBER_ADDRESS_MAX]; /* of the member's server */
    uint32_t silent_s;                   /* the time since the member was present */
    bool was_in_last_step;               /* of the steps that this machine has seen */
    gf_stage stage;
    bool is_reached; /* the member's server answers this machine */
} gf_member_info;

typedef struct gf_member_args {
    size_t size;     /* sizeof(gf_member_args) */
    const char *job; /* copied */
    /* This machine's server, and then the addresses of a pasted line; copied. */
    const char *servers;
    const gf_options *options; /* with the root token; borrowed for the call */
    /* Where other machines reach this machine's server; copied. NULL: the machine runs no server. It
     * then only keeps the servers from stopping, and needs no root token. */
    const char *address;

    /* From the last status on this disk. `known` is copied. */
    const gf_member_info *known;
    size_t n_known;
    bool has_seen_step;

    bool has_given_secret; /* so other members may exist although the disk is empty */
    bool has_folder;       /* the workers have a checkpoint folder */
    bool continues_alone;  /* the user says that this machine has the newest state */
} gf_member_args;

/* The pointers are valid until the next call on the member. */
typedef struct gf_member_status {
    gf_stage stage;
    /* Workers may start. With GF_STAGE_WAITING, they can only load the result of a finished job. */
    bool may_start;
    bool has_seen_step; /* the job has made a step while this machine was a member */
    /* The machine has joined members that have come back, too, while one of its last step was away. */
    bool lacks_members;
    bool has_checkpoint; /* on this machine's disk */
    bool has_result;     /* that checkpoint is the job's result */
    uint64_t checkpoint_step;
    const gf_member_info *others;
    size_t n_others;
    /* The addresses of `servers` at which a member answers that announces a different address, with
     * commas between them. Workers need them, too, as they may be the only way to that member. */
    const char *detours;
} gf_member_status;

typedef struct gf_member gf_member;

/* Does not wait for a server. member: the caller's. One thread uses a member at a time. */
GF_API gf_code gf_member_open(const gf_member_args *args, gf_member **member, gf_error *error);

/* Exchanges news with the servers for a fraction of a second. Call it again at once.
 * departure: GF_STAGE_LEAVING, GF_STAGE_LEFT, or GF_STAGE_ABSENT while the machine stays.
 * GF_CONFLICT: the members have a different training than this machine. GF_UNAUTHENTICATED: a server
 * of the line has a different key. GF_NOT_FOUND: `continues_alone` is set, but there is no checkpoint.
 * GF_UNAVAILABLE: the first machine has ended before the job began. After an error, only
 * gf_member_close() is allowed. */
GF_API gf_code gf_member_poll(gf_member *member, gf_stage departure, gf_member_status *status,
                              gf_error *error);

GF_API void gf_member_close(gf_member *member); /* NULL is allowed */

#ifdef __cplusplus
}
#endif

#endif
