#include "access/rights.h"

#include <stdio.h>
#include <string.h>
#include <time.h>

void rights_all(struct rights *rights)
{
    *rights = (struct rights){
        .role = ROLE_ADMIN, .job_goes_on = true, .worker_max = UINT32_MAX, .until_s = TIME_FOREVER};
}

/* -- The decision -- */

static bool job_is_covered(const struct rights *rights, const char *job)
{
    size_t i = 0;
    /*@ loop invariant 0 <= i <= rights->job_bytes;
      @ loop invariant \forall integer k; 0 <= k < i ==> job[k] == rights->job[k];
      @ loop assigns i;
      @ loop variant rights->job_bytes - i; */
    while (i < rights->job_bytes && job[i] == rights->job[i])
        i++;
    return i == rights->job_bytes && (rights->job_goes_on || (i > 0 && job[i] == '\0'));
}

static enum role role_for(enum verb verb)
{
    if (verb <= VERB_READ)
        return verb == VERB_READ ? ROLE_READER : ROLE_METRICS;
    return verb <= VERB_PART ? ROLE_WORKER : ROLE_ADMIN;
}

/* Only a push is tied to one worker. Other requests need a token for all workers. */
static bool worker_is_covered(const struct rights *rights, enum verb verb, uint32_t worker)
{
    if (verb == VERB_PUSH)
        return worker >= rights->worker_min && worker <= rights->worker_max;
    return verb < VERB_PUSH || (rights->worker_min == 0 && rights->worker_max == UINT32_MAX);
}

enum denial access_allows(const struct rights *rights, enum verb verb, const char *job,
                          uint32_t worker, uint64_t now_s)
{
    if (now_s >= rights->until_s)
        return DENIED_TIME;
    if (rights->role < role_for(verb))
        return DENIED_ROLE;
    if (job[0] != '\0' && !job_is_covered(rights, job))
        return DENIED_JOB;
    if (!worker_is_covered(rights, verb, worker))
        return DENIED_WORKER;
    return DENIED_NOTHING;
}

/* -- Narrowing -- */

/* Does `wide` cover all jobs that `rights` covers? */
static bool covers_jobs(const struct rights *wide, const struct rights *rights)
{
    return job_is_covered(wide, rights->job) && (wide->job_goes_on || !rights->job_goes_on);
}

static void take_job_rule(struct rights *rights, const struct rights *from)
{
    /*@ loop invariant 0 <= i <= from->job_bytes + 1;
      @ loop invariant \forall integer k; 0 <= k < i ==> rights->job[k] == from->job[k];
      @ loop assigns i, rights->job[0 .. RIGHTS_JOB_MAX - 1];
      @ loop variant from->job_bytes + 1 - i; */
    for (size_t i = 0; i <= from->job_bytes; i++)
        rights->job[i] = from->job[i];
    rights->job_bytes = from->job_bytes;
    rights->job_goes_on = from->job_goes_on;
}

static void narrow_job(struct rights *rights, const struct rights *other)
{
    if (covers_jobs(other, rights))
        return;
    if (covers_jobs(rights, other)) {
        take_job_rule(rights, other);
        return;
    }
    rights->job[0] = '\0'; /* no job has this name */
    rights->job_bytes = 0;
    rights->job_goes_on = false;
}

void rights_narrow(struct rights *rights, const struct rights *other)
{
    if (other->role < rights->role)
        rights->role = other->role;
    if (other->worker_min > rights->worker_min)
        rights->worker_min = other->worker_min;
    if (other->worker_max < rights->worker_max)
        rights->worker_max = other->worker_max;
    if (other->until_s < rights->until_s)
        rights->until_s = other->until_s;
    narrow_job(rights, other);
}

/* -- Texts -- */

const char *role_name(enum role role)
{
    static const char *const names[] = {
        [0] = "nobody",           [ROLE_METRICS] = "metrics", [ROLE_READER] = "reader",
        [ROLE_WORKER] = "worker", [ROLE_ADMIN] = "admin",
    };
    return names[role];
}

const char *time_text(uint64_t time_s, char text[static TIME_TEXT_MAX])
{
    time_t seconds = (time_t)time_s;
    struct tm parts;
    if (time_s == TIME_FOREVER || gmtime_r(&seconds, &parts) == NULL ||
        strftime(text, TIME_TEXT_MAX, "%Y-%m-%d %H:%M UTC", &parts) == 0)
        snprintf(text, TIME_TEXT_MAX, "for ever");
    return text;
}

