#include "elastic/step/step.h"

#include <inttypes.h>
#include <stdio.h>
#include <stdlib.h>
#include <string.h>
#include <sys/param.h>
#include <unistd.h>

#include "base/settings.h"
#include "elastic/servers/path_times.h"
#include "link/clock.h"

enum {
    /* A claim waits for so long. A worker that sends reports more often, because a different one may
     * have to take its assignment over. */
    WAIT_MS_MAX = 1000,
    WAIT_MS_MIN = 50,
    WAIT_ROUND_TRIPS_MIN = 4,
    REPORTS_IN_PUSH = 4,
    PAUSE_MARGIN_US_MAX = 1000000, /* other workers' micro-batches may be far shorter than ours */
    CACHE_MIB = 64,
    BOOKKEEPING_BYTES = 256, /* about what a server keeps for each push and each node of a step */
    LONG_STEP_MS = 10000,    /* a worker that waits so long says so */
    IDLE_STEPS = 8 /* after so many steps without work, a worker's times may be out of date */
};

typedef Gradfold__V1__Want want_kind;

bool step_init(struct loop_job *job, struct step *step, const gf_loop_args *args)
{
    char host[48] = "";
    gethostname(host, sizeof host - 1);
    snprintf(step->name, sizeof step->name, "%s:%ld", host, (long)getpid());
    step->microbatches = args->microbatches;
    step->checkpoint_every = args->checkpoint_every;
    step->local_steps = args->local_steps;
    step->cache_bytes = setting_number(SETTING_MEAN_CACHE_MIB, CACHE_MIB) << 20;
    step->pushes_alone = setting_is_on(SETTING_PUSH_ALONE, false);
    step->idle_steps_max = IDLE_STEPS;
    step->spare_memory_bytes = UINT64_MAX;
    if (!layout_init(job, &step->layout, args->gradients, args->n_gradients,
                     args->has_metrics ? args->microbatches : 0))
        return false;
    step->layout.n_checked = args->n_gradients - args->n_unchecked;
    if (!layout_set_rounding(job, &step->layout, args))
        return false;
    if (!local_sum_init(&step->sum, &step->layout))
        return loop_fail_for_memory(job);
    if (!means_init(&step->means, &step->layout))
        return loop_fail_for_memory(job);
    if (!uploads_init(&step->uploads, &step->layout))
        return loop_fail_for_memory(job);
    return true;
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
    step->keeps_mean = false;
    step->assignment = (struct assignment){0};
}

static void drop_assignment(struct step *step)
{
    local_sum_clear(&step->sum);
    forget_assignment(step);
}

/* A cancelled push may still reach its server, so its shared memory must never change. */
static void cancel_uploads(struct step *step)
{
    uploads_cancel(&step->uploads);
    drop_assignment(step);
    shared_sums_drop(&step->shared, &step->sum, &step->uploads);
}

/* Only a closed connection ends the pulls that wait on a server. */
void step_cancel(struct loop_job *job, struct step *step)
{
    bool is_busy[SERVERS_MAX];
    const size_t n_servers = job->servers != NULL ? job->servers->n : 0;
    for (size_t i = 0; i < n_servers; i++)
        is_busy[i] = server_data_activity(job, &job->servers->all[i]).oldest_request != 0;
    gf_op_free(step->claim);
    step->claim = NULL;
    step->has_claimed_work = false;
    step->done_us = 0;
    step->next = (struct assignment){0};
    step->stopwatch.is_undisturbed = false;
    placement_end_keep_alive(job);
    cancel_uploads(step);
    means_cancel(&step->means);
    job->placement->is_in_use = false;
    for (size_t i = 0; i < n_servers; i++)
        if (is_busy[i])
            server_disconnect_data(job, &job->servers->all[i]);
}

void step_free_sums(struct step *step)
{
    if (step->sum.layout == NULL || step->assignment.microbatches > 0)
        return;
    uploads_recycle(&step->uploads, &step->sum);
    local_sum_trim(&step->sum);
    if (!uploads_are_running(&step->uploads))
        shared_sums_drop(&step->shared, &step->sum, &step->uploads);
}

void step_lose(struct step *step)
{
    for (size_t i = 0; i < step->layout.n_slices; i++)
        memset(step->means.slices[i].data, 0, step->layout.slices[i].bytes);
    step->outcome = STEP_LOST;
}

/* May the worker keep the mean if it gets the whole step? Not once it has begun to pull that mean.
 * It tries only once in a step, because a server that has pushes of a dead worker always refuses. */
