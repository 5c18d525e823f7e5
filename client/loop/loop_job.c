#include "loop/loop_job.h"

#include <stdarg.h>
#include <stdio.h>
#include <sys/param.h>

#include "lib/client.h"
#include "lib/spec.h"
#include "link/clock.h"
#include "link/report.h"

enum {
    SILENT_MS = 3000, /* a restart of the server is over sooner */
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

bool loop_fail_for_memory(struct loop_job *job)
{
    return loop_fail(job, GF_CLIENT_NO_MEMORY, "no memory for the elastic loop");
}

bool loop_fail_as_vanished(struct loop_job *job)
{
    return loop_fail(job, GF_NOT_FOUND,
                     "cannot go on with job '%s': it was deleted, or the server has lost its state "
                     "directory. A new worker would begin at step 0",
                     job->name);
}

void loop_say(struct loop_job *job, bool is_warning, const char *format, ...)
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

bool loop_may_say(struct loop_job *job, enum remark remark)
{
    const bool is_new = (job->said & remark) == 0;
    job->said |= remark;
    return is_new;
}

static void say_if_server_is_away(struct loop_job *job)
{
    gf_error trouble = {0};
    pthread_mutex_lock(&job->client->lock);
    const struct link *link = client_link(job->client, job->name, NULL);
    if (link->state != LINK_READY)
        trouble = link->trouble;
    pthread_mutex_unlock(&job->client->lock);
    if (trouble.code != GF_OK && loop_may_say(job, REMARK_NO_SERVER))
        loop_say(job, true, "waiting for the server, without a limit: %s", trouble.message);
}

uint32_t loop_timeout_ms(const struct loop_job *job)
{
    return job->is_patient ? GF_NO_TIMEOUT : GF_DEFAULT_TIMEOUT;
}

bool attempt_next(struct loop_job *job, struct attempt *attempt)
{
    if (attempt->count++ == 0) {
        attempt->timeout_ms = job->is_patient ? SILENT_MS : GF_DEFAULT_TIMEOUT;
        return true;
    }
    if (attempt->error.code != GF_DEADLINE_EXCEEDED || !job->is_patient)
        return false;
    if (loop_may_say(job, REMARK_NO_SERVER))
        loop_say(job, true, "waiting for the server, without a limit: %s", attempt->error.message);
    attempt->timeout_ms = GF_NO_TIMEOUT;
    return true;
}

void loop_wait_any(struct loop_job *job, gf_op *const *ops, size_t n, uint64_t until_ms)
{
    size_t index;
    for (uint64_t now_ms = clock_now_ms(); now_ms < until_ms; now_ms = clock_now_ms()) {
        const uint32_t slice_ms = (uint32_t)MIN(until_ms - now_ms, SILENT_MS);
        if (gf_op_wait_any_for(ops, n, slice_ms, &index, NULL) != GF_DEADLINE_EXCEEDED)
            return;
        if (slice_ms == SILENT_MS && job->is_patient)
            say_if_server_is_away(job);
    }
}

gf_code loop_wait(struct loop_job *job, gf_code submitted, gf_op *op, gf_error *error)
{
    if (submitted != GF_OK)
        return submitted;
    loop_wait_any(job, &op, 1, NEVER);
    return gf_op_wait(op, error);
}

bool loop_describe(struct loop_job *job, gf_job **main)
{
    struct attempt attempt = {0};
    while (attempt_next(job, &attempt))
        gf_job_describe(job->client, job->name, NULL, attempt.timeout_ms, main, &attempt.error);
    if (attempt.error.code == GF_NOT_FOUND && job->id != 0)
        return loop_fail_as_vanished(job);
    if (attempt.error.code != GF_OK)
        return loop_fail_with(job, &attempt.error);
    if (job->id == 0 || gf_job_id(*main) == job->id)
        return true;
    gf_job_free(*main);
    return loop_fail_as_vanished(job);
}

/* All parts have the number 0, so they lie on one server of a list. */
gf_code loop_create_part(struct loop_job *job, gf_spec *spec, const char *part_name, bool *created,
                         gf_job **part, gf_error *error)
{
    struct attempt attempt = {0};
    if (spec == NULL)
        return report(error, GF_CLIENT_NO_MEMORY, "no memory for a spec");
    spec_set_elastic(spec);
    if (part_name != NULL)
        gf_spec_set_part(spec, &(gf_part){.name = part_name}, true);
    while (attempt_next(job, &attempt))
        gf_job_create(job->client, spec, attempt.timeout_ms, created, part, &attempt.error);
    gf_spec_free(spec);
    return report_copy(error, &attempt.error);
}
