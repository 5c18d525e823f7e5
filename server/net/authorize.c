/* What the client of a connection may do. */
#include <time.h>

#include "core/rounds/partial_sums.h"
#include "net/connection.h"
#include "net/handshake.h"
#include "tls/channel.h"
#include "tls/credentials.h"

static struct authenticator *authenticator_of(const struct connection *c)
{
    return c->net->config.handshakes->authenticator;
}

/* Tokens expire by the wall clock. */
static uint64_t now_s(void)
{
    struct timespec now;
    clock_gettime(CLOCK_REALTIME_COARSE, &now);
    return (uint64_t)now.tv_sec;
}

/* A certificate can stand for a token. */
static enum code admit(struct connection *c, const char *token, struct error *error)
{
    char rules[CREDENTIALS_RULES_MAX] = "";
    uint64_t end_s = 0;
    enum code code = CODE_OK;
    if (!token && c->socket.stream.tls)
        code = credentials_rules(tls_of(&c->socket.stream), &end_s, rules, error);
    if (code != CODE_OK)
        return code;
    if (rules[0] == '\0')
        return authenticator_admit(authenticator_of(c), token, now_s(), &c->principal, error);
    if (principal_from_rules(rules, &c->principal, error) == CODE_OK) {
        if (end_s < c->principal.rights.until_s)
            c->principal.rights.until_s = end_s;
        return CODE_OK;
    }
    error_prefix(error, "cannot use the certificate of this client: ");
    return error->code = CODE_UNAUTHENTICATED;
}

enum code authorize_hello(struct connection *c, const char *token, struct error *error)
{
    const struct principal *v = &c->principal;
    char may[RIGHTS_TEXT_MAX];
    enum code code = admit(c, token, error);
    c->peer.quota = (struct quota){v->quota.bytes, v->rights.job, v->quota.job_bytes};
    c->peer.scope =
        (struct name_scope){v->rights.job, v->rights.job_bytes + !v->rights.job_goes_on};
    c->peer.reads_only = v->rights.role < ROLE_WORKER;
    c->peer.is_no_admin = v->rights.role < ROLE_ADMIN;
    c->peer.lacks_workers = v->rights.worker_min > 0 || v->rights.worker_max < UINT32_MAX;
    if (code == CODE_OK && log_takes(c->net->config.log, LOG_LEVEL_INFO))
        log_info(c->net->config.log, LOG_GROUP_ACCESS, "admitted",
                 LOG_TEXT("who", log_if_set(v->note)), LOG_TEXT("token", log_if_set(v->id)),
                 LOG_TEXT("may", rights_text(&v->rights, may)), LOG_TEXT("peer", c->name));
    return code;
}

/* -- Requests -- */

/* The part without a name is the job itself for simple clients. */
static bool is_named(const char *part)
{
    return part != NULL && part[0] != '\0';
}

/* To name a tombstone is a deletion. It needs the same right as deleting the checkpoint part. */
static bool can_delete(const struct health_check *health_check)
{
    return health_check->n_tombstones > 0 || health_check->n_superseded > 0 ||
           health_check->run != 0;
}

static struct access access_of(const struct event *event)
{
    switch (event->kind) {
    case EVENT_CREATE_JOB:
        return (struct access){VERB_CREATE, event->spec->job, 0};
    case EVENT_DESCRIBE_JOB:
    case EVENT_LIST_JOBS:
    case EVENT_LOAD:
        return (struct access){VERB_READ, event->job, 0};
    case EVENT_HEALTH_CHECK:
        return (struct access){can_delete(event->health_check) ? VERB_PART : VERB_READ, event->job,
                               0};
    case EVENT_DELETE_JOB:
        if (event->abandons) /* remove_job_request() checks the further rights */
            return (struct access){VERB_CREATE, event->job, 0};
        return (struct access){
            is_named(event->part) || event->when_needed ? VERB_PART : VERB_DELETE, event->job, 0};
    case EVENT_PUSH:
        if (event->offer->is_initial) /* they are no worker's, and only the creator may send them */
            return (struct access){VERB_CREATE, event->offer->job, 0};
        return (struct access){VERB_PUSH, event->offer->job, event->offer->worker};
    case EVENT_PULL:
        return (struct access){VERB_READ, event->ask->job, 0};
    case EVENT_PUT:
        return (struct access){VERB_KEYS, event->put->job, 0};
    case EVENT_READ:
        return (struct access){VERB_KEYS, event->job, 0};
    case EVENT_CLAIM:
        return (struct access){VERB_KEYS, event->claim->job, 0};
    case EVENT_SAVE:
        return (struct access){VERB_PUSH, event->save->job, 0};
    default:
        must(event->kind == EVENT_CLOSE_ROUND);
        return (struct access){is_named(event->close->part) ? VERB_PART : VERB_CLOSE,
                               event->close->job, 0};
    }
}

static enum code decide(struct connection *c, const struct access *asked, struct error *error)
{
    return c->principal.trusted
               ? CODE_OK
               : authenticator_decide(authenticator_of(c), &c->principal, asked, now_s(), error);
}

/* Workers connect to each address that a member announces. So that needs more than any token that is
 * given to workers. The root token is the only one without a rule. */
static enum code authorize_announcement(const struct connection *c, struct error *error)
{
    if (c->principal.trusted || c->principal.ids.n == 1)
        return CODE_OK;
    return error_set(error, CODE_PERMISSION_DENIED,
                     "cannot announce a member: that needs the job's secret, and not a token");
}

enum code authorize_request(struct connection *c, const struct event *event, struct error *error)
{
    if (event->kind == EVENT_HEALTH_CHECK && event->health_check->member != NULL) {
        if (authorize_announcement(c, error) != CODE_OK)
            return error->code;
    }
    struct access asked = access_of(event);
    const enum code code = decide(c, &asked, error);
    if (code != CODE_OK || event->kind != EVENT_PUSH || !event->offer->has_partial_sum)
        return code;
    asked.worker +=
        partial_sum_microbatches(event->offer->sequence) - 1; /* the core checks the range */
    return decide(c, &asked, error);
}

enum code authorize_sharing(struct connection *c, struct error *error)
{
    return decide(c, &(struct access){VERB_SHARE, "", 0}, error);
}

enum code authorize_connection(struct connection *c, struct error *error)
{
    return decide(c, &(struct access){VERB_METRICS, "", 0}, error);
}

void authorize_sweep(struct connection *c)
{
    struct error error;
    if (c->state != CONNECTION_OPEN || c->must_authenticate ||
        authorize_connection(c, &error) == CODE_OK)
        return;
    connection_refuse(c, 0, &error);
    c->state = CONNECTION_DRAINING;
    connection_set_dirty(c);
}