static bool may_keep_mean(const struct step *step)
{
    const bool is_only_worker = step->n_workers == 1;
    return is_only_worker && !step->pushes_alone && !step->means.is_pulled &&
           step->number >= step->keeps_from;
}

/* -- Claims ------------------------------------------------------------------------------------ */

/* Lists the newest assignments of the step that the worker sends or computes. Returns their number. */
static size_t list_assignments(const struct step *step, struct assignment held[static UPLOADS])
{
    const struct upload *all = step->uploads.all;
    const bool is_swapped = all[0].begun_ms > all[1].begun_ms;
    size_t n = 0;
    _Static_assert(UPLOADS == 2, "the older upload comes first");
    for (size_t i = 0; i < UPLOADS; i++) {
        const struct upload *upload = &all[i ^ is_swapped];
        if (upload_is_running(upload) && !upload->is_withdrawn && upload->step == step->number)
            held[n++] = upload->assignment;
    }
    if (step->assignment.microbatches > 0 && n == UPLOADS) /* a claim lists at most UPLOADS */
        held[0] = held[--n];
    if (step->assignment.microbatches > 0)
        held[n++] = step->assignment;
    return n;
}

/* A claim leaves with a push, before the micro-batch has ended. If that is the worker's first one,
 * the time up to the push must do. A worker that prefetches is no faster than its loaders. */
static uint64_t usual_microbatch_us(const struct step *step)
{
    const uint64_t computing_us = step->microbatch_times.count == 0
                                      ? step->until_push_us
                                      : recent_times_usual(&step->microbatch_times);
    if (step->loaders == 0)
        return computing_us;
    return MAX(computing_us, recent_times_usual(&step->load_times) / step->loaders);
}

static uint64_t unprefetched_microbatch_us(const struct step *step)
{
    return usual_microbatch_us(step) + recent_times_usual(&step->load_times);
}

void step_note_microbatch_time(struct step *step, uint64_t us)
{
    recent_times_add(&step->microbatch_times, us);
    pace_add(&step->pace, usual_microbatch_us(step));
}

/* For how long the server may hold a claim until it has an order. After an empty answer, the server
 * has no claim of this worker for a round trip, so a long path needs a longer wait. */
static uint32_t claim_wait_ms(const Gradfold__V1__Claim *claim)
{
    if (claim->sending_ms == 0)
        return WAIT_MS_MAX;
    const uint32_t report_ms = MAX(claim->push_ms, claim->sending_ms) / REPORTS_IN_PUSH;
    const uint32_t least_ms = MAX(WAIT_MS_MIN, WAIT_ROUND_TRIPS_MIN * claim->long_path_ms);
    return MIN(MAX(report_ms, least_ms), WAIT_MS_MAX);
}

static void report_times(const struct step *step, want_kind want, Gradfold__V1__Claim *claim)
{
    const uint64_t microbatch_us = usual_microbatch_us(step);
    SET(claim, microbatch_us, microbatch_us);
    if (step->loaders > 0)
        SET(claim, load_us, recent_times_usual(&step->load_times));
    if (step->loaders > 0 || step->has_got_part)
        SET(claim, pace_us, step->pace.us);
    SET(claim, program_us, recent_times_usual(&step->program_times));
    SET(claim, adding_us, recent_times_usual(&step->adding_times));
    SET(claim, local_steps, step->local_steps);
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
        SET(claim, quiet_ms, whole_ms(microbatch_us));
    } else if (want != WANT(NOTHING)) {
        SET(claim, wait_ms, claim_wait_ms(claim));
        SET(claim, busy_ms, whole_ms(recent_times_usual(&step->pause_times)));
        /* The first worker to finish its comparison would otherwise take the others for frozen, and
         * their micro-batches of the next step for its own. */
        const uint64_t comparison_us =
            step->expects_comparison ? unprefetched_microbatch_us(step) : 0;
        SET(claim, quiet_ms, whole_ms(recent_times_usual(&step->pause_times) + comparison_us));
    }
}

struct metrics_message {
    Gradfold__V1__Scalar scalars[METRICS_PLOTTED], *list[METRICS_PLOTTED];
};

static void report_metrics(struct plotted_metrics *plotted, struct metrics_message *message,
                           Gradfold__V1__Claim *claim)
{
    for (size_t i = 0; i < plotted->n; i++) {
        Gradfold__V1__Scalar *scalar = message->list[i] = &message->scalars[i];
        gradfold__v1__scalar__init(scalar);
        scalar->name = plotted->names[i];
        SET(scalar, value, plotted->values[i]);
        SET(claim, metrics_step, plotted->step);
    }
    claim->metrics = message->list;
    claim->n_metrics = plotted->n;
    plotted->n = 0;
}

