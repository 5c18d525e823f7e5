#include "elastic/step.h"

#include <inttypes.h>
#include <stdio.h>
#include <string.h>
#include <sys/param.h>
#include <unistd.h>

#include "elastic/joining.h"
#include "link/clock.h"

enum {
    /* A claim waits for so long. A worker that sends reports more often, because a different one may
     * have to take its assignment over. */
    WAIT_MS_MAX = 1000,
    WAIT_MS_MIN = 50,
    REPORTS_IN_PUSH = 4,
    SAVE_PUSHES_MAX = 4,   /* the rest of a larger state is mostly frozen */
    MEANS_CHECK_MS = 3000, /* a worker that waits so long for a mean asks if it is still there */
    STALLED_MS = 3000,     /* a worker that waits so long asks its links for the reason */
    LONG_STEP_MS = 10000,  /* a worker that waits so long says so */
    IDLE_STEPS = 8 /* after so many steps without work, a worker's times may be out of date */
};

typedef Gradfold__V1__Want want_kind;
#define WANT(name)  GRADFOLD__V1__WANT__WANT_##name
#define ORDER(name) GRADFOLD__V1__ORDER__ORDER_##name

bool step_init(struct loop_job *job, struct step *step, const gf_loop_args *args)
{
    char host[48] = "";
    gethostname(host, sizeof host - 1);
    snprintf(step->name, sizeof step->name, "%s:%ld", host, (long)getpid());
    step->args = args;
    step->idle_steps_max = IDLE_STEPS;
    if (!layout_init(job, &step->layout, args->gradients, args->n_gradients,
                     args->has_metrics ? args->microbatches : 0))
        return false;
    return (local_sum_init(&step->sum, &step->layout) && means_init(&step->means, &step->layout) &&
            uploads_init(&step->uploads, &step->layout)) ||
           loop_fail_for_memory(job);
}

void step_free(struct step *step)
{
    gf_op_free(step->claim);
    gf_op_free(step->begin_marker);
    uploads_free(&step->uploads);
    means_free(&step->means);
    local_sum_free(&step->sum);
    layout_free(&step->layout);
}

static void forget_assignment(struct step *step)
{
    gf_op_free(step->begin_marker);
    step->begin_marker = NULL;
    step->assignment = (struct assignment){0};
}

static void drop_assignment(struct step *step)
{
    local_sum_clear(&step->sum);
    forget_assignment(step);
}

void step_cancel(struct step *step)
{
    gf_op_free(step->claim);
    step->claim = NULL;
    step->has_claimed_work = false;
    uploads_cancel(&step->uploads);
    means_cancel(&step->means);
    drop_assignment(step);
}

void step_lose(struct step *step)
{
    memset(step->means.data, 0, step->layout.offsets[step->layout.n_arrays]);
    step->outcome = STEP_LOST;
}

uint64_t step_save_ms(const struct step *step, const struct packed_state *state)
{
    const uint64_t pushes = state->bytes / step->layout.offsets[step->layout.n_arrays];
    return whole_ms(recent_times_usual(&step->uploads.assignment_times)) *
           MIN(pushes, SAVE_PUSHES_MAX);
}

void step_release_checkpoint(struct step *step)
{
    uploads_cancel_checkpoint(&step->uploads);
    step->checkpoint = NULL;
}

/* -- Claims ------------------------------------------------------------------------------------ */

/* Lists the newest assignments of the step that the worker sends or computes. Returns their number. */
static size_t list_assignments(const struct step *step,
                               struct assignment held[static ASSIGNMENT_UPLOADS])
{
    const struct upload *all = step->uploads.all;
    const bool is_swapped = all[0].begun_ms > all[1].begun_ms;
    size_t n = 0;
    _Static_assert(ASSIGNMENT_UPLOADS == 2, "the older upload comes first");
    for (size_t i = 0; i < ASSIGNMENT_UPLOADS; i++) {
        const struct upload *upload = &all[i ^ is_swapped];
        if (upload_is_running(upload) && !upload->is_withdrawn && upload->step == step->number)
            held[n++] = upload->assignment;
    }
    if (step->assignment.microbatches > 0 && n == ASSIGNMENT_UPLOADS)
        held[0] = held[--n];
    if (step->assignment.microbatches > 0)
        held[n++] = step->assignment;
    return n;
}

