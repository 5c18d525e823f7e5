/* A cache of job ids, which detects that a job was recreated under the same name.
 *
 * 1. The handle learns the id of a part from gf_job_create() or gf_job_describe(), or else from the
 *    first answer to a push or a pull.
 * 2. Later requests carry the id. The server refuses them if the job was created anew.
 * 3. With several servers, gf_job_create() asks the others whether they have the part, too. Then
 *    some worker has a different list of servers, and two models would be trained.
 *
 * What can go wrong:
 *   3  another server is slow or down. gf_job_create() waits only briefly. If the answer comes
 *      later, and the server has the part, the next push or pull fails. Some new jobs need all
 *      answers: see lib/new_model.h. */
#pragma once

#include <stdatomic.h>

#include "base/list.h"
#include "base/servers.h"
#include "gradfold/job.h"
#include "link/request.h"

struct spread_job;

struct known_jobs {
    struct list list; /* struct known_job.entry, the one that was used last at the front */
    size_t n;
    atomic_bool has_spread;          /* false spares each push and pull a search */
    unsigned questions[SERVERS_MAX]; /* open requests of known_jobs_ask_others(), by server */
};

/* Names a part of a job on one server. The strings are borrowed. */
struct job_address {
    struct link *link;
    const char *job;
    const char *part; /* NULL or "": the part without a name */
};

bool job_addresses_are_equal(struct job_address a, struct job_address b);

/* Copies the texts to `room`, which has job_address_text_bytes(). */
struct job_address job_address_copy(struct job_address address, char *room);
size_t job_address_text_bytes(struct job_address address);

/* A push whose round is known. */
struct own_round {
    bool exists;
    uint64_t round;
    uint32_t worker;
};

/* Whether a push has got GF_CONFLICT, and whether the program has seen that error. */
enum own_conflict {
    CONFLICT_NONE,
    CONFLICT_UNSEEN,
    CONFLICT_SEEN
};

/* The last pushes of the program to a part: see lib/own_pushes.h. */
struct own_rounds {
    struct own_round submitted; /* the last one that has not been refused */
    struct own_round standing;  /* the last one that has ended without a refusal */
    enum own_conflict conflict; /* in the round of `submitted` */
    uint64_t begun_round;       /* the newest round of which the handle knows that it has begun */
    bool has_pulled_version;
    uint64_t pulled_version; /* of held weights; the next push reports it */
    bool holds_weights;      /* the handle has created or described the part, and knows this */
};

/* NULL: the handle does not know the part, or with `adds`, has no memory. Hold the lock. */
struct own_rounds *known_jobs_own_rounds(gf_client *client, struct job_address address, bool adds);

/* Sets *id to that of the part, or to 0 if the handle knows none. GF_ALREADY_EXISTS: the part was
 * also found on another server. Do not hold the lock. */
gf_code known_jobs_id(gf_client *client, struct job_address address, uint64_t *id, gf_error *error);

/* Notes the id of the part. replaces: also if the handle knows a different id. Hold the lock. */
void known_jobs_learn(gf_client *client, struct job_address address, uint64_t id, bool replaces);

/* Notes the ids of all shares, and takes a reference unless it has the job. Hold the lock. */
void known_jobs_learn_spread(gf_client *client, struct spread_job *job);

/* Returns a reference. NULL: the handle knows no such spread job. Do not hold the lock. */
struct spread_job *known_jobs_spread(gf_client *client, const char *job, const gf_part *part);

/* Asks the other servers whether they have the part with this number, too. GF_ALREADY_EXISTS: another server has the part. Do not hold the
 * lock. */
gf_code known_jobs_ask_others(gf_client *client, struct job_address address, uint32_t number,
                              gf_error *error);

/* Does a server's list of the job's parts have the part with this name and number? */
bool parts_include(const Gradfold__V1__ListJobsResult *parts, struct job_address address,
                   uint32_t number);

/* Reports GF_ALREADY_EXISTS: the server of `other` has the part that belongs on address.link. */
gf_code job_refuse_second_copy(struct job_address address, const struct link *other,
                               gf_error *error);

/* Forgets a part. part NULL: all parts of the job. job NULL: all jobs. Hold the lock. */
void known_jobs_forget(gf_client *client, const char *job, const char *part);
