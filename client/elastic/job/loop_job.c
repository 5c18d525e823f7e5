#include "elastic/job/loop_job.h"

#include <stdarg.h>
#include <stdio.h>
#include <stdlib.h>
#include <string.h>
#include <sys/param.h>

#include "link/clock.h"
#include "link/report.h"

enum {
    SLICE_MS = 100, /* a wait sees gf_shutdown() of the program's handle within this time */
    LINE_BYTES = 1024
};

struct checkpoint_head checkpoint_head_of(const Gradfold__V1__CheckpointHead *message)
{
    if (message == NULL)
        return (struct checkpoint_head){.exists = false};
    return (struct checkpoint_head){.exists = true,
                                    .position = {message->step, message->lineage},
                                    .hash = message->hash,
                                    .non_finite = message->non_finite,
                                    .is_finish = message->finish,
                                    .is_result = message->is_result,
                                    .has_witness = message->has_witness};
}

void state_witness_set(struct state_witness *witness, uint64_t step, uint64_t hash,
                       const char *text)
{
    *witness = (struct state_witness){.step = step, .hash = hash};
    if (text != NULL && strlen(text) < sizeof witness->text)
        memcpy(witness->text, text, strlen(text));
}

bool loop_fail(struct loop_job *job, gf_code code, const char *format, ...)
{
    char text[GF_ERROR_MESSAGE_MAX];
    va_list arguments;
    va_start(arguments, format);
    vsnprintf(text, sizeof text, format, arguments);
    va_end(arguments);
    if (job->failure.code == GF_OK) /* later errors are only effects of the first */
        report(&job->failure, code, "%s", text);
    return false;
}

bool loop_fail_with(struct loop_job *job, const gf_error *error)
{
    return loop_fail(job, error->code, "%s", error->message);
}

/* A server that has restarted knows neither the part nor the step of a request. An error of the
 * worker itself is final, because each other server would give it, too. */
enum cause loop_cause_of(gf_code code)
{
    if (code == GF_NOT_FOUND || code == GF_FUTURE_ROUND)
        return CAUSE_LOSS;
    const bool is_of_library = code == GF_CLIENT_CANCELLED || code == GF_CLIENT_NO_MEMORY;
    const bool is_of_program = code == GF_INVALID_ARGUMENT || code == GF_NON_FINITE;
    return is_of_library || is_of_program ? CAUSE_FINAL : CAUSE_REFUSAL;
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

bool loop_adopt_settings(struct loop_job *job, const char *of_job)
{
    if (job->accepts_settings == NULL || of_job == NULL || strcmp(of_job, job->spec.settings) == 0)
        return false;
    if (!job->accepts_settings(job->context, of_job))
        return false;
    char *copy = strdup(of_job);
    if (copy == NULL)
        return loop_fail_for_memory(job);
    free(job->adopted_settings);
    job->spec.settings = job->adopted_settings = copy;
    return true;
}

bool loop_fail_as_loss(struct loop_job *job, const char *why)
{
    if (job->failure.code == GF_OK)
        job->cause = CAUSE_LOSS;
    return loop_fail(job, GF_UNAVAILABLE, "%s", why);
}

bool loop_keep_waiting(struct loop_job *job)
{
    if (!job->wants_to_leave)
        return true;
    if (job->failure.code == GF_OK)
        job->cause = CAUSE_LEAVE;
    return loop_fail(job, GF_CLIENT_CANCELLED, "the worker leaves");
}

void loop_forget_failure(struct loop_job *job)
{
    report_ok(&job->failure);
    job->cause = CAUSE_FINAL;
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
    const bool has_waited = op_pause(job->client, ms);
    if (!has_waited || is_shut_down(job->given))
        return loop_fail(job, GF_CLIENT_CANCELLED, "the wait for the server was cancelled");
    return true;
}

bool loop_wait_unwatched(struct loop_job *job, gf_op *const *ops, size_t n, uint32_t ms)
{
    size_t index;
    if (is_shut_down(job->given)) /* the program cannot reach the loop's own handle */
        gf_shutdown(job->client);
    return gf_op_wait_any_for(ops, n, ms, &index, NULL) != GF_DEADLINE_EXCEEDED;
}

bool loop_wait_any(struct loop_job *job, gf_op *const *ops, size_t n, uint64_t until_ms)
{
    for (uint64_t now_ms = clock_now_ms(); now_ms < until_ms; now_ms = clock_now_ms()) {
        if (job->watch != NULL) {
            if (!job->watch(job))
                return false;
        }
        /* A slice of just SLICE_MS would end before the wait asks for an interrupt. */
        const uint32_t slice_ms = (uint32_t)MIN(until_ms - now_ms, SLICE_MS + SLICE_MS / 4);
        if (loop_wait_unwatched(job, ops, n, slice_ms))
            break;
    }
    return true;
}

gf_code loop_wait(struct loop_job *job, gf_code submitted, gf_op *op, gf_error *error)
{
    if (submitted != GF_OK)
        return submitted;
    if (!gf_op_test(op)) {
        if (!loop_wait_any(job, &op, 1, NEVER))
            return report_copy(error, &job->failure);
    }
    return gf_op_wait(op, error);
}

gf_code loop_submit(struct loop_job *job, struct link *link, Gradfold__V1__Request *message,
                    gf_op **op, gf_error *error)
{
    /* Without the id, the request could reach a new run that has taken the job's name. */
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