static void report_checkpoint_facts(struct step *step, Gradfold__V1__Claim *claim)
{
    const struct layout *layout = &step->layout;
    const uint64_t entries =
        (uint64_t)step->microbatches * (layout->n_chunks + 2) + layout->n_slices;
    SET(claim, checkpoint_every, step->checkpoint_every);
    SET(claim, mean_bytes, layout->offsets[layout->n_arrays] + entries * BOOKKEEPING_BYTES);
    SET(claim, cache_bytes, step->cache_bytes);
    if (step->spare_memory_bytes != UINT64_MAX)
        SET(claim, spare_memory_bytes, step->spare_memory_bytes);
    SET(claim, save_ms, step->save_ms);
    step->save_ms = 0;
}

static void report_folder(struct loop_job *job, Gradfold__V1__Claim *claim)
{
    if (!job->folder.exists || !job->has_state)
        return;
    SET(claim, can_write_file, clock_now_ms() >= job->folder.paused_until_ms);
    SET(claim, file_step, job->folder.step);
    SET(claim, file_age_s, (uint32_t)MAX(time(NULL) - job->folder.written, 0));
    SET(claim, write_ms, job->folder.write_ms);
    job->folder.write_ms = 0;
}

static void report_checks(const struct loop_job *job, const struct step *step, bool trains,
                          Gradfold__V1__Claim *claim)
{
    SET(claim, gives_witness, step->gives_witness && trains);
    SET(claim, hardware, step->own_arithmetic.hardware);
    SET(claim, libraries, step->own_arithmetic.libraries);
    if (job->accepted_step != UINT64_MAX)
        SET(claim, accepted_step, job->accepted_step);
}

/* A claim replaces the one before, whose answer does not matter any more. */
static bool claim_submit_with(struct loop_job *job, struct step *step, want_kind want,
                              struct state_digest digest)
{
    Gradfold__V1__Claim claim = GRADFOLD__V1__CLAIM__INIT;
    Gradfold__V1__Assignment assignments[UPLOADS], *list[UPLOADS];
    Gradfold__V1__Request *request = REQUEST(claim, CLAIM, &claim);
    struct assignment held[UPLOADS];
    uint32_t servers[SERVERS_MAX];
    struct path_message paths;
    struct metrics_message metrics;
    gf_error error;
    gf_op_free(step->claim);
    step->claim = NULL;
    step->has_claimed_work = false;
    step->next = (struct assignment){0};
    /* An upload whose first chunk is answered before the next is submitted would seem to be over. */
    if (step->unsubmitted_chunks == 0 && !uploads_collect(job, &step->uploads))
        return false;
    claim.job = job->name;
    claim.name = step->name;
    SET(&claim, step, step->number);
    SET(&claim, want, want);
    SET(&claim, planned_steps, step->planned_steps);
    SET(&claim, is_plan_estimate, step->is_plan_estimate);
    SET(&claim, finish, step->is_finish);
    const bool trains = want == WANT(STEP) || want == WANT(WORK) || want == WANT(NOTHING);
    SET(&claim, is_leaving, trains ? job->wants_to_leave : step->is_leaving);
    SET(&claim, lineage, job->position.lineage);
    SET(&claim, placement, job->placement->id);
    SET(&claim, is_placement_invalid, job->placement->is_invalid);
    SET(&claim, chunks, step->layout.n_chunks);
    SET(&claim, long_path_ms, server_long_path_ms(job, job->servers->target));
    SET(&claim, wants_one_assignment,
        may_keep_mean(step) || step->sum.is_single ||
            shared_sums_are_scarce(&step->shared, &step->sum));
    SET(&claim, wants_whole_step, step->sum.is_single && step->is_alone_on_machine);
    const uint64_t longest_us = unprefetched_microbatch_us(step);
    job->servers->away_ms = whole_ms(MAX(longest_us, recent_times_usual(&step->pause_times)));
    SET(&claim, presence_ms, servers_presence_ms(job->servers));
    if (digest.is_known) {
        SET(&claim, state_hash, digest.hash);
        SET(&claim, non_finite, digest.non_finite);
    }
    claim.assignments = list;
    claim.n_assignments = step->n_claimed_assignments = list_assignments(step, held);
    for (size_t i = 0; i < claim.n_assignments; i++) {
        list[i] = &assignments[i];
        gradfold__v1__assignment__init(list[i]);
        SET(list[i], first, held[i].first);
        SET(list[i], microbatches, held[i].microbatches);
    }
    claim.phase_us = step->stopwatch.lap_us;
    claim.n_phase_us = step->stopwatch.has_lap ? STEP_PHASES : 0;
    step->stopwatch.has_lap = false;
    report_metrics(&step->plotted, &metrics, &claim);
    report_times(step, want, &claim);
    report_checkpoint_facts(step, &claim);
    report_folder(job, &claim);
    report_checks(job, step, trains, &claim);
    claim.servers = servers;
    claim.n_servers = placement_usable(job, servers);
    const bool is_between_steps =
        want == WANT(STEP) || want == WANT(RESUME) || want == WANT(RESULT);
    const bool may_get_next_step = want == WANT(WORK) && claim.long_path_ms > 0;
    if (is_between_steps || may_get_next_step)
        path_times_report(job, &paths, &claim);
    if (loop_submit(job, job->control, request, &step->claim, &error) != GF_OK)
        return loop_fail_with(job, &error);
    return true;
}

