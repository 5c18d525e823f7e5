/* gf_checkpoint_read(): finds the newest checkpoint of a job on any of its servers.
 *
 * A former coordinator keeps its last checkpoint. A backup must not go back to that one while the
 * current coordinator is down. So the read fails if a newer checkpoint may exist, or if the
 * checkpoint lacks steps that the job had done when the read began. */
#include <inttypes.h>
#include <stdlib.h>
#include <sys/param.h>

#include "elastic/servers/addresses.h"
#include "elastic/servers/checkpoints.h"
#include "elastic/servers/health_checks.h"
#include "elastic/servers/joining.h"
#include "gradfold/witnessed.h"
#include "link/clock.h"
#include "link/report.h"

enum {
    POLL_MS = 125
};

#define OLDER_ADVICE "To read it anyway, use --allow-older (allow_older in C and Python)"

struct owned_checkpoint {
    gf_checkpoint checkpoint; /* first */
    struct loaded_checkpoint loaded;
};

/* finish() has ended the job for good, also if a group that was cut off has come further. */
static bool is_newer(const struct checkpoint_head *a, const struct checkpoint_head *b)
{
    if (a->is_finish != b->is_finish)
        return a->is_finish;
    return a->position.step != b->position.step ? a->position.step > b->position.step
                                                : a->is_result > b->is_result;
}

/* NULL: no server that answers has a checkpoint. */
static struct server_view *server_with_newest(const struct loop_job *job)
{
    struct server_view *best = NULL;
    server_each (server, job->servers) {
        if (server_live_run(job, server) == 0 || !server->report.checkpoint.exists)
            continue;
        if (best == NULL || is_newer(&server->report.checkpoint, &best->report.checkpoint))
            best = server;
    }
    return best;
}

static bool fail_without_checkpoint(struct loop_job *job)
{
    const struct server_view *absent = servers_find_absent(job);
    gf_error fault;
    if (absent == NULL)
        return loop_fail(job, GF_NOT_FOUND,
                         "there is no job '%s' with a checkpoint of an elastic loop", job->name);
    server_fault(job, absent, &fault);
    if (absent->state == SERVER_REFUSES)
        return loop_fail_with(job, &fault);
    return loop_fail(job, GF_UNAVAILABLE,
                     "no server that answers has a checkpoint of job '%s', but an unresponsive one "
                     "may have it: %s",
                     job->name, fault.message);
}

static bool check_is_newest(struct loop_job *job, const struct checkpoint_head *head)
{
    const struct server_view *absent = servers_find_absent(job);
    gf_error fault;
    server_each (server, job->servers)
        if (!head->is_finish && server_live_run(job, server) != 0 &&
            server->report.saved_step > head->position.step)
            return loop_fail(job, GF_UNAVAILABLE,
                             "job '%s' has saved step %" PRIu64
                             ", but the newest checkpoint on the "
                             "servers that answer is of step %" PRIu64 ". " OLDER_ADVICE,
                             job->name, server->report.saved_step, head->position.step);
    if (absent == NULL || head->is_result) /* no server can have a checkpoint after the result */
        return true;
    server_fault(job, absent, &fault);
    return loop_fail(job, GF_UNAVAILABLE,
                     "the checkpoint of step %" PRIu64
                     " may not be the newest of job '%s', because "
                     "a server is missing (%.200s). " OLDER_ADVICE,
                     head->position.step, job->name, fault.message);
}

static void log_if_copies_differ(struct loop_job *job, const struct checkpoint_head *head)
{
    server_each (server, job->servers) {
        const struct checkpoint_head *other = &server->report.checkpoint;
        const bool has_same_step = other->exists && other->position.step == head->position.step;
        if (server_live_run(job, server) != 0 && has_same_step && other->hash != head->hash)
            loop_log(job, true,
                     "%s and %s have different checkpoints of step %" PRIu64
                     ". The checkpoint of the first server is read",
                     job->control->text, server->control->text, head->position.step);
    }
}

/* The highest step of the servers that coordinate responsive workers. 0: there are none. */
static uint64_t live_step(const struct loop_job *job)
{
    uint64_t step = 0;
    server_each (server, job->servers)
        if (server_live_run(job, server) != 0 && server->report.workers > 0)
            step = MAX(step, server->report.steps_done);
    return step;
}

/* A member that does not train cannot know how far the other members have come. */
static bool check_member_is_current(struct loop_job *job, const struct server_view *source,
                                    const struct checkpoint_head *head)
{
    const gf_stage stage = source->report.stage;
    const bool is_idle_member = stage != GF_STAGE_ABSENT && stage < GF_STAGE_JOINED;
    if (!is_idle_member || head->is_result || live_step(job) > 0)
        return true;
    return loop_fail(job, GF_UNAVAILABLE,
                     "this member has only the unfinished checkpoint of step %" PRIu64
                     " of job '%s', and other members may have continued. " OLDER_ADVICE,
                     head->position.step, job->name);
}

/* The steps that the job has done. A former coordinator may know of steps that live workers have
 * not repeated yet, so it counts only if there are no such workers. */