static void report_times(const struct step *step, want_kind want, Gradfold__V1__Claim *claim)
{
    const uint64_t microbatch_us = recent_times_usual(&step->microbatch_times);
    SET(claim, microbatch_us, microbatch_us);
    SET(claim, microbatch_max_ms, whole_ms(recent_times_longest(&step->microbatch_times)));
    SET(claim, push_ms, whole_ms(recent_times_usual(&step->uploads.assignment_times)));
    SET(claim, sending_ms, uploads_sending_ms(&step->uploads));
    const uint64_t later_ms =
        (uint64_t)claim->push_ms * step->unsubmitted_chunks / step->layout.n_chunks;
    SET(claim, backlog_ms,
        (uint32_t)MIN(uploads_backlog_ms(&step->uploads) + later_ms, UINT32_MAX));
    if (step->assignment.microbatches > 0) {
        SET(claim, computing, step->assignment.first + step->n_added);
        SET(claim, busy_ms,
            whole_ms((step->assignment.microbatches - step->n_added) * microbatch_us));
        SET(claim, quiet_ms, claim->microbatch_max_ms);
    } else if (want != WANT(NOTHING)) {
        const uint32_t report_ms = MAX(claim->push_ms, claim->sending_ms) / REPORTS_IN_PUSH;
        SET(claim, wait_ms,
            claim->sending_ms == 0 ? WAIT_MS_MAX : MIN(MAX(report_ms, WAIT_MS_MIN), WAIT_MS_MAX));
        SET(claim, busy_ms, whole_ms(recent_times_usual(&step->pause_times)));
        SET(claim, quiet_ms, whole_ms(recent_times_longest(&step->pause_times)));
    }
}

/* A claim replaces the one before, whose answer does not matter any more. */
static bool claim_submit(struct loop_job *job, struct step *step, want_kind want)
{
    Gradfold__V1__Claim claim = GRADFOLD__V1__CLAIM__INIT;
    Gradfold__V1__Assignment assignments[ASSIGNMENT_UPLOADS], *list[ASSIGNMENT_UPLOADS];
    Gradfold__V1__Request *request = REQUEST(claim, CLAIM, &claim);
    struct assignment held[ASSIGNMENT_UPLOADS];
    uint32_t servers[SERVERS_MAX];
    gf_error error;
    gf_op_free(step->claim);
    step->claim = NULL;
    step->has_claimed_work = false;
    if (!uploads_collect(job, &step->uploads, false))
        return false;
    claim.job = job->name;
    claim.name = step->name;
    SET(&claim, step, step->number);
    SET(&claim, want, want);
    SET(&claim, planned_steps, step->planned_steps);
    SET(&claim, finish, step->is_finish);
    if (step->checkpoint != NULL) {
        SET(&claim, state_hash, step->checkpoint->hash);
        SET(&claim, non_finite, step->checkpoint->non_finite);
    }
    claim.assignments = list;
    claim.n_assignments = step->n_claimed_assignments = list_assignments(step, held);
    for (size_t i = 0; i < claim.n_assignments; i++) {
        gradfold__v1__assignment__init(list[i] = &assignments[i]);
        SET(list[i], first, held[i].first);
        SET(list[i], microbatches, held[i].microbatches);
    }
    report_times(step, want, &claim);
    claim.servers = servers;
    claim.n_servers = placement_usable(job, servers);
    SET(request, job_id, job->placement->shards[COORDINATOR].part_id);
    return loop_submit(job, job->control, request, &step->claim, &error) == GF_OK ||
           loop_fail_with(job, &error);
}

static bool begin_assignment(struct loop_job *job, struct step *step,
                             const Gradfold__V1__ClaimResult *result)
{
    const Gradfold__V1__Assignment *assignment = result->assignment;
    if (assignment == NULL || assignment->microbatches == 0 ||
        assignment->first >= step->args->microbatches ||
        assignment->microbatches > step->args->microbatches - assignment->first ||
        step->assignment.microbatches > 0)
        return loop_fail(job, GF_CLIENT_PROTOCOL, "the server has sent an invalid assignment");
    step->assignment = (struct assignment){assignment->first, assignment->microbatches};
    step->n_added = 0;
    step->weights = (struct assignment_weights){0};
    step->deaths = result->deaths;
    step->fatal = result->fatal;
    step->idle_steps = 0;
    return true;
}