static bool claim_submit(struct loop_job *job, struct step *step, want_kind want)
{
    return claim_submit_with(job, step, want, (struct state_digest){.is_known = false});
}

void step_dispute(struct loop_job *job, const struct step *step)
{
    Gradfold__V1__Claim claim = GRADFOLD__V1__CLAIM__INIT;
    Gradfold__V1__Request *request = REQUEST(claim, CLAIM, &claim);
    gf_op *ops[SERVERS_MAX] = {NULL};
    size_t n = 0;
    if (job->client == NULL)
        return;
    claim.job = job->name;
    claim.name = (char *)(uintptr_t)step->name;
    SET(&claim, step, step->number);
    SET(&claim, want, WANT(STATE)); /* needs no placement */
    SET(&claim, is_dispute, true);
    SET(request, job_id, job->id);
    server_each (server, job->servers)
        if (server->control == job->control || server_live_run(job, server) == job->run)
            call_submit(job->client, server->control, request, job->servers->timeout_ms, &ops[n++],
                        NULL);
    for (size_t i = 0; i < n; i++) {
        if (ops[i] != NULL)
            gf_op_wait(ops[i], NULL);
        gf_op_free(ops[i]);
    }
}

static bool fits_step(const struct step *step, const Gradfold__V1__Assignment *assignment)
{
    if (assignment == NULL || assignment->microbatches == 0)
        return false;
    return assignment->first < step->microbatches &&
           assignment->microbatches <= step->microbatches - assignment->first;
}

static bool read_assignment(struct loop_job *job, const struct step *step,
                            const Gradfold__V1__Assignment *message, struct assignment *assignment)
{
    if (!fits_step(step, message) || step->assignment.microbatches > 0)
        return loop_fail(job, GF_CLIENT_PROTOCOL, "the server has sent an invalid assignment");
    *assignment = (struct assignment){message->first, message->microbatches};
    return true;
}

static void begin_assignment(struct step *step, struct assignment assignment)
{
    step->assignment = assignment;
    step->n_added = 0;
    step->has_waited_for_sum = false;
    step->weights = (struct assignment_weights){0};
    step->deaths = 0;
    step->idle_steps = 0;
}

static bool follow_order_to_compute(struct loop_job *job, struct step *step,
                                    const Gradfold__V1__ClaimResult *result)
{
    struct assignment assignment = {0};
    if (!read_assignment(job, step, result->assignment, &assignment))
        return false;
    begin_assignment(step, assignment);
    step->deaths = result->deaths;
    step->fatal = result->fatal;
    return true;
}

static bool follow_order_done(struct loop_job *job, struct step *step,
                              const Gradfold__V1__ClaimResult *result)
{
    step->is_done = true;
    step->done_us = clock_now_us();
    uploads_withdraw(&step->uploads);
    drop_assignment(step);
    if (result->assignment == NULL)
        return true;
    return read_assignment(job, step, result->assignment, &step->next);
}

static bool follow_order(struct loop_job *job, struct step *step,
                         const Gradfold__V1__ClaimResult *result)
{
    switch (result->order) {
    case ORDER(COMPUTE):
        return follow_order_to_compute(job, step, result);
    case ORDER(DONE):
        return follow_order_done(job, step, result);
    case ORDER(DROP):
        drop_assignment(step);
        return true;
    default:
        return true;
    }
}

