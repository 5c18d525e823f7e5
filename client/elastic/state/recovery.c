#include "elastic/state/recovery.h"

#include <sys/param.h>

#include "base/body_hash.h"
#include "elastic/servers/failover.h"
#include "elastic/servers/joining.h"
#include "elastic/state/diagnostics.h"
#include "elastic/state/folder.h"
#include "elastic/state/user_state.h"
#include "elastic/state/witness.h"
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
    bool is_ok = user_state_view(loop, &view);
    if (is_ok)
        is_ok =
            job_begin_run(&loop->job, loop->args.first_step, &view, &loop->check.has_contributed);
    packed_state_free(&view);
    return is_ok;
}

/* For a worker without a state. It must not load the state of a job with other settings. */
static bool begin_or_check_run(gf_loop *loop)
{
    if (loop->job.run == 0)
        return begin_run(loop);
    return job_check_spec(&loop->job, &loop->work.layout);
}

/* The servers are checked again after a run has begun, because two may have begun at once. */
static bool join_job(gf_loop *loop, bool may_begin)
{
    struct loop_job *job = &loop->job;
    while (!loop->is_joined) {
        bool rejoins = false;
        if (!job_join(job, may_begin))
            return false;
        if (may_begin) { /* a job that no server knows may still be in the checkpoint folder */
            if (!folder_resume(loop, &rejoins))
                return false;
        }
        if (rejoins)
            continue;
        if (!job->has_state) {
            if (!begin_or_check_run(loop))
                return false;
        }
        loop->is_joined = job->run != 0;
    }
    return true;
}

/* Returns false if the refusal must end the worker. A worker with a trained state may have the only
 * copy of the model, so it waits until somebody repairs the server. */
static bool survive_refusal(struct loop_job *job)
{
    failover_exclude_refuser(job);
    /* A restarted server is excluded until the next step, which cannot come without any server. */
    if (!servers_have_usable(job))
        servers_note_progress(job);
    if (servers_have_usable(job))
        return true;
    if (!job_outwaits(job, job->failure.code))
        return false;
    if (loop_log_once(job, TOPIC_REFUSED))
        loop_log(
            job, true,
            "waiting for the server, with no timeout, because this worker has a trained state: %s",
            job->failure.message);
    return true;
}

/* The first retry comes at once, so that a failover is quick. Later ones back off, or a lasting
 * fault would make all workers flood their servers. */
static bool pause_before_retry(gf_loop *loop)
{
    const uint32_t pause_ms = loop->retry_ms;
    loop->retry_ms = MIN(MAX(2 * pause_ms, RETRY_MS_MIN), RETRY_MS_MAX);
    if (pause_ms == 0)
        return true;
    if (pause_ms == RETRY_MS_MAX) { /* a worker that leaves would otherwise retry for ever */
        if (!loop_keep_waiting(&loop->job))
            return false;
    }
    return loop_pause(&loop->job, pause_ms);
}

/* Takes back a failure that a server has caused. False: the failure stays. */
static bool clear_failure(gf_loop *loop)
{
    struct loop_job *job = &loop->job;
    if (job->cause == CAUSE_FINAL || job->cause == CAUSE_LEAVE)
        return false;
    if (job->cause == CAUSE_REFUSAL) {
        if (!survive_refusal(job))
            return false;
    }
    loop_forget_failure(job);
    step_cancel(job, &loop->work);
    loop->is_joined = false;
    return pause_before_retry(loop);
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
    if (!head->exists)
        return false;
    if (!job->has_state || head->is_finish)
        return true;
    if (want == WANT(RESUME))
        return head->position.step > job->position.step;
    return head->position.step >= job->position.step;
}

/* Should the worker load this checkpoint of a different server, without asking its coordinator?
 *
 * No server talks to another. So after a failover, only a former coordinator may have the newest
 * checkpoint, and the new one would let the workers compute those steps again. */
static bool is_ahead_of_coordinator(const gf_loop *loop, const struct checkpoint_head *head,
                                    Gradfold__V1__Want want)
{
    const struct loop_job *job = &loop->job;
    const struct checkpoint_head *local = &job->servers->coordinator->report.checkpoint;
    /* finish() has ended the job for good, also if other workers have come further since. */
    if (!head->exists || local->is_finish)
        return false;
    if (head->is_finish)
        return true;
    if (local->exists && local->position.step >= head->position.step)
        return false;
    if (!job->has_state)
        return true;
    /* A second vote on the result could give a second model. But a worker that has loaded the
     * result must not load it again and again. */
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
        if (!server_is_usable(&loop->job, server) || !is_ahead_of_coordinator(loop, head, want))
            continue;
        if (best == NULL || head->position.step > best->report.checkpoint.position.step)
            best = server;
    }
    return best;
}