static bool follow_order(struct loop_job *job, struct step *step,
                         const Gradfold__V1__ClaimResult *result)
{
    switch (result->order) {
    case ORDER(COMPUTE):
        return begin_assignment(job, step, result);
    case ORDER(SAVE):
        if (step->checkpoint == NULL)
            return loop_fail(job, GF_CLIENT_PROTOCOL,
                             "the server asks for a checkpoint out of turn");
        return checkpoint_save(job, &step->uploads, step->number, step->checkpoint,
                               &step->has_saved);
    case ORDER(DONE):
        step->is_done = true;
        step->done_us = clock_now_us();
        uploads_withdraw(&step->uploads);
        drop_assignment(step);
        return true;
    case ORDER(DROP):
        drop_assignment(step);
        return true;
    default:
        return true;
    }
}

/* Means that exist are worth more than a better placement. So only an open step gives one up. */
static bool hear_of_servers(struct loop_job *job, const struct step *step,
                            const Gradfold__V1__ClaimResult *result)
{
    const struct placement *placement = job->placement;
    placement_hear(job, step->newest.step, result->excluded, result->n_excluded);
    job->servers->placed_steps = result->means > placement->first_step ? result->means : 0;
    return !placement->is_in_use || result->means > step->number || step->newest.is_finish ||
           placement_check_servers(job, &step->layout, false);
}

/* Waits for the answer, and follows it. */
static bool claim_end(struct loop_job *job, struct step *step)
{
    gf_op *op = step->claim;
    gf_error error;
    step->claim = NULL;
    bool is_ok = loop_wait(job, GF_OK, op, &error) == GF_OK || loop_fail_in_job(job, &error);
    if (is_ok) {
        const Gradfold__V1__ClaimResult *result = call_response(op)->claim;
        step->steps_done = result->means;
        step->n_workers = result->workers;
        step->is_reporter = result->is_reporter;
        step->newest = checkpoint_head_of(result->checkpoint);
        is_ok = hear_of_servers(job, step, result) && follow_order(job, step, result);
    }
    gf_op_free(op);
    return is_ok;
}

/* Waits for the answer. Returns false, without a failure, if a new claim is needed first: the server
 * assigns nothing to a worker that holds ASSIGNMENT_UPLOADS, so it must hear when one is sent. */
static bool claim_is_answered(struct loop_job *job, struct step *step)
{
    struct assignment held[ASSIGNMENT_UPLOADS];
    while (!gf_op_test(step->claim)) {
        if (step->n_claimed_assignments == ASSIGNMENT_UPLOADS &&
            list_assignments(step, held) < ASSIGNMENT_UPLOADS)
            return false;
        gf_op *ops[1 + UPLOADS] = {step->claim};
        for (size_t i = 0; i < UPLOADS; i++) {
            const struct upload *upload = &step->uploads.all[i];
            ops[1 + i] = upload_last_op(upload);
            if (ops[1 + i] != NULL && gf_op_test(ops[1 + i])) /* an earlier push is still missing */
                ops[1 + i] = upload->pushes[upload->n_ended].op;
        }
        if (!loop_wait_any(job, ops, 1 + UPLOADS, NEVER) ||
            !uploads_collect(job, &step->uploads, false))
            return false;
    }
    return true;
}

static void log_if_long(struct loop_job *job, const struct step *step, uint64_t waited_ms)
{
    if (waited_ms >= STALLED_MS)
        loop_log_if_stalled(job);
    if (waited_ms >= LONG_STEP_MS && uploads_sending_ms(&step->uploads) == 0 &&
        loop_log_once(job, TOPIC_LONG_STEP))
        loop_log(job, false,
                 "waiting for step %" PRIu64 ", without a limit. `gradfoldctl status` shows who "
                 "computes its micro-batches",
                 step->number);
}

/* Step 2, until the worker has an assignment or ORDER_DONE. */
static bool claim_until_order(struct loop_job *job, struct step *step, want_kind want)
{
    const uint64_t since_ms = clock_now_ms();
    while (!step->is_done && step->assignment.microbatches == 0) {
        log_if_long(job, step, clock_now_ms() - since_ms);
        if ((step->has_claimed_work || claim_submit(job, step, want)) &&
            claim_is_answered(job, step))
            claim_end(job, step);
        step->has_claimed_work = false;
        if (job->failure.code != GF_OK)
            return false;
    }
    return true;
}

/* Only where workers have died does the worker wait until the server knows what it computes. */
static bool report_progress(struct loop_job *job, struct step *step)
{
    const bool waits = step->deaths > 0;
    if (step->claim != NULL && !waits)
        return true;
    if (!claim_submit(job, step, WANT(NOTHING)))
        return false;
    if (!waits)
        call_send_now(job->client);
    return !waits || claim_end(job, step);
}

/* -- Steps ------------------------------------------------------------------------------------- */