/* Waits for the answer, and notes the job's status. The caller frees the result. NULL: a failure. */
static gf_op *claim_wait(struct loop_job *job, struct step *step)
{
    gf_op *op = step->claim;
    gf_error error;
    step->claim = NULL;
    if (loop_wait(job, GF_OK, op, &error) != GF_OK) {
        if (error.code == GF_CONFLICT) /* a dispute, which no other server may get around */
            loop_fail_with(job, &error);
        else
            loop_fail_in_job(job, &error);
        gf_op_free(op);
        return NULL;
    }
    const Gradfold__V1__ClaimResult *result = call_response(op)->claim;
    struct server_report *report = &job->servers->coordinator->report;
    step->steps_done = report->steps_done = result->means;
    step->newest = report->checkpoint = checkpoint_head_of(result->checkpoint);
    step->reached_step = result->reached_step;
    step->n_workers = result->workers;
    if (result->assignment != NULL)
        job->placement->first_mean = result->first_mean;
    step->is_reporter = result->is_reporter;
    step->successor = result->successor;
    step->job_arithmetic = (struct arithmetic_hashes){result->hardware, result->libraries};
    step->part = (struct assignment){0};
    if (result->part != NULL) {
        step->part = (struct assignment){result->part->first, result->part->microbatches};
        step->has_got_part = true;
    }
    job->saved_step = MAX(job->saved_step, step->newest.position.step);
    return op;
}

/* Waits for the answer, and follows it. */
static bool claim_end(struct loop_job *job, struct step *step)
{
    gf_op *op = claim_wait(job, step);
    if (op == NULL)
        return false;
    const bool is_ok = follow_order(job, step, call_response(op)->claim);
    gf_op_free(op);
    return is_ok;
}

/* Waits for the answer. Returns false, without a failure, if a new claim is needed first: the server
 * assigns nothing to a worker that holds UPLOADS, so it must hear when one is sent. */
static bool claim_is_answered(struct loop_job *job, struct step *step)
{
    struct assignment held[UPLOADS];
    while (!gf_op_test(step->claim)) {
        if (step->n_claimed_assignments == UPLOADS && list_assignments(step, held) < UPLOADS)
            return false;
        gf_op *ops[1 + UPLOADS] = {step->claim};
        for (size_t i = 0; i < UPLOADS; i++) {
            const struct upload *upload = &step->uploads.all[i];
            ops[1 + i] = upload_last_op(upload);
            if (ops[1 + i] != NULL && gf_op_test(ops[1 + i])) /* an earlier push is still missing */
                ops[1 + i] = upload->pushes[upload->n_ended].op;
        }
        if (!loop_wait_any(job, ops, 1 + UPLOADS, NEVER))
            return false;
        if (!uploads_collect(job, &step->uploads)) /* may push a commit marker */
            return false;
    }
    return true;
}

static void log_if_long(struct loop_job *job, const struct step *step, uint64_t waited_ms)
{
    if (waited_ms >= LONG_STEP_MS && uploads_sending_ms(&step->uploads) == 0 &&
        loop_log_once(job, TOPIC_LONG_STEP))
        loop_log(job, false,
                 "waiting for step %" PRIu64
                 ", with no timeout. `gradfoldctl status` shows who computes its micro-batches",
                 step->number);
}

/* Claims work until the worker has an assignment or ORDER_DONE. */
static bool claim_until_order(struct loop_job *job, struct step *step)
{
    const uint64_t since_ms = clock_now_ms();
    while (!step->is_done && step->assignment.microbatches == 0) {
        log_if_long(job, step, clock_now_ms() - since_ms);
        if (!step->has_claimed_work) { /* a second claim would discard the answer to the first */
            if (!claim_submit(job, step, WANT(WORK)))
                return false;
        }
        if (claim_is_answered(job, step))
            claim_end(job, step);
        step->has_claimed_work = false;
        if (job->failure.code != GF_OK)
            return false;
        const bool is_sending = uploads_sending_ms(&step->uploads) > 0;
        stopwatch_charge(&step->stopwatch, TIME_SENDING,
                         is_sending ? UINT64_MAX : step->uploads.ended_ms * 1000);
    }
    return true;
}

/* Tells the server which micro-batch the worker begins, so that it is not taken for a straggler.
 *
 * Usually the worker does not wait for the answer. It does where workers have died before: if the
 * micro-batch kills this one, too, the server must know which one it was. */
static bool report_progress(struct loop_job *job, struct step *step)
{
    const bool waits = step->deaths > 0;
    if (step->claim != NULL && !waits) /* with short micro-batches, reports would pile up */
        return true;
    if (!claim_submit(job, step, WANT(NOTHING)))
        return false;
    if (waits)
        return claim_end(job, step);
    call_send_now(job->client);
    return true;
}

/* -- Steps ------------------------------------------------------------------------------------- */

/* A worker that once was slow gets no work, so it would never find out that it is fast again. */
static void forget_old_times(struct step *step)
{
    if (step->idle_steps++ < step->idle_steps_max)
        return;
    step->microbatch_times = step->uploads.assignment_times = (struct recent_times){0};
    step->load_times = (struct recent_times){0};
    step->pace = (struct pace){0};
    step->idle_steps = 0;
    step->idle_steps_max *= 2;
}

