#include "link/reply.h"

#include <string.h>

#include "base/utf8.h"
#include "link/clock.h"
#include "link/report.h"
#include "link/request_queue.h"
#include "link/secure.h"

enum {
    ARENA_BASE = 2 * 1024 * 1024,
    ARENA_FACTOR = 40,
    ARENA_MAX = 128 * 1024 * 1024, /* bounds what a faulty server can allocate */
    NAME_BYTES_MAX = 255           /* no valid name is longer */
};

/* Adds the name of the server to an error if there are several. */
static void reply_name_server(const struct link *link, gf_error *reason)
{
    gf_error plain = *reason;
    if (link->n_siblings > 1)
        report(reason, plain.code, "%s: %.400s%s", link->text, plain.message,
               plain.code == GF_NOT_FOUND ? " (all clients of a job need the same list of servers)"
                                          : "");
}

void reply_break(struct link *link, struct request *request, const gf_error *reason)
{
    gf_error copy = *reason; /* `reason` may belong to a request that fails here */
    bool greeting = request != NULL && request == link->greeting;
    link_broke(link, &copy); /* link_lose() adds the name of the server */
    reply_name_server(link, &copy);
    if (request != NULL && !greeting)
        request_done(request, &copy);
    else if (!greeting || !link_has_spare_tcp(link)) /* otherwise the link continues with TCP */
        requests_fail(link, !greeting, &copy);
}

void reply_unreadable(struct link *link, const gf_error *reason)
{
    gf_error stranger;
    if (link->greeting == NULL || link->server.server_id == 0 ||
        reason->code != GF_CLIENT_PROTOCOL) {
        reply_break(link, link->greeting, reason);
        return;
    }
    report(&stranger, GF_UNAVAILABLE, "a program other than gradfoldd answers at this address: %s",
           reason->message);
    link_broke(link, &stranger);
}

/* Id 0: the server could not read the stream, or has too many connections. */
static void reply_without_request(struct link *link, const gf_error *status)
{
    gf_error reason = *status;
    if (status->code == GF_OK)
        report(&reason, GF_CLIENT_PROTOCOL, "the server answered a request that was not sent");
    if (status->code == GF_UNAVAILABLE || status->code == GF_RESOURCE_EXHAUSTED)
        link_broke(link, &reason);
    else
        reply_break(link, link->greeting, &reason);
}

static void reply_ends(struct link *link, struct request *request, const gf_error *outcome)
{
    if (request == link->greeting) {
        request->state = REQUEST_DONE; /* link_tick() continues with the next step */
    } else if (request->state == REQUEST_SENDING) {
        request->answered = true;
        request->outcome = *outcome;
    } else {
        request_done(request, outcome);
    }
}

/* The server has answered more than the greeting. request: NULL if it has ended already */
static void reply_proves(struct link *link, const struct request *request)
{
    if (request != NULL && request == link->keep_alive) /* even a sick server answers that */
        return;
    link->progress++;
    if (link->proven)
        return;
    link->proven = true;
    backoff_reset(&link->backoff);
    report_ok(&link->last_error);
}

/* The server is stopping. Its other answers may still come, so the connection stays. */
static void reply_unavailable(struct link *link, struct request *request, const gf_error *reason)
{
    if (request->state != REQUEST_AWAITING || request == link->greeting) {
        link_broke(link, reason);
        return;
    }
    report(&link->last_error, reason->code, "%s: UNAVAILABLE: %.300s", link->text, reason->message);
    link_note_stall_reason(link, reason->message);
    request->sendings--; /* the server has not handled the request */
    if (request->kind->of_connection)
        request_done(request, reason);
    else
        request_again(request);
    link->proven = false;
    link->hold_ms = clock_now_ms() + backoff_next_ms(&link->backoff);
}