static void enter_step(struct step *step, uint64_t number, const struct packed_state *checkpoint)
{
    step->number = number;
    step->checkpoint = checkpoint;
    step->is_done = step->has_saved = false;
    drop_assignment(step);
}

/* A worker that once was slow gets no work, so it would never find out that it is fast again. */
static void forget_old_times(struct step *step)
{
    if (step->idle_steps++ < step->idle_steps_max)
        return;
    step->microbatch_times = step->uploads.assignment_times = (struct recent_times){0};
    step->idle_steps = 0;
    step->idle_steps_max *= 2;
}

/* A server with an old backup has the step open again. The pulls would wait for ever there. */
static bool check_step_is_done(struct loop_job *job, const struct step *step)
{
    const gf_error lost = {GF_FUTURE_ROUND, "the job has lost a finished step"};
    struct job_progress progress;
    return job->failure.code == GF_OK && checkpoint_ask(job, &progress) &&
           (progress.steps_done > step->number || loop_fail_in_job(job, &lost));
}

/* Step 4. */
static bool take_means(struct loop_job *job, struct step *step)
{
    bool are_gone = false;
    if (step->newest.is_finish && step->number >= step->newest.step) {
        step_cancel(step);
        job->placement->is_in_use = false;
        step_lose(step);
        return true;
    }
    while (!means_arrive_by(job, &step->means, clock_now_ms() + MEANS_CHECK_MS))
        if (!check_step_is_done(job, step))
            return false;
    if (!means_wait(job, &step->means, &are_gone))
        return false;
    job->logged &= ~(unsigned)(TOPIC_NO_SERVER | TOPIC_REFUSED | TOPIC_RESEED | TOPIC_LOST_SERVER);
    job->placement->is_in_use = false;
    step->outcome = STEP_HAS_MEAN;
    if (step->checkpoint != NULL)
        step->non_finite = step->checkpoint->non_finite;
    if (are_gone)
        step_lose(step);
    return true;
}

/* Fails unless the worker can use all shard servers. */
static bool use_placement(struct loop_job *job, struct step *step)
{
    const gf_error spoiled = {GF_NOT_FOUND, "a server of the job is lost"};
    struct placement *placement = job->placement;
    if (placement->is_invalid)
        return loop_fail_in_job(job, &spoiled);
    placement->is_in_use = true;
    return (!placement_is_spread(placement) || placement_watch(job)) &&
           job_join_shards(job, step->args, &step->layout);
}

/* A checkpoint is due anyway, so a new placement costs least now. But that checkpoint counts before
 * a push has shown that the state is sound. */
static bool may_use_more_servers(const struct loop_job *job, const struct step *step)
{
    return step->checkpoint != NULL && step->number > job->placement->first_step &&
           step->checkpoint->non_finite <= step->non_finite;
}

bool step_begin(struct loop_job *job, struct step *step, uint64_t number,
                const struct packed_state *checkpoint)
{
    const struct placement *placement = job->placement;
    enter_step(step, number, checkpoint);
    step->outcome = STEP_OPEN;
    if (number < (placement->is_invalid ? placement->checkpoint_step : placement->first_step)) {
        step->means.gone_from = COORDINATOR;
        step_lose(step);
        return true;
    }
    if (!use_placement(job, step) || !means_pull(job, &step->means, number) ||
        !claim_submit(job, step, WANT(NOTHING)) || !claim_end(job, step))
        return false;
    if (step->steps_done > number || step->is_done)
        return claim_until_order(job, step, WANT(WORK)) && take_means(job, step);
    forget_old_times(step);
    return placement_check_servers(job, &step->layout, may_use_more_servers(job, step));
}

/* An earlier begin marker would make the assignment indivisible if the worker dies. */
static bool push_begin_marker_if_due(struct loop_job *job, struct step *step)
{
    return !placement_is_spread(job->placement) || step->begin_marker != NULL ||
           step->n_added + 1 < step->assignment.microbatches ||
           uploads_push_begin_marker(job, &step->uploads, step->number, step->assignment,
                                     &step->begin_marker);
}