static bool receive_means(struct loop_job *job, struct step *step)
{
    uint64_t waited_ms[SERVERS_MAX] = {0};
    if (!means_pull(job, &step->means, step->number))
        return false;
    if (!means_wait(job, &step->means, waited_ms))
        return false;
    if (step->outrun_ms != 0)
        path_times_note_replay(job, waited_ms, step->n_workers, step->outrun_ms);
    else
        path_times_note_exchange(job, &step->layout, waited_ms, step->n_workers);
    return true;
}

static bool take_means(struct loop_job *job, struct step *step)
{
    stopwatch_switch(&step->stopwatch, TIME_SENDING);
    if (!step->has_kept_mean) {
        if (!receive_means(job, step))
            return false;
    }
    shared_sums_end_loans(&step->sum);
    job->logged &= ~(unsigned)TOPICS_OF_OUTAGE;
    job->placement->is_in_use = false;
    servers_note_progress(job);
    step->outcome = STEP_HAS_MEAN;
    step->lineage = job->placement->id;
    return true;
}

static bool open_step(struct loop_job *job, struct step *step)
{
    step->outcome = STEP_OPEN;
    step->is_done = step->has_kept_mean = false;
    placement_end_keep_alive(job);
    return means_begin_step(job, &step->means);
}

/* The number of sums changes only while no push uses one. The sum is empty at the start of a step. */
static void choose_number_of_sums(struct step *step)
{
    if (step->sum.is_single == step->is_memory_tight || uploads_are_running(&step->uploads))
        return;
    shared_sums_drop(&step->shared, &step->sum, &step->uploads);
    step->sum.is_single = step->is_memory_tight;
}

static bool prepare_exchange(struct loop_job *job, struct step *step)
{
    choose_number_of_sums(step);
    if (may_keep_mean(step))
        return true;
    shared_sums_prepare(job, &step->shared, &step->sum, &step->uploads);
    placement_keep_alive(job, &step->layout);
    return means_pull(job, &step->means, step->number);
}

static bool start_step(struct loop_job *job, struct step *step,
                       const Gradfold__V1__Placement *placement)
{
    if (!open_step(job, step))
        return false;
    /* Pushes to the old placement would be refused, which would look like a further failure. */
    const bool is_new_placement = placement == NULL || placement->id != job->placement->id;
    if (is_new_placement)
        cancel_uploads(step);
    /* After a failover, the first worker to arrive seems alone, but the others need this mean. */
    if (is_new_placement)
        step->keeps_from = step->number + 1;
    if (!placement_adopt(job, &step->layout, placement, step->steps_done))
        return false;
    if (!prepare_exchange(job, step))
        return false;
    /* The step has its mean. It still ends only with ORDER_DONE, which waits for its checkpoint. */
    if (step->steps_done > step->number) {
        if (!claim_until_order(job, step))
            return false;
        return take_means(job, step);
    }
    forget_old_times(step);
    return true;
}

/* After an unusual pause, such as an evaluation, the job may be many steps ahead. The worker must then
 * learn that before its program is within a step, where no checkpoint can be loaded. A step takes
 * longer than a micro-batch and a round trip, so the job cannot run away within that margin. */
static bool may_start_without_claim(const struct loop_job *job, const struct step *step)
{
    if (step->next.microbatches == 0 || job->wants_to_leave)
        return false;
    const bool has_made_update =
        job->position.step == step->number + 1 && job->position.lineage == job->placement->id;
    const uint64_t pause_us = clock_now_us() - step->done_us;
    const uint64_t margin_us =
        usual_microbatch_us(step) + UINT64_C(1000) * server_long_path_ms(job, job->servers->target);
    const uint64_t allowed_us =
        recent_times_usual(&step->pause_times) + MIN(margin_us, (uint64_t)PAUSE_MARGIN_US_MAX);
    const bool is_in_time = pause_us <= allowed_us;
    return has_made_update && is_in_time && placement_is_usable(job);
}

static bool start_without_claim(struct loop_job *job, struct step *step)
{
    step->number = job->position.step;
    if (!open_step(job, step))
        return false;
    job->placement->is_in_use = true;
    begin_assignment(step, step->next);
    step->next = (struct assignment){0};
    return prepare_exchange(job, step);
}