static bool is_same_checkpoint(const struct checkpoint_head *a, const struct checkpoint_head *b)
{
    const bool has_same_position =
        a->position.step == b->position.step && a->position.lineage == b->position.lineage;
    const bool has_same_marks = a->is_result == b->is_result && a->is_finish == b->is_finish;
    return a->exists && b->exists && a->hash == b->hash && has_same_position && has_same_marks;
}

/* The own machine's server is nearest, and then those without a long path. A lot decides between
 * equal ones, so that many workers do not load through one link. */
static uint64_t distance_of(const struct loop_job *job, const struct server_view *server,
                            uint64_t seed)
{
    if (server_is_local(job, server))
        return 0;
    const uint32_t lot = (uint32_t)xxh3(&seed, sizeof seed, server->id);
    return (uint64_t)server_long_path_ms(job, server) << 32 | lot | 1;
}

/* Returns the nearest server that has this checkpoint. known: one that has it */
static struct server_view *nearest_copy(const struct loop_job *job, struct server_view *known,
                                        const struct checkpoint_head *head)
{
    const uint64_t seed = clock_now_us();
    struct server_view *nearest = known;
    server_each (server, job->servers) {
        const bool has_copy =
            server_is_usable(job, server) && is_same_checkpoint(&server->report.checkpoint, head);
        if (has_copy && distance_of(job, server, seed) < distance_of(job, nearest, seed))
            nearest = server;
    }
    return nearest;
}

/* The worker keeps its own state meanwhile, which may be the only good copy. That state only
 * supplies blobs with the right hashes, so it may also be read within a step. */
