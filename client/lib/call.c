#include "lib/call.h"

#include <linux/sockios.h>
#include <stdlib.h>
#include <sys/ioctl.h>

#include "base/body_hash.h"
#include "lib/spec.h"
#include "link/clock.h"
#include "link/report.h"
#include "link/request_queue.h"

struct call {
    struct request request;
    Gradfold__V1__Response *response;
};

/* The link's own copy of the answer ends with this function. */
static gf_code call_accept(struct link *link, struct request *request,
                           const Gradfold__V1__Response *response, gf_error *error)
{
    struct call *call = (struct call *)request;
    uint8_t *packed = malloc(gradfold__v1__response__get_packed_size(response) + 1);
    (void)link;
    if (packed != NULL)
        call->response = gradfold__v1__response__unpack(
            NULL, gradfold__v1__response__pack(response, packed), packed);
    free(packed);
    return call->response != NULL ? GF_OK
                                  : report(error, GF_CLIENT_NO_MEMORY, "no memory for an answer");
}

static void call_free(struct request *request)
{
    struct call *call = (struct call *)request;
    if (call->response != NULL)
        gradfold__v1__response__free_unpacked(call->response, NULL);
}

#define CALL(name, words)                                                                  \
    [GRADFOLD__V1__REQUEST__OP_##name] = {.what = (words),                                 \
                                          .result = GRADFOLD__V1__RESPONSE__RESULT_##name, \
                                          .accept = call_accept,                           \
                                          .free = call_free}

static const struct request_kind call_kinds[] = {
    CALL(CREATE_JOB, "create job"),
    CALL(DESCRIBE_JOB, "describe job"),
    CALL(DELETE_JOB, "delete job"),
    CALL(LIST_JOBS, "list jobs"),
    CALL(CLOSE_ROUND, "close round"),
    CALL(PUT, "put"),
    CALL(READ, "read"),
    CALL(CLAIM, "claim"),
    CALL(SAVE, "save"),
    CALL(LOAD, "load"),
    [GRADFOLD__V1__REQUEST__OP_HEALTH_CHECK] = {.what = "health check",
                                                .result =
                                                    GRADFOLD__V1__RESPONSE__RESULT_HEALTH_CHECK,
                                                .measures_round_trip = true,
                                                .accept = call_accept,
                                                .free = call_free}};

static gf_code refuse_for_memory(gf_error *error)
{
    return report(error, GF_CLIENT_NO_MEMORY, "no memory for an operation");
}

gf_code call_start(gf_client *client, struct link *link, Gradfold__V1__Request *message,
                   uint32_t timeout_ms, bool background, gf_op **op, gf_error *error)
{
    gf_op *made = op_new(client);
    struct call *call = made != NULL ? calloc(1, sizeof *call) : NULL;
    if (call == NULL)
        return op_submit_or_free(made, refuse_for_memory(error), false, op, error);
    call->request.kind = &call_kinds[message->op_case];
    if (message->op_case == GRADFOLD__V1__REQUEST__OP_CREATE_JOB) {
        call->request.needs_weights = message->create_job->spec->holds_weights;
        call->request.needs_optimizers = spec_needs_optimizers(message->create_job->spec);
    }
    made->other = &call->request;
    request_begin(link, made->other, client_timeout_ms(client, timeout_ms));
    return op_submit_or_free(made, request_pack(made->other, message, error), background, op,
                             error);
}

gf_code call_submit(gf_client *client, struct link *link, Gradfold__V1__Request *message,
                    uint32_t timeout_ms, gf_op **op, gf_error *error)
{
    return call_start(client, link, message, timeout_ms, false, op, error);
}

const Gradfold__V1__Response *call_response(const gf_op *op)
{
    return ((const struct call *)op->other)->response;
}

gf_code call_push(gf_client *client, const gf_push_args *args, struct push_options options,
                  gf_op **op, gf_error *error)
{
    gf_op *made = op_new(client);
    const gf_code code = made == NULL ? refuse_for_memory(error)
                                      : push_request_new(client, args, options, &made->push, error);
    return op_submit_or_free(made, code, false, op, error);
}

gf_code call_pull(gf_client *client, const gf_pull_args *args, struct pull_options options,
                  gf_op **op, gf_error *error)
{
    gf_op *made = op_new(client);
    const gf_code code = made == NULL ? refuse_for_memory(error)
                                      : pull_request_new(client, args, options, &made->pull, error);
    return op_submit_or_free(made, code, false, op, error);
}

void call_send_now(gf_client *client)
{
    pthread_mutex_lock(&client->lock);
    event_loop_nudge(client);
    pthread_mutex_unlock(&client->lock);
}

void call_disconnect(gf_client *client, struct link *link)
{
    pthread_mutex_lock(&client->lock);
    event_loop_quiesce(client);
    link_drop(link);
    event_loop_ended(client);
    pthread_mutex_unlock(&client->lock);
}

void call_keep_alive(gf_client *client, struct link *link, bool keeps_alive)
{
    pthread_mutex_lock(&client->lock);
    link->alive_until_ms = keeps_alive ? NEVER : 0;
    pthread_mutex_unlock(&client->lock);
}

static void note_oldest_request(struct link_activity *activity, const struct list *requests)
{
    list_each (entry, requests) {
        const struct request *request = list_entry(entry, struct request, open);
        if (request == request->link->keep_alive)
            continue;
        if (activity->oldest_request == 0 || request->order < activity->oldest_request)
            activity->oldest_request = request->order;
        activity->has_only_pulls &= request->kind->answer_has_body;
        return;
    }
}

struct link_activity call_activity(gf_client *client, const struct link *link)
{
    const struct hello_answer *server = &link->server;
    struct link_activity activity = {.has_only_pulls = true};
    int unacknowledged = 0; /* on a slow link, the kernel's queue drains for seconds */
    pthread_mutex_lock(&client->lock);
    if (server->server_id != 0)
        activity.process_id =
            (uint32_t)xxh3(&server->started_us, sizeof server->started_us, server->server_id) | 1;
    activity.connection = link->epoch;
    activity.disk_id = server->server_id;
    activity.is_connected = link->state == LINK_READY;
    activity.shares_memory = link->shared;
    activity.is_on_this_host = link->is_on_this_host;
    activity.is_refused = link->is_refused;
    activity.lacks_tls = link->lacks_tls;
    activity.round_trip_ms = link->round_trip_ms;
    note_oldest_request(&activity, &link->open_pulls);
    note_oldest_request(&activity, &link->open_others);
    if (!activity.has_only_pulls && link->state == LINK_READY)
        ioctl(link->stream.fd, SIOCOUTQ, &unacknowledged);
    if (link->last_error.code != GF_UNAVAILABLE)
        activity.progress = (link->progress << 32) + (uint64_t)unacknowledged;
    pthread_mutex_unlock(&client->lock);
    return activity;
}

void call_fault(gf_client *client, const struct link *link, gf_error *error)
{
    gf_error connecting;
    pthread_mutex_lock(&client->lock);
    const char *stall_reason = link_stall_reason(link, clock_now_ms());
    if (link->state != LINK_READY && link->last_error.code != GF_OK)
        report(error, GF_CLIENT_UNREACHABLE, "%s", link->last_error.message);
    else if (link->state == LINK_DIALLING && routes_explain(&link->routes, &connecting) != GF_OK)
        report(error, connecting.code, "%.100s: %.400s", link->text, connecting.message);
    else if (stall_reason[0] != '\0')
        report(error, GF_UNAVAILABLE, "%s", stall_reason);
    else
        report_ok(error);
    pthread_mutex_unlock(&client->lock);
}