bool step_ask(struct loop_job *job, struct step *step, want_kind want, struct state_digest digest,
              Gradfold__V1__Order *order)
{
    if (want == WANT(STEP) && may_start_without_claim(job, step)) {
        *order = ORDER(START);
        return start_without_claim(job, step);
    }
    step->number = job->position.step;
    if (!claim_submit_with(job, step, want, digest))
        return false;
    gf_op *op = claim_wait(job, step);
    if (op == NULL)
        return false;
    const Gradfold__V1__ClaimResult *result = call_response(op)->claim;
    job->placement->is_invalid = false;
    *order = result->order;
    if (*order != ORDER(CONTINUE))
        stopwatch_switch(&step->stopwatch, *order == ORDER(START) ? TIME_WAITING : TIME_CHECKPOINT);
    if (*order != ORDER(START)) /* a checkpoint is not part of the usual pause between steps */
        step->done_us = 0;
    bool is_ok = true;
    if (*order == ORDER(START))
        is_ok = start_step(job, step, result->placement);
    gf_op_free(op);
    return is_ok;
}

/* With several shard servers, each could otherwise accept different bounds for the same
 * micro-batches, and the step would never be complete on all of them. The marker leaves before the
 * last micro-batch: an earlier one would make the assignment indivisible if the worker dies. */
static bool push_begin_marker_if_due(struct loop_job *job, struct step *step)
{
    const bool is_last_microbatch = step->n_added + 1 >= step->assignment.microbatches;
    if (!placement_is_spread(job->placement) || step->begin_marker != NULL || !is_last_microbatch)
        return true;
    return uploads_push_begin_marker(job, &step->uploads, step->number, step->assignment,
                                     &step->begin_marker);
}

bool step_next(struct loop_job *job, struct step *step, uint32_t *index)
{
    const bool ends_pause = step->done_us != 0; /* the first call since the last step's mean */
    if (ends_pause && !step->is_pause_unusual)
        recent_times_add(&step->pause_times, clock_now_us() - step->done_us);
    step->is_pause_unusual = false;
    step->done_us = 0;
    if (!job->watch(job)) /* a worker that never waits must check its servers, too */
        return false;
    /* The answer to the last report may say that a different worker has finished the assignment. */
    if (step->assignment.microbatches > 0 && step->claim != NULL && gf_op_test(step->claim)) {
        if (!claim_end(job, step))
            return false;
    }
    if (step->assignment.microbatches > 0) {
        if (!report_progress(job, step))
            return false;
    }
    if (!claim_until_order(job, step))
        return false;
    if (step->is_done)
        return take_means(job, step);
    *index = step->assignment.first + step->n_added;
    if (step->deaths > 1 && *index == step->fatal)
        loop_log(job, false,
                 "%" PRIu32 " workers were lost while they computed micro-batch %" PRIu32
                 " of step %" PRIu64 ". This worker computes it now. If this worker also fails, "
                 "check the data of that micro-batch",
                 step->deaths, *index, step->number);
    step->keeps_mean = may_keep_mean(step) && step->assignment.microbatches == step->microbatches;
    if (step->keeps_mean)
        return true;
    if (!means_pull(job, &step->means, step->number))
        return false;
    return push_begin_marker_if_due(job, step);
}

