#include "elastic/state/witness.h"

#include <string.h>

#include "base/body_hash.h"
#include "elastic/servers/addresses.h"
#include "elastic/servers/health_checks.h"
#include "elastic/state/folder.h"
#include "elastic/state/witness_text.h"

enum {
    POLL_MS = 10
};

void witness_init(gf_loop *loop)
{
    const gf_loop_args *args = &loop->args;
    loop->witness.is_on =
        !args->no_determinism_check && !args->no_periodic_check && args->local_steps <= 1;
    loop->witness.may_check = loop->witness.is_on;
}

void witness_cancel(gf_loop *loop)
{
    gf_op_free(loop->witness.sending);
    loop->witness.sending = NULL;
}

/* An imported job may have other settings, with which the same state gives other gradients. */
static uint64_t subject_of(const struct loop_job *job, uint64_t state_hash)
{
    const uint64_t numbers[] = {state_hash, job->position.step, job->spec.microbatches,
                                job->spec.gradients_hash};
    const uint64_t seed = xxh3(numbers, sizeof numbers, 0);
    return xxh3(job->spec.settings, strlen(job->spec.settings), seed);
}

/* -- Giving ------------------------------------------------------------------------------------ */

void witness_note_digest(gf_loop *loop, struct state_digest digest)
{
    loop->witness.digest = digest;
    loop->witness.digest_step = loop->job.position.step;
}

bool witness_is_wanted(const gf_loop *loop)
{
    const struct witness_check *check = &loop->witness;
    const uint64_t step = loop->job.position.step;
    const bool has_digest = check->digest.is_known && check->digest_step == step;
    return check->is_on && !check->is_due && has_digest &&
           !state_witness_is_of(&loop->job.witness, step, check->digest.hash);
}

/* A micro-batch without a gradient would prove nothing, so the witness is left to the next. */
static void give_witness(gf_loop *loop, const struct fingerprint *sample, uint32_t weight)
{
    struct loop_job *job = &loop->job;
    char text[WITNESS_BYTES];
    if (!witness_is_wanted(loop) || sample == NULL || sample->n_nonzero == 0)
        return;
    const uint64_t hash = loop->witness.digest.hash;
    const struct witness witness = {subject_of(job, hash), loop->index, weight, *sample,
                                    loop->arithmetic};
    if (!witness_format(&witness, text))
        return;
    state_witness_set(&job->witness, job->position.step, hash, text);
    witness_cancel(loop);
    if (job->client == NULL)
        return;
    checkpoint_submit_witness(job, job->control, &loop->witness.sending);
    call_send_now(job->client);
}

void witness_take_added(gf_loop *loop, const struct fingerprint *sample, uint32_t weight)
{
    loop->witness.may_check = loop->witness.is_on;
    give_witness(loop, sample, weight);
}

static bool file_lacks_witness(const gf_loop *loop)
{
    const struct loop_folder *folder = loop->folder;
    return folder != NULL && folder->lacks_witness && folder->own.step == loop->job.position.step;
}

static bool begin_extra_microbatch(gf_loop *loop)
{
    loop->witness.is_extra = true;
    loop->index = 0;
    return true;
}

/* A worker that writes a file often gets no micro-batch of that step. */
bool witness_complete_file(gf_loop *loop)
{
    if (!file_lacks_witness(loop) || loop->work.outcome != STEP_HAS_MEAN)
        return false;
    if (witness_is_wanted(loop))
        return begin_extra_microbatch(loop);
    folder_add_witness(loop, WRITE_ORDERED);
    return false;
}

bool witness_begin_last(gf_loop *loop)
{
    const uint64_t step = loop->job.position.step;
    const bool is_saver = step > 0 && loop->own_saved_step == step && !loop->loaded.has_witness;
    loop->witness.is_last = witness_is_wanted(loop) && (is_saver || file_lacks_witness(loop));
    if (!loop->witness.is_last)
        return false;
    return begin_extra_microbatch(loop);
}