static uint64_t current_step(const struct loop_job *job)
{
    uint64_t step = live_step(job);
    if (step > 0)
        return step;
    server_each (server, job->servers)
        if (server_live_run(job, server) != 0)
            step = MAX(step, server->report.steps_done);
    return step;
}

static bool check_has_steps(struct loop_job *job, const struct checkpoint_head *head, uint64_t done)
{
    if (head->position.step >= done || head->is_finish)
        return true;
    return loop_fail(job, GF_UNAVAILABLE,
                     "job '%s' has done %" PRIu64 " steps, but no worker answers that could save "
                     "them. Its checkpoint is of step %" PRIu64 ". " OLDER_ADVICE,
                     job->name, done, head->position.step);
}

/* Asks the workers for a checkpoint of the current step, and waits for it while they live. */
static bool await_current_step(struct loop_job *job)
{
    const uint64_t wanted = job->servers->wanted_step = live_step(job);
    const uint64_t begun_ms = clock_now_ms();
    for (;;) {
        const struct server_view *source = server_with_newest(job);
        const struct checkpoint_head *head = source != NULL ? &source->report.checkpoint : NULL;
        const bool is_saved = head != NULL && (head->position.step >= wanted || head->is_finish);
        const bool can_be_saved = wanted > 0 && live_step(job) >= wanted;
        if (is_saved || !can_be_saved)
            return true;
        if (clock_now_ms() - begun_ms > job->given->call_timeout_ms)
            return loop_fail(job, GF_DEADLINE_EXCEEDED,
                             "the workers of job '%s' have not saved step %" PRIu64
                             " in time. Raise "
                             "the timeout, or take the last checkpoint with --allow-older",
                             job->name, wanted);
        if (!loop_pause(job, POLL_MS))
            return false;
        if (!health_checks_run_all(job))
            return false;
    }
}

static bool ask_servers(struct loop_job *job)
{
    if (!addresses_open(job))
        return false;
    if (!health_checks_run_all(job))
        return false;
    return job_find_run(job);
}

static bool read_newest(struct loop_job *job, bool allow_older, struct loaded_checkpoint *to)
{
    if (!ask_servers(job))
        return false;
    const uint64_t done = current_step(job);
    if (!allow_older) {
        if (!await_current_step(job))
            return false;
    }
    struct server_view *source = server_with_newest(job);
    if (source == NULL)
        return fail_without_checkpoint(job);
    servers_set_target(job, source);
    if (!checkpoint_load(job, &(struct packed_state){0}, to))
        return false;
    if (!to->head.exists)
        return fail_without_checkpoint(job);
    log_if_copies_differ(job, &to->head);
    if (allow_older)
        return true;
    if (!check_member_is_current(job, source, &to->head))
        return false;
    if (!check_is_newest(job, &to->head))
        return false;
    return check_has_steps(job, &to->head, done);
}

gf_code gf_checkpoint_read(gf_client *client, const char *name, const char *subtree,
                           bool allow_older, gf_checkpoint **checkpoint, gf_error *error)
{
    struct loop_job job = {.name = (char *)(uintptr_t)name, .given = client};
    if (name == NULL)
        return report(error, GF_INVALID_ARGUMENT, "cannot read a checkpoint: job is NULL");
    struct owned_checkpoint *made = calloc(1, sizeof *made);
    if (made == NULL)
        return report(error, GF_CLIENT_NO_MEMORY, "no memory for a checkpoint");
    made->loaded.subtree = subtree;
    if (read_newest(&job, allow_older, &made->loaded)) {
        made->checkpoint =
            (gf_checkpoint){made->loaded.head.position.step, made->loaded.packed.state};
        *checkpoint = &made->checkpoint;
    } else {
        gf_checkpoint_free(&made->checkpoint);
    }
    addresses_close(&job);
    return report_copy(error, &job.failure);
}

const char *gf_checkpoint_witness(const gf_checkpoint *checkpoint)
{
    const char *text = ((const struct owned_checkpoint *)checkpoint)->loaded.witness.text;
    return text[0] != '\0' ? text : NULL;
}

gf_code gf_checkpoint_is_result(gf_client *client, const char *name, bool *is_result,
                                gf_error *error)
{
    struct loop_job job = {.name = (char *)(uintptr_t)name, .given = client};
    if (name == NULL)
        return report(error, GF_INVALID_ARGUMENT, "cannot find a checkpoint: job is NULL");
    if (ask_servers(&job)) {
        const struct server_view *source = server_with_newest(&job);
        if (source != NULL)
            *is_result = source->report.checkpoint.is_result;
        else
            fail_without_checkpoint(&job);
    }
    addresses_close(&job);
    return report_copy(error, &job.failure);
}

void gf_checkpoint_free(gf_checkpoint *checkpoint)
{
    struct owned_checkpoint *owned = (struct owned_checkpoint *)checkpoint;
    if (owned == NULL)
        return;
    packed_state_free(&owned->loaded.packed);
    packed_state_free(&owned->loaded.index);
    free(owned);
}