/* A pull can time out because the server cannot store the round, or the push of another worker. */
static void reply_name_stall_reason(const struct link *link, gf_error *reason)
{
    const char *stall_reason = link_stall_reason(link, clock_now_ms());
    const gf_error plain = *reason;
    if (plain.code == GF_DEADLINE_EXCEEDED && stall_reason[0] != '\0')
        report(reason, plain.code, "%.250s (%.250s)", plain.message, stall_reason);
}

static void reply_refuses(struct link *link, struct request *request, gf_error *reason)
{
    const struct request_kind *kind = request->kind;
    trace_request(request, "the server answers %s: %s", gf_code_name(reason->code),
                  reason->message);
    if (reason->code == GF_UNAVAILABLE) {
        reply_unavailable(link, request, reason);
        return;
    }
    if (request == link->greeting) {
        reply_break(link, request, reason);
        return;
    }
    reply_proves(link, request);
    reply_name_server(link, reason);
    reply_name_stall_reason(link, reason);
    if (kind->again != NULL && request->state == REQUEST_AWAITING &&
        kind->again(request, reason->code, clock_now_ms()))
        request_again(request);
    else
        reply_ends(link, request, reason);
}

static void reply_accepts(struct link *link, struct request *request,
                          const Gradfold__V1__Response *response)
{
    const struct request_kind *kind = request->kind;
    gf_error error;
    gf_code code = report_ok(&error);
    if (response->result_case != kind->result)
        code = report(&error, GF_CLIENT_PROTOCOL, "%s: the answer has a different kind of result",
                      kind->what);
    else if (link->body.left > 0 && !kind->answer_has_body)
        code = report(&error, GF_CLIENT_PROTOCOL, "%s: the answer has a body", kind->what);
    else if (kind->accept != NULL)
        code = kind->accept(link, request, response, &error);
    if (code == GF_CLIENT_PROTOCOL) {
        reply_break(link, request, &error);
        return;
    }
    if (request != link->greeting)
        reply_proves(link, request);
    if (request->state == REQUEST_AGAIN)
        return;
    if (code == GF_OK && link->body.left > 0)
        link->body.request = request;
    else
        reply_ends(link, request, &error);
}

/* request NULL: the request has ended, so any memory that its answer pins is released. */
static void reply_succeeds(struct link *link, struct request *request,
                           const Gradfold__V1__Response *response)
{
    gf_error error;
    gf_code code = GF_OK;
    if (request == NULL || request != link->greeting)
        code = view_pin_receive(link, response, &error);
    if (code == GF_CLIENT_PROTOCOL) {
        reply_break(link, request, &error);
    } else if (code != GF_OK) {
        link->cannot_map = true;
        if (request != NULL &&
            (request->kind->again == NULL || !request->kind->again(request, code, clock_now_ms())))
            request_done(request, &error);
        link_broke(link, &error);
    } else if (request != NULL) {
        reply_accepts(link, request, response);
    }
    struct view_pin *pin = view_pin_take(link);
    if (pin != NULL && view_pin_end(link, pin))
        link->has_urgent_request = true;
}

static bool reply_status(const Gradfold__V1__Response *response, gf_error *status)
{
    const Gradfold__V1__Status *given = response->status;
    if (given == NULL || !given->has_code) {
        report(status, GF_CLIENT_PROTOCOL, "the answer has no status");
        return false;
    }
    gf_code code = (gf_code)given->code;
    const char *message = given->message != NULL ? given->message : "";
    if (code == GF_OK)
        report_ok(status);
    else if ((int)code < 0 || (int)code >= CODE_COUNT)
        report(status, GF_CLIENT_PROTOCOL,
               "the server refused the request with code %d, which this version does not know%s%s",
               (int)code, message[0] == '\0' ? "" : ": ", message);
    else
        report(status, code, "%s", message[0] != '\0' ? message : gf_code_text(code));
    return true;
}

/* -- Names: programs print them, so a malicious server must not control the terminal -- */

static void clean_name(char *name)
{
    if (name != NULL && strnlen(name, NAME_BYTES_MAX + 1) > NAME_BYTES_MAX)
        name[NAME_BYTES_MAX] = '\0';
    if (name != NULL)
        utf8_clean(name);
}