/* The worker has left copies of its checkpoint on several servers. */
static void send_to_all_servers(struct loop_job *job)
{
    gf_op *ops[SERVERS_MAX] = {NULL};
    size_t n = 0;
    if (!addresses_open(job))
        return;
    job->servers->use = USE_ENDING;
    job->watch = NULL;
    if (!health_checks_run_all(job))
        return;
    server_each (server, job->servers)
        if (server_live_run(job, server) == job->run && n < SERVERS_MAX)
            checkpoint_submit_witness(job, server->control, &ops[n++]);
    for (size_t i = 0; i < n; i++) {
        if (ops[i] != NULL)
            loop_wait(job, GF_OK, ops[i], NULL);
        gf_op_free(ops[i]);
    }
}

/* The checkpoint is safe already, so no failure here is one of the loop. */
void witness_end_last(gf_loop *loop)
{
    struct loop_job *job = &loop->job;
    loop->witness.is_last = false;
    if (job->witness.step != job->position.step || job->witness.text[0] == '\0')
        return;
    if (file_lacks_witness(loop))
        folder_add_witness(loop, WRITE_BEFORE_UPLOAD);
    send_to_all_servers(job);
    addresses_close(job);
    loop_forget_failure(job);
}

/* -- Checking ---------------------------------------------------------------------------------- */

static bool is_missing(const gf_loop *loop)
{
    return loop->witness.is_due && loop->job.witness.text[0] == '\0';
}

static void end_check(gf_loop *loop)
{
    loop->witness.is_due = loop->witness.may_check = loop->witness.is_checking = false;
    loop->work.gives_witness = true;
}

bool witness_prepare_step(gf_loop *loop, bool *needs_newer)
{
    struct loop_job *job = &loop->job;
    if (is_missing(loop)) {
        struct checkpoint_head newest;
        bool is_due;
        if (!checkpoint_ask_for_witness(job, job->position.step, loop->loaded.hash, &newest,
                                        &is_due))
            return false;
        const bool is_loaded = loop->loaded.exists && loop->loaded.hash == newest.hash;
        const bool is_newer = !is_loaded && newest.position.step >= job->position.step;
        *needs_newer = is_newer && (newest.has_witness || is_due);
    }
    /* The worker has replayed the checkpoint's step without a check, and has that state no more. */
    if (loop->witness.is_due && !loop->loaded.exists && !*needs_newer)
        end_check(loop);
    loop->work.gives_witness = loop->witness.is_on && !loop->witness.is_due;
    return true;
}

bool witness_await(gf_loop *loop)
{
    struct loop_job *job = &loop->job;
    while (is_missing(loop)) {
        struct checkpoint_head newest;
        bool is_due;
        if (!checkpoint_ask_for_witness(job, job->position.step, loop->loaded.hash, &newest,
                                        &is_due))
            return false;
        /* After a later checkpoint, this step needs no more work. */
        if (!is_missing(loop) || newest.position.step > job->position.step)
            return true;
        if (!is_due)
            end_check(loop);
        else if (!loop_pause(job, POLL_MS))
            return false;
    }
    return true;
}

/* Returns false if the loaded state has no witness that applies. */
static bool read_witness(const gf_loop *loop, struct witness *witness)
{
    const struct loop_job *job = &loop->job;
    if (!witness_parse(job->witness.text, witness))
        return false;
    return witness->subject == subject_of(job, loop->loaded.hash) &&
           witness->index < loop->work.microbatches;
}

bool witness_begin_check(gf_loop *loop)
{
    struct witness witness;
    if (!loop->witness.is_due || is_missing(loop) || loop->work.outcome == STEP_LOST)
        return false;
    if (loop->job.accepted_step == loop->job.position.step || !read_witness(loop, &witness)) {
        end_check(loop);
        return false;
    }
    loop->index = witness.index;
    loop->witness.is_checking = true;
    recomputation_begin(&loop->recomputation, witness.index);
    return true;
}

