/* What the owner of a token may do.
 *
 * access_allows() decides for frames and for HTTP alike. It is a pure function, and
 * tests/verification/proof proves it. It does not look at the jobs of the server, so a refusal
 * tells nothing about them. */
#pragma once

#include <stdbool.h>
#include <stddef.h>
#include <stdint.h>

#include "base/error.h"

enum {
    RIGHTS_JOB_MAX = 256, /* size of a job name, with the final NUL */
};

enum role { /* each role includes the ones before it */
    ROLE_METRICS = 1,
    ROLE_READER = 2,
    ROLE_WORKER = 3,
    ROLE_ADMIN = 4
};

enum verb {
    VERB_METRICS, /* read /metrics */
    VERB_READ,    /* describe and list jobs, pull sums */
    VERB_SHARE,   /* sharing memory; a view that a client loses costs memory of the server */
    VERB_CREATE,
    VERB_KEYS, /* put, delete and read keys, which may be secrets of the workers */
    VERB_PUSH,
    VERB_PART,  /* delete a named part of a job, or close its rounds; collectives delete parts */
    VERB_CLOSE, /* close rounds of the main part */
    VERB_DELETE /* delete jobs */
};

enum denial {
    DENIED_NOTHING,
    DENIED_TIME,
    DENIED_ROLE,
    DENIED_JOB,
    DENIED_WORKER
};

#define TIME_FOREVER UINT64_MAX

struct rights {
    enum role role;
    char job[RIGHTS_JOB_MAX]; /* name of the job, or the beginning of its name */
    size_t job_bytes;
    bool job_goes_on; /* the name can be longer than `job`; else it is the name */
    uint32_t worker_min, worker_max;
    uint64_t until_s; /* seconds since 1970; TIME_FOREVER: no end */
};

/* All rights, forever. */
void rights_all(struct rights *rights);

/* Removes from `rights` what `other` does not have. Two jobs, or two ranges of workers, that have
 * nothing in common leave none. */
void rights_narrow(struct rights *rights, const struct rights *other);

/* job: "" for a request that is about no job. worker: is used for VERB_PUSH only. */
enum denial access_allows(const struct rights *rights, enum verb verb, const char *job,
                          uint32_t worker, uint64_t now_s);

/* Says why access_allows() refused. id: the token's. Returns CODE_UNAUTHENTICATED for a token that
 * has expired, else CODE_PERMISSION_DENIED. */
enum code access_explain(enum denial denial, const struct rights *rights, const char *id,
                         enum verb verb, const char *job, uint32_t worker, uint64_t now_s,
                         struct error *error);

const char *role_name(enum role role);

enum {
    TIME_TEXT_MAX = 32
};

/* "2026-12-24 12:00 UTC" */
const char *time_text(uint64_t time_s, char text[static TIME_TEXT_MAX]);

enum {
    RIGHTS_TEXT_MAX = RIGHTS_JOB_MAX + 96
};

/* "worker of job digits-1, workers 0-3 until 2026-12-24 12:00 UTC" */
const char *rights_text(const struct rights *rights, char text[static RIGHTS_TEXT_MAX]);
