#include "elastic/result.h"

#include "elastic/folder.h"
#include "elastic/health_checks.h"
#include "elastic/recovery.h"
#include "elastic/user_state.h"

static bool lacks_result(const struct server_view *server, const struct checkpoint_head *result)
{
    const struct checkpoint_head *its = &server->report.checkpoint;
    return its->is_result < result->is_result || its->position.step < result->position.step ||
           its->is_finish < result->is_finish || its->non_finite > result->non_finite;
}

/* A copy that fails costs only redundancy. */
static void copy_result_to(gf_loop *loop, struct server_view *server, struct packed_state *view)
{
    struct loop_job *job = &loop->job;
    struct checkpoint_head head = loop->loaded;
    if ((view->n_blobs == 0 && !user_state_view(loop, view)) || view->hash != head.hash)
        return;
    servers_set_target(job, server);
    if (checkpoint_put(job, WANT(COPY), view, &head) || job->cause == CAUSE_FINAL ||
        job->cause == CAUSE_LEAVE)
        return;
    loop_log(job, true, "%s gets no copy of the result: %s", server->control->text,
             job->failure.message);
    loop_forget_failure(job);
}

static bool replicate_result(gf_loop *loop)
{
    struct loop_job *job = &loop->job;
    struct packed_state view = {0};
    job->servers->use = USE_COPYING;
    if (!health_checks_run_all(job))
        return false;
    servers_note_progress(job);
    server_each (server, job->servers)
        if (!loop_has_failed(loop) && server_is_usable(job, server) &&
            lacks_result(server, &loop->loaded))
            copy_result_to(loop, server, &view);
    servers_set_target(job, job->servers->coordinator);
    packed_state_free(&view);
    return !loop_has_failed(loop);
}

/* Afterwards no server waits for this worker, and the last worker's shards are deleted. */
static bool leave_servers(gf_loop *loop)
{
    loop->is_joined = false;
    loop->job.servers->use = USE_ENDING;
    return health_checks_run_all(&loop->job);
}

static bool copy_checkpoint_to_folder(gf_loop *loop)
{
    struct packed_state view = {0};
    if (loop->work.is_leaving) /* the coordinator has ordered a file from one worker */
        return true;
    if (loop->folder != NULL && loop->loaded.exists && user_state_view(loop, &view) &&
        view.hash == loop->loaded.hash &&
        !folder_write(loop, &view.state, loop->loaded.is_finish, WRITE_LAST))
        loop_log(&loop->job, true,
                 "only the servers may have step %" PRIu64
                 " of job '%s'. Keep their state directories. Repair the checkpoint folder and run "
                 "a worker again, or use `gradfoldctl export`",
                 loop->job.position.step, loop->job.name);
    packed_state_free(&view);
    return !loop_has_failed(loop);
}

bool result_finalize(gf_loop *loop, bool *is_final)
{
    struct loop_job *job = &loop->job;
    const struct checkpoint_head *newest = &loop->work.newest;
    *is_final = true;
    if (!loop->loaded.is_finish) {
        if (!recovery_sync(loop, WANT(RESULT)))
            return false;
        if (recovery_has_fetched(loop)) {
            *is_final = false;
            return user_state_take_fetched(loop);
        }
        if (newest->position.step == job->position.step) /* other workers may plan more steps */
            loop->loaded = *newest;
    }
    if (job->client == NULL)
        return copy_checkpoint_to_folder(loop);
    step_cancel(job, &loop->work);
    const bool has_saved_to_leave =
        loop->work.is_leaving && loop->loaded.exists && loop->own_saved_step == job->position.step;
    return (!(loop->loaded.is_result || has_saved_to_leave) || replicate_result(loop)) &&
           leave_servers(loop) && copy_checkpoint_to_folder(loop);
}
