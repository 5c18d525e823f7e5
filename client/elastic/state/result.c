#include "elastic/state/result.h"

#include "elastic/servers/health_checks.h"
#include "elastic/state/folder.h"
#include "elastic/state/recovery.h"
#include "elastic/state/user_state.h"

/* A checkpoint of the same step is not enough if it lacks the mark of the end. A worker that finds
 * only that server would then train on. */
static bool lacks_result(const struct server_view *server, const struct checkpoint_head *result)
{
    const struct checkpoint_head *its = &server->report.checkpoint;
    const bool lacks_end = its->is_result < result->is_result || its->is_finish < result->is_finish;
    return lacks_end || its->position.step < result->position.step ||
           its->non_finite > result->non_finite;
}

/* view: empty, or a view of the state */
static void copy_result_to(gf_loop *loop, struct server_view *server, struct packed_state *view)
{
    struct loop_job *job = &loop->job;
    struct checkpoint_head head = loop->loaded;
    if (view->n_blobs == 0) {
        if (!user_state_view(loop, view))
            return;
    }
    if (view->hash != head.hash) /* a copy has no vote, so only the winner's bytes may travel */
        return;
    servers_set_target(job, server);
    if (checkpoint_put(job, WANT(COPY), view, &head))
        return;
    if (job->cause == CAUSE_FINAL || job->cause == CAUSE_LEAVE)
        return;
    /* The server's fault costs only redundancy, and must not fail a training that is over. */
    loop_log(job, true, "%s gets no copy of the result: %s", server->control->text,
             job->failure.message);
    loop_forget_failure(job);
}

/* A member says whether it stays. Of other servers, no worker knows that. */
static bool job_goes_on(const struct loop_job *job)
{
    server_each (server, job->servers) {
        const bool stays = server->report.stage >= GF_STAGE_JOINED;
        if (server_is_usable(job, server) && stays && server->report.workers > 0)
            return true;
    }
    return false;
}

/* The order in which a worker serves the servers. */
enum copy_turn {
    TURN_OWN_MACHINE,
    TURN_OTHER_MACHINE,
    /* By then, most have the state from their own workers, and answer that they need no copy. */
    TURN_LEAVING_MEMBER
};

static enum copy_turn turn_of(const struct loop_job *job, const struct server_view *server)
{
    if (server_is_local(job, server))
        return TURN_OWN_MACHINE;
    return server->report.stage == GF_STAGE_LEAVING ? TURN_LEAVING_MEMBER : TURN_OTHER_MACHINE;
}

/* A member's stage can change during a copy, so the order is fixed first. */
static void copy_result_in_turns(gf_loop *loop, enum copy_turn last, struct packed_state *view)
{
    struct loop_job *job = &loop->job;
    struct server_view *ordered[SERVERS_MAX];
    size_t n = 0;
    for (enum copy_turn turn = TURN_OWN_MACHINE; turn <= last; turn++)
        server_each (server, job->servers)
            if (turn_of(job, server) == turn && n < SERVERS_MAX)
                ordered[n++] = server;
    for (size_t i = 0; i < n && !loop_has_failed(loop); i++)
        if (server_is_usable(job, ordered[i]) && lacks_result(ordered[i], &loop->loaded))
            copy_result_to(loop, ordered[i], view);
}

static bool replicate_result(gf_loop *loop, bool serves_other_machines)
{
    struct loop_job *job = &loop->job;
    struct packed_state view = {0};
    job->servers->use = USE_COPYING;
    if (!health_checks_run_all(job))
        return false;
    servers_note_progress(job);
    if (!loop->loaded.is_result && job_goes_on(job)) /* the copies would only delay the worker */
        return true;
    copy_result_in_turns(loop, serves_other_machines ? TURN_LEAVING_MEMBER : TURN_OWN_MACHINE,
                         &view);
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

static void warn_of_missing_file(gf_loop *loop)
{
    loop_log(&loop->job, true,
             "only the servers may have step %" PRIu64
             " of job '%s'. Keep their state directories. Repair the checkpoint folder and run a "
             "worker again, or use `gradfoldctl export`",
             loop->job.position.step, loop->job.name);
}

static void write_result_file(gf_loop *loop, const struct packed_state *view)
{
    if (view->hash != loop->loaded.hash) /* the file must have the state that has won the vote */
        return;
    if (!folder_write(loop, &view->state, loop->loaded.is_finish, WRITE_LAST))
        warn_of_missing_file(loop);
}

/* The saver has tried that before. But its write may have failed, or it has no folder. */
static bool copy_result_to_folder(gf_loop *loop)
{
    struct packed_state view = {0};
    if (loop->folder == NULL || !loop->loaded.exists)
        return !loop_has_failed(loop);
    if (loop->work.is_leaving) { /* the coordinator has ordered a file from one worker */
        if (loop->folder->has_failed)
            warn_of_missing_file(loop);
        return true;
    }
    if (user_state_view(loop, &view))
        write_result_file(loop, &view);
    packed_state_free(&view);
    return !loop_has_failed(loop);
}

bool result_finalize(gf_loop *loop, bool *is_final)
{
    struct loop_job *job = &loop->job;
    const struct checkpoint_head *newest = &loop->work.newest;
    *is_final = true;
    if (!loop->loaded.is_finish) { /* the result of finish() needs no further vote */
        if (!recovery_sync(loop, WANT(RESULT)))
            return false;
        if (recovery_has_fetched(loop)) {
            *is_final = false;
            return user_state_take_fetched(loop);
        }
        if (folder_has_shown_result(loop)) {
            *is_final = false;
            return folder_load_result(loop);
        }
        if (newest->position.step == job->position.step) /* other workers may plan more steps */
            loop->loaded = *newest;
    }
    if (job->client == NULL) /* the program has left its loop before, and so its servers */
        return copy_result_to_folder(loop);
    step_cancel(job, &loop->work);

    /* No worker may be left to recover this state if the coordinator is lost. So each server gets
     * a copy. Of several workers that leave, each serves its own machine, and the saver the rest. */
    const bool is_saver = loop->own_saved_step == job->position.step;
    if (loop->loaded.is_result || (loop->work.is_leaving && loop->loaded.exists)) {
        if (!replicate_result(loop, loop->loaded.is_result || is_saver))
            return false;
    }
    if (!leave_servers(loop))
        return false;
    return copy_result_to_folder(loop);
}