/* "job digits-1", "jobs digits-*", "all jobs" */
static void describe_job(const struct rights *rights, char *text, size_t room)
{
    if (rights->job_bytes == 0)
        snprintf(text, room, rights->job_goes_on ? "all jobs" : "no job");
    else
        snprintf(text, room, rights->job_goes_on ? "jobs %s*" : "job %s", rights->job);
}

static void describe_workers(const struct rights *rights, char *text, size_t room)
{
    if (rights->worker_min > rights->worker_max)
        snprintf(text, room, "no worker");
    else if (rights->worker_min == rights->worker_max)
        snprintf(text, room, "worker %u", rights->worker_min);
    else if (rights->worker_max == UINT32_MAX)
        snprintf(text, room, "workers from %u on", rights->worker_min);
    else
        snprintf(text, room, "workers %u-%u", rights->worker_min, rights->worker_max);
}

const char *rights_text(const struct rights *rights, char text[static RIGHTS_TEXT_MAX])
{
    char job[RIGHTS_JOB_MAX + 16];
    char workers[40] = "";
    char until[TIME_TEXT_MAX];
    if (rights->worker_min > 0 || rights->worker_max < UINT32_MAX)
        describe_workers(rights, workers, sizeof workers);
    describe_job(rights, job, sizeof job);
    snprintf(text, RIGHTS_TEXT_MAX, "%s of %s%s%s%s%s", role_name(rights->role), job,
             workers[0] != '\0' ? ", " : "", workers,
             rights->until_s == TIME_FOREVER ? " " : " until ", time_text(rights->until_s, until));
    return text;
}

static const char *verb_text(enum verb verb)
{
    static const char *const texts[] = {
        [VERB_METRICS] = "read metrics",    [VERB_READ] = "read jobs",
        [VERB_SHARE] = "share memory",      [VERB_CREATE] = "create jobs",
        [VERB_KEYS] = "use keys",           [VERB_PUSH] = "push",
        [VERB_PART] = "end parts of a job", [VERB_CLOSE] = "close rounds",
        [VERB_DELETE] = "delete jobs",
    };
    return texts[verb];
}

enum code access_explain(enum denial denial, const struct rights *rights, const char *id,
                         enum verb verb, const char *job, uint32_t worker, uint64_t now_s,
                         struct error *error)
{
    char text[RIGHTS_JOB_MAX + 16];
    char until[TIME_TEXT_MAX];
    char now[TIME_TEXT_MAX];
    switch (denial) {
    case DENIED_TIME:
        if (id[0] == '\0')
            return error_set(error, CODE_UNAUTHENTICATED,
                             "the certificate of this client was valid until %s, and the server's "
                             "clock says %s",
                             time_text(rights->until_s, until), time_text(now_s, now));
        return error_set(error, CODE_UNAUTHENTICATED,
                         "the token %s was valid until %s, and the server's clock says %s; make a "
                         "new one with 'gradfoldctl token new' (if GRADFOLD_TOKEN_FILE names its "
                         "file, programs need no restart)",
                         id, time_text(rights->until_s, until), time_text(now_s, now));
    case DENIED_ROLE:
        return error_set(error, CODE_PERMISSION_DENIED,
                         "the token %s has the role %s and cannot %s; a new token needs --role %s",
                         id, role_name(rights->role), verb_text(verb), role_name(role_for(verb)));
    case DENIED_JOB:
        describe_job(rights, text, sizeof text);
        return error_set(error, CODE_PERMISSION_DENIED,
                         "the token %s is for %.100s, not for '%.100s'; make a token for this job, "
                         "or use --job 'NAME*' for several",
                         id, text, job);
    case DENIED_WORKER:
        describe_workers(rights, text, sizeof text);
        if (verb != VERB_PUSH)
            return error_set(error, CODE_PERMISSION_DENIED,
                             "the token %s is for %s and cannot %s, which concerns all workers", id,
                             text, verb_text(verb));
        return error_set(error, CODE_PERMISSION_DENIED,
                         "the token %s is for %s, not for worker %u; does each process have a rank "
                         "of its own?",
                         id, text, worker);
    case DENIED_NOTHING:
        break;
    }
    return CODE_OK;
}