static void clean_job(const Gradfold__V1__JobStatus *job)
{
    const Gradfold__V1__JobSpec *spec = job != NULL ? job->spec : NULL;
    if (spec == NULL)
        return;
    clean_name(spec->name);
    clean_name(spec->part);
    for (size_t i = 0; i < spec->n_nodes; i++)
        clean_name(spec->nodes[i]->name);
}

/* report() cleans the messages of errors. */
static void clean_names(const Gradfold__V1__Response *response)
{
    switch (response->result_case) {
    case GRADFOLD__V1__RESPONSE__RESULT_HELLO:
        clean_name(response->hello->server_version);
        break;
    case GRADFOLD__V1__RESPONSE__RESULT_CREATE_JOB:
        clean_job(response->create_job->job);
        break;
    case GRADFOLD__V1__RESPONSE__RESULT_DESCRIBE_JOB:
        clean_job(response->describe_job->job);
        break;
    case GRADFOLD__V1__RESPONSE__RESULT_LIST_JOBS:
        for (size_t i = 0; i < response->list_jobs->n_jobs; i++)
            clean_name(response->list_jobs->jobs[i]);
        break;
    default: /* has no names */
        break;
    }
}

/* Queues and busy processors only lengthen a round trip, so the shortest one is that of the path.
 * The greeting starts anew, because a new connection may take a different path. */
static void note_round_trip(struct link *link, const struct request *request)
{
    if (!request->kind->measures_round_trip || request->state != REQUEST_AWAITING)
        return;
    const uint64_t ms = clock_now_ms() - request->sent_ms;
    if (request == link->greeting || ms < link->round_trip_ms)
        link->round_trip_ms = (uint32_t)ms;
}

static void reply_dispatch(struct link *link, const Gradfold__V1__Response *response)
{
    gf_error status;
    if (response->result_case == GRADFOLD__V1__RESPONSE__RESULT_HEARTBEAT) {
        link_note_stall_reason(link, response->heartbeat->stall_reason);
        if (response->heartbeat->has_advanced)
            requests_renew(link);
        return;
    }
    struct request *request = link->greeting;
    if (request == NULL)
        request = request_find(link, response->id);
    else if (request->id != response->id)
        request = NULL;
    if (request != NULL)
        note_round_trip(link, request);
    if (!reply_status(response, &status))
        reply_break(link, request, &status);
    else if (status.code == GF_UNAUTHENTICATED &&
             (link->fate == LINK_DROPPED || secure_reload_token(link)))
        /* The next connection repeats what has no answer, with a new token. The server refuses all
         * requests of this connection, so more such answers can follow. */
        link_drop(link);
    else if (response->id == 0)
        reply_without_request(link, &status);
    else if (status.code == GF_OK)
        reply_succeeds(link, request, response);
    else if (request != NULL)
        reply_refuses(link, request, &status);
}

void reply_receive(struct link *link)
{
    struct frame_prefix prefix = link->reader.prefix;
    Gradfold__V1__Response *response;
    struct error error;
    link->body.left = prefix.body_bytes;
    link->body.request = NULL;
    link->body.at = (struct iov_cursor){0};
    arena_reset(&link->arena);
    const size_t enough = ARENA_BASE + (size_t)prefix.header_bytes * ARENA_FACTOR;
    link->arena.limit = enough < ARENA_MAX ? enough : ARENA_MAX;
    enum code code = header_unpack_response(&link->arena, link->reader.header, prefix.header_bytes,
                                            &response, &error);
    if (code == CODE_OK) {
        clean_names(response);
        reply_dispatch(link, response);
        return;
    }
    gf_error reason;
    report(&reason, code == CODE_RESOURCE_EXHAUSTED ? GF_CLIENT_NO_MEMORY : GF_CLIENT_PROTOCOL,
           "%s", error.message);
    reply_unreadable(link, &reason);
}