/* Comes after the first push, because the worker's arithmetic is unknown before. */
static void take_reference(gf_loop *loop, const struct witness *witness)
{
    struct arithmetic *own = &loop->arithmetic;
    const uint64_t hardware = arithmetic_hash(&witness->arithmetic).hardware;
    const bool is_known = hardware != 0 && own->hardware != 0;
    own->largest = extent_max(own->largest, 1, witness->arithmetic.largest);
    loop->recomputation.reference = (struct reference){
        .index = witness->index,
        .weight = witness->weight,
        .fingerprint = witness->fingerprint,
        .has_same_hardware = is_known && hardware == arithmetic_hash(own).hardware,
        .has_same_libraries =
            is_known && arithmetic_other_library(own, &witness->arithmetic, &(int){0}) == NULL,
        .may_have_device = witness->arithmetic.has_device,
        .has_other_precision = witness->arithmetic.has_16_bits != own->has_16_bits,
        .is_strict = !loop->check.has_contributed};
}

static void warn_of_unclear_difference(gf_loop *loop, const struct witness *witness)
{
    int length = 0;
    const char *library =
        arithmetic_other_library(&loop->arithmetic, &witness->arithmetic, &length);
    loop_log(&loop->job, true,
             "this worker does not compute what the job has computed: in micro-batch %" PRIu32
             " of step %" PRIu64 ", %s. It continues, because the cause may be %s%.*s. If not, its "
             "script or its data differ, or the training depends on something outside of its state",
             loop->index, loop->job.position.step, loop->recomputation.difference,
             library != NULL ? "an upgrade: that step was saved with " : "different hardware",
             library != NULL ? length : 0, library != NULL ? library : "");
}

static bool fail_for_witness(gf_loop *loop)
{
    struct loop_job *job = &loop->job;
    if (loop->check.has_contributed)
        return comparison_stop_job(loop);
    return loop_fail(job, GF_ALREADY_EXISTS,
                     "cannot continue job '%.60s' from step %" PRIu64 ": this worker does not "
                     "compute what the job has computed. In micro-batch %" PRIu32 ", %s. Either "
                     "its script or its data differ, or the training depends on something that is "
                     "not in its state, such as a coefficient or a teacher. The job is "
                     "unchanged. " LOOP_OVERRIDE_ADVICE,
                     job->name, job->position.step, loop->index, loop->recomputation.difference,
                     job->position.step);
}

static bool take_check(gf_loop *loop, const struct fingerprint *sample, uint32_t weight)
{
    struct recomputation *recomputation = &loop->recomputation;
    struct witness witness;
    if (!read_witness(loop, &witness)) /* it was read before */
        return loop_fail_for_memory(&loop->job);
    if (recomputation->repeats == 0)
        take_reference(loop, &witness);
    const enum verdict verdict = recomputation_take(
        recomputation, &loop->work.layout, &loop->arithmetic, loop->args.can_vary, sample, weight);
    if (verdict == VERDICT_OPEN)
        return true;
    end_check(loop);
    if (verdict == VERDICT_FAULT)
        return fail_for_witness(loop);
    if (verdict == VERDICT_DROPPED)
        return comparison_fail_for_drop(loop);
    if (verdict == VERDICT_UNCLEAR)
        warn_of_unclear_difference(loop, &witness);
    else if (recomputation->distance > 0)
        log_rounding(&loop->job, loop->job.position.step, loop->index, recomputation->distance);
    return true;
}

bool witness_take_discarded(gf_loop *loop, const struct fingerprint *sample, uint32_t weight)
{
    if (!loop->witness.is_extra)
        return take_check(loop, sample, weight);
    loop->witness.is_extra = false;
    give_witness(loop, sample, weight);
    loop->witness.digest.is_known = false; /* one attempt is enough */
    return true;
}