bool step_next(struct loop_job *job, struct step *step, uint32_t *index)
{
    if (step->done_us != 0 && !step->is_done)
        recent_times_add(&step->pause_times, clock_now_us() - step->done_us);
    step->done_us = 0;
    if (step->assignment.microbatches > 0 && step->claim != NULL && gf_op_test(step->claim) &&
        !claim_end(job, step))
        return false;
    if ((step->assignment.microbatches > 0 && !report_progress(job, step)) ||
        !claim_until_order(job, step, WANT(WORK)))
        return false;
    if (step->is_done)
        return take_means(job, step);
    *index = step->assignment.first + step->n_added;
    if (step->deaths > 1 && *index == step->fatal)
        loop_log(job, false,
                 "%" PRIu32 " workers were lost while they computed micro-batch %" PRIu32
                 " of step %" PRIu64 ". This worker computes it now. If it ends, too, look at the "
                 "data of that micro-batch",
                 step->deaths, *index, step->number);
    return push_begin_marker_if_due(job, step);
}

bool step_repeat(struct loop_job *job, struct step *step)
{
    if (!claim_submit(job, step, WANT(NOTHING)))
        return false;
    call_send_now(job->client);
    return true;
}

bool step_finalize(struct loop_job *job, struct step *step, uint64_t number,
                   const struct packed_state *state)
{
    enter_step(step, number, state);
    job->placement->is_in_use = false;
    const bool is_finalized = claim_until_order(job, step, WANT(CHECKPOINT));
    step_release_checkpoint(step);
    step->done_us = 0;
    /* A push to a shard server that is lost would never end. */
    const bool waits = !placement_is_spread(job->placement);
    if (!is_finalized || !uploads_collect(job, &step->uploads, waits))
        return false;
    uploads_cancel(&step->uploads);
    return true;
}

/* -- Assignments ------------------------------------------------------------------------------------ */

static bool claim_before_push(struct loop_job *job, struct step *step)
{
    step->unsubmitted_chunks = step->layout.n_chunks - 1;
    step->has_claimed_work = claim_submit(job, step, WANT(WORK));
    step->unsubmitted_chunks = 0;
    return step->has_claimed_work;
}

/* Adds the last micro-batch of the assignment. Each chunk travels while the next is added. The claim for
 * further work leaves first, because on a full link it would wait for the whole sum. */
static bool push_assignment(struct loop_job *job, struct step *step, const void *const *arrays,
                            uint32_t weight)
{
    struct local_sum *sum = &step->sum;
    const bool is_alone = step->assignment.microbatches == 1;
    struct upload *upload =
        uploads_begin_assignment(job, &step->uploads, step->number, step->assignment);
    forget_assignment(step);
    if (upload != NULL)
        upload->weights = step->weights;
    for (uint32_t chunk = 0; upload != NULL && chunk < step->layout.n_chunks; chunk++) {
        struct component_memory *memory = &upload->chunks[chunk];
        if (is_alone
                ? !local_sum_copy(sum, chunk, arrays, memory)
                : !local_sum_add(sum, chunk, arrays, weight) || !local_sum_take(sum, chunk, memory))
            return loop_fail_for_memory(job);
        if (!upload_push_chunk(job, &step->uploads, upload, chunk, sum, is_alone ? weight : 1) ||
            (chunk == 0 && !claim_before_push(job, step)))
            return false;
        call_send_now(job->client);
    }
    return upload != NULL;
}

/* Drops the assignment if the coordinator has fixed other bounds, or has ended the step. */
static bool wait_for_begin_marker(struct loop_job *job, struct step *step)
{
    gf_error error;
    const gf_code code = loop_wait(job, GF_OK, step->begin_marker, &error);
    if (code != GF_ALREADY_EXISTS && code != GF_STALE_ROUND)
        return code == GF_OK || loop_fail_in_job(job, &error);
    drop_assignment(step);
    return true;
}

bool step_add(struct loop_job *job, struct step *step, const void *const *arrays, uint32_t weight)
{
    struct assignment_weights *weights = &step->weights;
    weights->all += weight;
    weights->with_loss += arrays[layout_loss(&step->layout)] != NULL ? weight : 0;
    weights->skipped += weight == 0;
    if (weights->all > UINT32_MAX)
        return loop_fail(job, GF_INVALID_ARGUMENT,
                         "cannot push to step %" PRIu64
                         ": the weights of its micro-batches may add "
                         "up to %" PRIu32 " at most",
                         step->number, UINT32_MAX);
    if (step->begin_marker != NULL && !wait_for_begin_marker(job, step))
        return false;
    if (step->assignment.microbatches == 0)
        return true;
    if (++step->n_added == step->assignment.microbatches)
        return push_assignment(job, step, arrays, weight);
    for (uint32_t chunk = 0; chunk < step->layout.n_chunks; chunk++)
        if (!local_sum_add(&step->sum, chunk, arrays, weight))
            return loop_fail_for_memory(job);
    return true;
}
