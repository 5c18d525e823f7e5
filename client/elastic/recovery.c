#include "elastic/recovery.h"

#include <sys/param.h>

#include "elastic/diagnostics.h"
#include "elastic/failover.h"
#include "elastic/folder.h"
#include "elastic/joining.h"
#include "elastic/user_state.h"
#include "link/clock.h"

enum {
    RETRY_MS_MIN = 10,
    RETRY_MS_MAX = 2000,
    WAITS_BEFORE_LOG = 5,       /* a claim waits for about a second */
    DISK_BYTES_PER_MS = 100000, /* a slow disk in a cloud */
    PUSHES_IN_TIMEOUT = 3
};

/* -- Joining ----------------------------------------------------------------------------------- */

static bool begin_run(gf_loop *loop)
{
    struct packed_state view = {0};
    const bool is_ok =
        user_state_view(loop, &view) &&
        job_begin_run(&loop->job, loop->args.first_step, &view, &loop->check.has_contributed);
    packed_state_free(&view);
    return is_ok;
}

/* The servers are checked again after a run has begun, because two may have begun at once. */
static bool join_job(gf_loop *loop, bool may_begin)
{
    struct loop_job *job = &loop->job;
    while (!loop->is_joined) {
        bool rejoins = false;
        if (!job_join(job, may_begin) || (may_begin && !folder_resume(loop, &rejoins)))
            return false;
        if (rejoins)
            continue;
        if (!job->has_state &&
            !(job->run == 0 ? begin_run(loop) : job_check_spec(job, &loop->work.layout)))
            return false;
        loop->is_joined = job->run != 0;
    }
    return true;
}

static bool survive_refusal(struct loop_job *job)
{
    failover_exclude_refuser(job);
    if (servers_have_usable(job))
        return true;
    if (!job_outwaits(job, job->failure.code))
        return false;
    if (loop_log_once(job, TOPIC_REFUSED))
        loop_log(job, true,
                 "waiting for the server, without a limit, because this worker has a trained "
                 "state: %s",
                 job->failure.message);
    return true;
}

/* Takes back a failure that a server has caused. False: the failure stays. */
static bool clear_failure(gf_loop *loop)
{
    struct loop_job *job = &loop->job;
    const uint32_t pause_ms = loop->retry_ms;
    if (job->cause == CAUSE_FINAL || job->cause == CAUSE_LEAVE ||
        (job->cause == CAUSE_REFUSAL && !survive_refusal(job)))
        return false;
    loop_forget_failure(job);
    step_cancel(job, &loop->work);
    loop->is_joined = false;
    loop->retry_ms = MIN(MAX(2 * pause_ms, RETRY_MS_MIN), RETRY_MS_MAX);
    return pause_ms == 0 ||
           ((pause_ms < RETRY_MS_MAX || loop_keep_waiting(job)) && loop_pause(job, pause_ms));
}

/* A server may show no progress while it syncs a large checkpoint, or behind a proxy's buffer. */
static void adapt_timeout(gf_loop *loop)
{
    const uint64_t push_ms = whole_ms(recent_times_usual(&loop->work.uploads.assignment_times));
    const uint64_t ms = MAX(loop->state_bytes / DISK_BYTES_PER_MS, PUSHES_IN_TIMEOUT * push_ms);
    loop->job.servers->timeout_ms = (uint32_t)MIN(MAX(ms, TIMEOUT_MS_MIN), TIMEOUT_MS_MAX);
}

/* -- Loading ----------------------------------------------------------------------------------- */

/* A worker never goes back, except to the result of finish(). Within a step it needs a later
 * checkpoint, because the program will not get the same step again. */
static bool is_forward(const struct loop_job *job, const struct checkpoint_head *head,
                       Gradfold__V1__Want want)
{
    return head->exists && (!job->has_state || head->is_finish ||
                            head->position.step >= job->position.step + (want == WANT(RESUME)));
}

/* Should the worker load this checkpoint of a different server, without asking its coordinator? */
static bool is_ahead_of_coordinator(const gf_loop *loop, const struct checkpoint_head *head,
                                    Gradfold__V1__Want want)
{
    const struct loop_job *job = &loop->job;
    const struct checkpoint_head *local = &job->servers->coordinator->report.checkpoint;
    if (!head->exists || local->is_finish || head->is_finish)
        return head->is_finish && !local->is_finish;
    if (local->exists && local->position.step >= head->position.step)
        return false;
    if (!job->has_state)
        return true;
    if (want == WANT(RESULT))
        return head->is_result && head->position.step == job->position.step && !loop->loaded.exists;
    return head->position.step > job->position.step;
}

/* NULL: no server is ahead of the coordinator. */
static struct server_view *server_ahead(const gf_loop *loop, Gradfold__V1__Want want)
{
    struct server_view *best = NULL;
    server_each (server, loop->job.servers) {
        const struct checkpoint_head *head = &server->report.checkpoint;
        if (server_is_usable(&loop->job, server) && is_ahead_of_coordinator(loop, head, want) &&
            (best == NULL || head->position.step > best->report.checkpoint.position.step))
            best = server;
    }
    return best;
}

/* The worker keeps its own state meanwhile, which may be the only good copy. That state only
 * supplies blobs with the right hashes, so it may also be read within a step. */
static bool fetch_checkpoint(gf_loop *loop, struct server_view *source, Gradfold__V1__Want want,
                             struct packed_state *own)
{
    struct loop_job *job = &loop->job;
    step_free_sums(&loop->work);
    servers_set_target(job, source);
    if ((own->n_blobs > 0 || user_state_view(loop, own)) &&
        checkpoint_load(job, own, &loop->fetched) && is_forward(job, &loop->fetched.head, want)) {
        servers_set_target(job, job->servers->coordinator);
        diagnose_replacement(loop, own, want != WANT(RESUME));
        return true;
    }
    loop->fetched.head.exists = false;
    packed_state_free(&loop->fetched.packed);
    return loop_fail_as_loss(job, "the server has lost its checkpoint");
}