static bool fetch_checkpoint(gf_loop *loop, struct server_view *source, Gradfold__V1__Want want,
                             struct packed_state *own)
{
    struct loop_job *job = &loop->job;
    bool is_loaded = true;
    step_free_sums(&loop->work);
    servers_set_target(job, source);
    if (own->n_blobs == 0)
        is_loaded = user_state_view(loop, own);
    if (is_loaded)
        is_loaded = checkpoint_load(job, own, &loop->fetched);
    /* The server may have restarted with an old disk since it has offered its checkpoint. */
    if (is_loaded && is_forward(job, &loop->fetched.head, want)) {
        servers_set_target(job, job->servers->coordinator);
        diagnose_replacement(loop, own, want != WANT(RESUME));
        /* The diagnosis reads the state, which fails on a broken device. */
        if (!loop_has_failed(loop))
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
    /* Within a step, the program may have changed its state, and a worker that loaded such a
     * checkpoint would make that change twice. */
    if (want != WANT(STEP) && want != WANT(RESULT))
        return loop_fail(&loop->job, GF_CLIENT_PROTOCOL,
                         "the server asks for a checkpoint out of turn");
    if (view->n_blobs == 0) { /* one view serves the hash, the upload and the file */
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

/* The worker has waited for a while. What it needs may be on a server that is excluded because it
 * has restarted, or in the checkpoint folder by now. */
static bool reconsider_servers(gf_loop *loop)
{
    struct loop_job *job = &loop->job;
    bool has_duplicate = false;
    servers_note_progress(job);
    const bool lacks_any_state = !job->has_state && !loop->work.newest.exists;
    if (!lacks_any_state)
        return !loop_has_failed(loop);
    if (loop->folder != NULL)
        loop_fail_as_loss(job, "the checkpoint folder may have a file by now");
    /* If servers have swapped their addresses, an old connection can hide the one with the state.
     * Two addresses then seem to have the same server, and only new connections show the other. */
    server_each (server, job->servers)
        has_duplicate |= server->state == SERVER_DUPLICATE;
    if (has_duplicate)
        server_each (server, job->servers)
            call_disconnect(job->client, server->control);
    return !loop_has_failed(loop);
}

/* The last state goes to the folder before its upload. The machines may have only seconds left, and
 * an engine may end them all when the first worker has the result. */
static bool follow_order_to_save(gf_loop *loop, Gradfold__V1__Want want,
                                 const struct packed_state *view)
{
    const bool has_new_nans = view->non_finite > loop->work.newest.non_finite;
    if (want == WANT(RESULT) && !has_new_nans)
        folder_write(loop, &view->state, loop->work.is_finish, WRITE_BEFORE_UPLOAD);
    if (loop_has_failed(loop))
        return false;
    if (folder_has_shown_result(loop))
        return true;
    return save_state(loop, view);
}

/* Follows ORDER_HASH, ORDER_SAVE or ORDER_WRITE. The next claim reports the digest. */
static bool follow_order_about_state(gf_loop *loop, Gradfold__V1__Want want,
                                     Gradfold__V1__Order order, struct packed_state *view,
                                     struct state_digest *digest)
{
    if (!hash_state(loop, want, view, digest))
        return false;
    if (order == ORDER(SAVE))
        return follow_order_to_save(loop, want, view);
    if (order == ORDER(WRITE))
        folder_write(loop, &view->state, loop->work.is_finish,
                     want == WANT(RESULT) ? WRITE_LAST : WRITE_ORDERED);
    return !loop_has_failed(loop);
}

/* After a claim that has got no order. waits: the number of such claims */
static bool keep_waiting_for_order(gf_loop *loop, Gradfold__V1__Want want,
                                   const struct packed_state *view, unsigned waits)
{
    if (waits % WAITS_BEFORE_LOG == 0) /* the reason for the wait can change */
        diagnose_wait(loop);
    /* A worker that wants to leave gives up a long wait. But one that has voted stays until the vote
     * ends, because it may have to save. */
    const bool may_give_up = want != WANT(RESULT) && view->n_blobs == 0;
    if (waits >= WAITS_BEFORE_LOG && may_give_up) {
        if (!loop_keep_waiting(&loop->job))
            return false;
    }
    if (waits % WAITS_BEFORE_LOG == 0)
        return reconsider_servers(loop);
    return true;
}

/* A new worker gets what it wants only by ORDER_LOAD. */
static bool fulfils_want(Gradfold__V1__Order order, Gradfold__V1__Want want)
{
    if (want == WANT(STATE))
        return false;
    return order == (want == WANT(RESULT) ? ORDER(DONE) : ORDER(START));
}

/* view: empty, or a view of the state */
static bool follow_orders(gf_loop *loop, Gradfold__V1__Want want, struct packed_state *view)
{
    struct loop_job *job = &loop->job;
    struct state_digest digest = digest_of_loaded(loop, want);
    unsigned waits = 0;
    adapt_timeout(loop);
    if (want == WANT(STATE) && job->has_state) /* from the checkpoint folder */
        return true;
    if (want == WANT(STEP)) {
        bool needs_newer = false;
        if (!witness_prepare_step(loop, &needs_newer))
            return false;
        if (needs_newer)
            return fetch_checkpoint(loop, job->servers->coordinator, want, view);
    }
    for (;;) {
        struct server_view *source = server_ahead(loop, want);
        Gradfold__V1__Order order;
        if (source != NULL)
            return fetch_checkpoint(loop, nearest_copy(job, source, &source->report.checkpoint),
                                    want, view);
        if (!step_ask(job, &loop->work, want, digest, &order))
            return false;
        if (order == ORDER(MOVE))
            return failover_follow_handover(job, loop->work.successor);
        if (order == ORDER(LOAD))
            return fetch_checkpoint(
                loop, nearest_copy(job, job->servers->coordinator, &loop->work.newest), want, view);
        if (fulfils_want(order, want)) {
            diagnose_kept_state(loop, digest);
            if (want != WANT(RESUME))
                witness_note_digest(loop, digest);
            return true;
        }
        if (order == ORDER(HASH) || order == ORDER(SAVE) || order == ORDER(WRITE)) {
            if (!follow_order_about_state(loop, want, order, view, &digest))
                return false;
            if (folder_has_shown_result(loop))
                return true;
        } else if (order == ORDER(CONTINUE)) {
            if (!keep_waiting_for_order(loop, want, view, ++waits))
                return false;
        }
    }
}

bool recovery_sync(gf_loop *loop, Gradfold__V1__Want want)
{
    for (;;) {
        struct packed_state view = {0};
        if (loop_has_failed(loop)) {
            if (!clear_failure(loop))
                return false;
        }
        if (!join_job(loop, want == WANT(STATE)))
            continue;
        /* A worker whose run was superseded has dropped its state while it joined. */
        const Gradfold__V1__Want needed = loop->job.has_state ? want : WANT(STATE);
        const bool is_synced = follow_orders(loop, needed, &view);
        packed_state_free(&view);
        if (is_synced)
            return true;
    }
}