bool step_repeat(struct loop_job *job, struct step *step)
{
    if (!claim_submit(job, step, WANT(NOTHING)))
        return false;
    call_send_now(job->client);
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

/* A single micro-batch needs no sum. It travels in its own dtype, with its weight as a factor. */
bool step_copies_microbatch(const struct step *step)
{
    return step->assignment.microbatches == 1 && !step->layout.rounds_a_slice && !step->keeps_mean;
}

/* Adds the last micro-batch of the assignment. Each chunk travels while the next is added. The claim for
 * further work leaves first, because on a full link it would wait for the whole sum. */
static bool push_assignment(struct loop_job *job, struct step *step, const void *const *arrays,
                            uint32_t weight)
{
    struct local_sum *sum = &step->sum;
    const bool is_copy = step_copies_microbatch(step);
    /* A single sum must be free for a further assignment, unless this one is the whole step. */
    sum->may_lend = !sum->is_single || step->assignment.microbatches == step->microbatches;
    stopwatch_switch(&step->stopwatch, TIME_SENDING);
    struct upload *upload =
        uploads_begin_assignment(job, &step->uploads, step->number, step->assignment);
    stopwatch_switch(&step->stopwatch, TIME_COMPUTING);
    forget_assignment(step);
    uploads_recycle(&step->uploads, sum);
    if (upload == NULL)
        return false;
    upload->weights = step->weights;
    for (uint32_t chunk = 0; chunk < step->layout.n_chunks; chunk++) {
        struct component_memory *memory = &upload->chunks[chunk];
        bool has_memory;
        if (is_copy)
            has_memory = local_sum_copy(sum, chunk, arrays, memory);
        else
            has_memory = local_sum_take(sum, chunk, arrays, weight, memory);
        if (!has_memory)
            return loop_fail_for_memory(job);
        if (!upload_push_chunk(job, &step->uploads, upload, chunk, sum, is_copy ? weight : 1))
            return false;
        if (chunk == 0) {
            if (!claim_before_push(job, step))
                return false;
        }
        call_send_now(job->client);
    }
    return true;
}

/* Adds the last micro-batch of the whole step, and makes the mean. */
static bool keep_mean(struct loop_job *job, struct step *step, const void *const *arrays,
                      uint32_t weight)
{
    const struct mean_target target = {step->means.slices, (enum reduction)job->spec.reduction,
                                       step->weights};
    forget_assignment(step);
    step->keeps_from = step->number + 1;
    for (uint32_t chunk = 0; chunk < step->layout.n_chunks; chunk++)
        if (!local_sum_read(&step->sum, chunk, arrays, weight, &target))
            return loop_fail_for_memory(job);
    /* The step is then pushed, so that it fails as with several workers. */
    if (step->sum.is_out_of_range)
        return loop_fail_as_loss(job, "a sum is out of the range of its integers");
    const size_t loss = layout_loss(&step->layout);
    stopwatch_switch(&step->stopwatch, TIME_SENDING);
    step->has_kept_mean = uploads_push_kept_step(
        job, &step->uploads, step->number, step->weights,
        means_has_array(&step->means, loss) ? means_array(&step->means, loss) : NULL);
    return step->has_kept_mean;
}

/* Drops the assignment if the coordinator has fixed other bounds, or has ended the step. */
static bool wait_for_begin_marker(struct loop_job *job, struct step *step)
{
    gf_error error;
    stopwatch_switch(&step->stopwatch, TIME_SENDING);
    const gf_code code = loop_wait(job, GF_OK, step->begin_marker, &error);
    stopwatch_switch(&step->stopwatch, TIME_COMPUTING);
    if (code == GF_ALREADY_EXISTS || code == GF_STALE_ROUND)
        drop_assignment(step);
    else if (code != GF_OK)
        return loop_fail_in_job(job, &error);
    return true;
}

static void aim_sum_at_microbatch(struct step *step)
{
    step->sum.step = step->number;
    step->sum.microbatch = step->assignment.first + step->n_added;
}

/* No answer to a push depends on another worker, so this wait cannot deadlock. */
bool step_wait_for_sum(struct loop_job *job, struct step *step)
{
    if (!step->sum.is_single || step->has_waited_for_sum || step->assignment.microbatches == 0)
        return true;
    stopwatch_switch(&step->stopwatch, TIME_SENDING);
    const bool is_sent = uploads_wait(job, &step->uploads);
    stopwatch_switch(&step->stopwatch, TIME_COMPUTING);
    if (!is_sent)
        return false;
    shared_sums_drop_forgotten(&step->shared, &step->sum, &step->uploads);
    step->has_waited_for_sum = true;
    return true;
}

bool step_add_slice(struct loop_job *job, struct step *step, uint32_t chunk, size_t slice,
                    const void *data, uint32_t weight)
{
    if (step->assignment.microbatches == 0) /* it was dropped, so the micro-batch is not needed */
        return true;
    aim_sum_at_microbatch(step);
    if (step->sum.pairs[chunk].data == NULL)
        uploads_recycle(&step->uploads, &step->sum);
    bool has_memory;
    if (step_copies_microbatch(step))
        has_memory = local_sum_copy_slice(&step->sum, chunk, slice, data);
    else
        has_memory = local_sum_add_slice(&step->sum, chunk, slice, data, weight);
    if (!has_memory)
        return loop_fail_for_memory(job);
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
    if (step->begin_marker != NULL) {
        if (!wait_for_begin_marker(job, step))
            return false;
    }
    if (step->assignment.microbatches == 0) /* it was dropped, so the micro-batch is not needed */
        return true;
    if (!step_wait_for_sum(job, step))
        return false;
    aim_sum_at_microbatch(step);
    const bool is_last = ++step->n_added == step->assignment.microbatches;
    if (is_last && step->keeps_mean)
        return keep_mean(job, step, arrays, weight);
    if (is_last)
        return push_assignment(job, step, arrays, weight);
    uploads_recycle(&step->uploads, &step->sum);
    for (uint32_t chunk = 0; chunk < step->layout.n_chunks; chunk++)
        if (!local_sum_add(&step->sum, chunk, arrays, weight))
            return loop_fail_for_memory(job);
    return true;
}