/* -- Orders ------------------------------------------------------------------------------------ */

/* A state that was just loaded counts as equal to its checkpoint. Otherwise a program that does not
 * give back the same bytes would load it again and again. */
static struct state_digest digest_of_loaded(const gf_loop *loop, Gradfold__V1__Want want)
{
    return (struct state_digest){loop->loaded.exists && want != WANT(RESUME), loop->loaded.hash,
                                 loop->non_finite};
}

static bool hash_state(gf_loop *loop, Gradfold__V1__Want want, struct packed_state *view,
                       struct state_digest *digest)
{
    if (want != WANT(STEP) && want != WANT(RESULT))
        return loop_fail(&loop->job, GF_CLIENT_PROTOCOL,
                         "the server asks for a checkpoint out of turn");
    if (view->n_blobs == 0) {
        const uint64_t begun_us = clock_now_us();
        if (!user_state_view(loop, view))
            return false;
        loop->hash_us = clock_now_us() - begun_us;
    }
    if (want == WANT(RESULT))
        diagnose_last_state(loop, view);
    else
        diagnose_missing_file(loop, view);
    *digest = (struct state_digest){true, view->hash, view->non_finite};
    loop->non_finite = view->non_finite;
    loop->state_bytes = view->bytes;
    adapt_timeout(loop);
    return true;
}

static bool save_state(gf_loop *loop, const struct packed_state *view)
{
    const uint64_t begun_us = clock_now_us();
    if (!checkpoint_save(&loop->job, loop->job.position.step, view))
        return false;
    loop->work.save_ms = whole_ms(clock_now_us() - begun_us + loop->hash_us + 1);
    loop->own_saved_step = loop->job.position.step;
    return true;
}

/* What the worker waits for may be on a server that has restarted, or on one whose address is hidden
 * by an old connection to a different server. Then two addresses seem to have the same server. */
static bool reconsider_servers(gf_loop *loop)
{
    struct loop_job *job = &loop->job;
    bool has_duplicate = false;
    servers_note_progress(job);
    server_each (server, job->servers)
        has_duplicate |= server->state == SERVER_DUPLICATE;
    if (!job->has_state && loop->folder != NULL && !loop->work.newest.exists)
        loop_fail_as_loss(job, "the checkpoint folder may have a file by now");
    if (has_duplicate && !job->has_state && !loop->work.newest.exists)
        server_each (server, job->servers)
            call_disconnect(job->client, server->control);
    return !loop_has_failed(loop);
}

/* The last state goes to the folder before its upload. The machines may have only seconds left, and
 * an engine may end them all when the first worker has the result. */
static bool writes_file_now(const gf_loop *loop, Gradfold__V1__Want want, Gradfold__V1__Order order,
                            const struct packed_state *view)
{
    return order == ORDER(WRITE) || (order == ORDER(SAVE) && want == WANT(RESULT) &&
                                     view->non_finite <= loop->work.newest.non_finite);
}

/* view: empty, or a view of the state */
static bool follow_orders(gf_loop *loop, Gradfold__V1__Want want, struct packed_state *view)
{
    struct loop_job *job = &loop->job;
    struct state_digest digest = digest_of_loaded(loop, want);
    adapt_timeout(loop);
    if (want == WANT(STATE) && job->has_state) /* from the checkpoint folder */
        return true;
    for (unsigned waits = 0;;) {
        struct server_view *source = server_ahead(loop, want);
        Gradfold__V1__Order order;
        if (source != NULL)
            return fetch_checkpoint(loop, source, want, view);
        if (!step_ask(job, &loop->work, want, digest, &order))
            return false;
        if (order == ORDER(LOAD))
            return fetch_checkpoint(loop, job->servers->coordinator, want, view);
        if (want != WANT(STATE) && order == (want == WANT(RESULT) ? ORDER(DONE) : ORDER(START))) {
            diagnose_kept_state(loop, digest);
            return true;
        }
        if ((order == ORDER(HASH) || order == ORDER(SAVE) || order == ORDER(WRITE)) &&
            !hash_state(loop, want, view, &digest))
            return false;
        if (writes_file_now(loop, want, order, view))
            folder_write(loop, &view->state, loop->work.is_finish,
                         order == ORDER(SAVE)   ? WRITE_BEFORE_UPLOAD
                         : want == WANT(RESULT) ? WRITE_LAST
                                                : WRITE_ORDERED);
        if (loop_has_failed(loop))
            return false;
        if (order == ORDER(SAVE) && !save_state(loop, view))
            return false;
        if (order == ORDER(CONTINUE) && ++waits == WAITS_BEFORE_LOG)
            diagnose_wait(loop);
        /* A worker that has voted stays until the vote ends, because it may have to save. */
        const bool may_give_up = want != WANT(RESULT) && view->n_blobs == 0;
        if (waits >= WAITS_BEFORE_LOG && may_give_up && !loop_keep_waiting(job))
            return false;
        if (order == ORDER(CONTINUE) && waits % WAITS_BEFORE_LOG == 0 && !reconsider_servers(loop))
            return false;
    }
}

bool recovery_sync(gf_loop *loop, Gradfold__V1__Want want)
{
    bool is_ok = false;
    while (!is_ok && (!loop_has_failed(loop) || clear_failure(loop))) {
        struct packed_state view = {0};
        is_ok = join_job(loop, want == WANT(STATE)) &&
                follow_orders(loop, loop->job.has_state ? want : WANT(STATE), &view);
        packed_state_free(&view);
    }
    return is_ok;
}
