#include "elastic/loop_job.h"

#include <stdarg.h>
#include <stdio.h>
#include <sys/param.h>

#include "link/clock.h"
#include "link/report.h"
#include "link/request_queue.h"

enum {
    UNRESPONSIVE_MS = 3000, /* a restart of the server is over sooner */
    UNRESPONSIVE_IN_LIST_MS =
        10000,      /* the worker has gone to another server sooner, if one answers */
    SLICE_MS = 100, /* a wait sees gf_shutdown() of the program's handle within this time */
    LINE_BYTES = 1024
};

bool loop_fail(struct loop_job *job, gf_code code, const char *format, ...)
{
    char text[GF_ERROR_MESSAGE_MAX];
    va_list arguments;
    va_start(arguments, format);
    vsnprintf(text, sizeof text, format, arguments);
    va_end(arguments);
    if (job->failure.code == GF_OK)
        report(&job->failure, code, "%s", text);
    return false;
}

bool loop_fail_with(struct loop_job *job, const gf_error *error)
{
    return loop_fail(job, error->code, "%s", error->message);
}

enum cause loop_cause_of(gf_code code)
{
    if (code == GF_NOT_FOUND || code == GF_FUTURE_ROUND)
        return CAUSE_LOSS;
    const bool is_own = code == GF_CLIENT_CANCELLED || code == GF_CLIENT_NO_MEMORY ||
                        code == GF_INVALID_ARGUMENT || code == GF_NON_FINITE;
    return is_own ? CAUSE_FINAL : CAUSE_REFUSAL;
}

bool loop_fail_in_job(struct loop_job *job, const gf_error *error)
{
    if (job->failure.code == GF_OK)
        job->cause = loop_cause_of(error->code);
    return loop_fail_with(job, error);
}

bool loop_fail_for_memory(struct loop_job *job)
{
    return loop_fail(job, GF_CLIENT_NO_MEMORY, "no memory for the elastic loop");
}

bool loop_fail_as_deleted(struct loop_job *job)
{
    return loop_fail(job, GF_NOT_FOUND,
                     "cannot continue job '%s': it was deleted, by a user or by a worker that "
                     "has failed its determinism check",
                     job->name);
}

void loop_log(struct loop_job *job, bool is_warning, const char *format, ...)
{
    char line[LINE_BYTES];
    va_list arguments;
    va_start(arguments, format);
    vsnprintf(line, sizeof line, format, arguments);
    va_end(arguments);
    for (char *c = line; *c != '\0'; c++) /* other workers have chosen the names of arrays */
        if ((unsigned char)*c < ' ')
            *c = '?';
    if (job->log != NULL)
        job->log(job->context, is_warning, line);
    else
        fprintf(stderr, "gradfold: %s%s\n", is_warning ? "warning: " : "", line);
}

bool loop_log_once(struct loop_job *job, enum log_topic topic)
{
    const bool is_new = (job->logged & topic) == 0;
    job->logged |= topic;
    return is_new;
}

/* Hold the lock. "": the link has no error. */
static const char *fault_of(const struct link *link)
{
    const char *stall_reason = link_stall_reason(link, clock_now_ms());
    if (link->state != LINK_READY && link->last_error.code != GF_OK)
        return link->last_error.message;
    return stall_reason;
}

void loop_log_if_stalled(struct loop_job *job)
{
    char fault[GF_ERROR_MESSAGE_MAX];
    pthread_mutex_lock(&job->client->lock);
    const char *of_control = fault_of(job->control);
    snprintf(fault, sizeof fault, "%s", of_control[0] != '\0' ? of_control : fault_of(job->data));
    pthread_mutex_unlock(&job->client->lock);
    if (fault[0] != '\0' && job->waits_forever && loop_log_once(job, TOPIC_NO_SERVER))
        loop_log(job, true, "waiting for the server, without a limit: %s", fault);
}

uint32_t loop_timeout_ms(const struct loop_job *job)
{
    return job->waits_forever ? GF_NO_TIMEOUT : GF_DEFAULT_TIMEOUT;
}

static bool is_shut_down(gf_client *client)
{
    pthread_mutex_lock(&client->lock);
    const bool is = client->is_shut_down;
    pthread_mutex_unlock(&client->lock);
    return is;
}

bool loop_pause(struct loop_job *job, uint32_t ms)
{
    return (op_pause(job->client, ms) && (job->given == NULL || !is_shut_down(job->given))) ||
           loop_fail(job, GF_CLIENT_CANCELLED, "the wait for the server was cancelled");
}

bool loop_wait_unwatched(struct loop_job *job, gf_op *const *ops, size_t n, uint32_t ms)
{
    size_t index;
    if (job->given != NULL && is_shut_down(job->given))
        gf_shutdown(job->client);
    return gf_op_wait_any_for(ops, n, ms, &index, NULL) != GF_DEADLINE_EXCEEDED;
}

bool loop_wait_any(struct loop_job *job, gf_op *const *ops, size_t n, uint64_t until_ms)
{
    const uint64_t since_ms = clock_now_ms();
    for (uint64_t now_ms = since_ms; now_ms < until_ms; now_ms = clock_now_ms()) {
        if (job->watch != NULL && !job->watch(job))
            return false;
        /* A slice of just SLICE_MS would end before the wait asks for an interrupt. */
        const uint32_t slice_ms = (uint32_t)MIN(until_ms - now_ms, SLICE_MS + SLICE_MS / 4);
        if (loop_wait_unwatched(job, ops, n, slice_ms))
            break;
        if (now_ms >= since_ms + (job->watch != NULL ? UNRESPONSIVE_IN_LIST_MS : UNRESPONSIVE_MS))
            loop_log_if_stalled(job);
    }
    return true;
}

gf_code loop_wait(struct loop_job *job, gf_code submitted, gf_op *op, gf_error *error)
{
    if (submitted != GF_OK)
        return submitted;
    if (!gf_op_test(op) && !loop_wait_any(job, &op, 1, NEVER))
        return report_copy(error, &job->failure);
    return gf_op_wait(op, error);
}

gf_code loop_submit(struct loop_job *job, struct link *link, Gradfold__V1__Request *message,
                    gf_op **op, gf_error *error)
{
    if (!message->has_job_id && job->id != 0)
        SET(message, job_id, job->id);
    return call_submit(job->client, link, message, loop_timeout_ms(job), op, error);
}

gf_code loop_call(struct loop_job *job, struct link *link, Gradfold__V1__Request *message,
                  gf_op **op, gf_error *error)
{
    *op = NULL;
    const gf_code code = loop_submit(job, link, message, op, error);
    return loop_wait(job, code, *op, error);
}
