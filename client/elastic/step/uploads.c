#include "elastic/step/uploads.h"

#include <inttypes.h>
#include <stdlib.h>
#include <string.h>
#include <sys/param.h>

#include "elastic/servers/path_times.h"
#include "link/clock.h"
#include "link/report.h"

enum {
    PUSH_OWN_BYTES = 256, /* about the header of a push */
    /* In an estimate of the link's speed, the previous speed weighs an eighth of the backlog. */
    EARLIER_SPEED_DIVISOR = 8
};

bool uploads_init(struct uploads *uploads, const struct layout *layout)
{
    const uint32_t n_chunks = layout->n_chunks;
    *uploads = (struct uploads){.layout = layout, .n_chunks = n_chunks};
    for (size_t i = 0; i < UPLOADS; i++) {
        uploads->all[i].chunks = calloc(n_chunks + 1, sizeof(struct component_memory));
        if (uploads->all[i].chunks == NULL)
            return false;
    }
    return true;
}

/* From the last push to the first, so that none of them is begun meanwhile. */
static void upload_cancel(struct uploads *uploads, struct upload *upload)
{
    while (upload_is_running(upload)) {
        const struct upload_push *last = &upload->pushes[--upload->n_pushes];
        uploads->unanswered_bytes -= last->bytes;
        gf_op_free(last->op);
    }
}

void uploads_cancel(struct uploads *uploads)
{
    for (size_t i = 0; i < UPLOADS; i++)
        upload_cancel(uploads, &uploads->all[i]);
}

void uploads_free(struct uploads *uploads)
{
    for (struct upload *upload = uploads->all; upload < uploads->all + UPLOADS; upload++) {
        upload_cancel(uploads, upload);
        for (uint32_t i = 0; upload->chunks != NULL && i < uploads->n_chunks; i++)
            component_memory_free(&upload->chunks[i]);
        free(upload->chunks);
        free(upload->pushes);
    }
}

static bool upload_is_answered(const struct upload *upload)
{
    for (size_t i = upload->n_pushes; i-- > upload->n_ended;)
        if (!gf_op_test(upload->pushes[i].op))
            return false;
    return true;
}

void uploads_recycle(struct uploads *uploads, struct local_sum *sum)
{
    for (struct upload *upload = uploads->all; upload < uploads->all + UPLOADS; upload++)
        if (upload_is_answered(upload))
            for (uint32_t i = 0; i < uploads->n_chunks; i++)
                local_sum_recycle(sum, i, &upload->chunks[i]);
}

gf_op *upload_last_op(const struct upload *upload)
{
    return upload_is_running(upload) ? upload->pushes[upload->n_pushes - 1].op : NULL;
}

/* -- The pushes of an assignment -- */

static Gradfold__V1__PartialSum partial_sum_of(struct assignment assignment,
                                               struct assignment_weights weights,
                                               struct chunk_place place)
{
    Gradfold__V1__PartialSum partial = GRADFOLD__V1__PARTIAL_SUM__INIT;
    SET(&partial, microbatches, assignment.microbatches);
    SET(&partial, chunk, place.chunk);
    SET(&partial, weight, (uint32_t)weights.all);
    SET(&partial, loss_weight, (uint32_t)weights.with_loss);
    SET(&partial, skipped, weights.skipped);
    if (weights.loss_terms != 0)
        SET(&partial, loss_terms, weights.loss_terms);
    return partial;
}

bool uploads_push_begin_marker(struct loop_job *job, const struct uploads *uploads, uint64_t step,
                               struct assignment assignment, gf_op **op)
{
    const struct chunk_place place = placement_of_marker(job, uploads->layout, false);
    const Gradfold__V1__PartialSum partial =
        partial_sum_of(assignment, (struct assignment_weights){0}, place);
    const gf_push_args push = {.job = job->name,
                               .job_id = place.part_id,
                               .round = step,
                               .worker = assignment.first,
                               .timeout_ms = GF_NO_TIMEOUT};
    const struct push_options options = {.link = place.link, .partial_sum = &partial};
    gf_error error;
    if (call_push(job->client, &push, options, op, &error) != GF_OK)
        return loop_fail_with(job, &error);
    call_send_now(job->client);
    return true;
}

static bool upload_push(struct loop_job *job, struct uploads *uploads, struct upload *upload,
                        size_t shard, gf_push_args args, struct push_options options,
                        uint64_t bytes)
{
    gf_error error;
    if (upload->n_pushes == upload->capacity) {
        const size_t capacity = 2 * upload->capacity + 16;
        struct upload_push *pushes = realloc(upload->pushes, capacity * sizeof *pushes);
        if (pushes == NULL)
            return loop_fail_for_memory(job);
        upload->pushes = pushes;
        upload->capacity = capacity;
    }
    struct upload_push *push = &upload->pushes[upload->n_pushes];
    args.job = job->name;
    args.timeout_ms = GF_NO_TIMEOUT;
    if (call_push(job->client, &args, options, &push->op, &error) != GF_OK)
        return loop_fail_with(job, &error);
    push->bytes = bytes + PUSH_OWN_BYTES;
    push->shard = shard;
    uploads->unanswered_bytes += push->bytes;
    upload->n_pushes++;
    return true;
}

/* sum: NULL for a chunk without nodes */
static bool push_to_place(struct loop_job *job, struct uploads *uploads, struct upload *upload,
                          struct chunk_place place, const struct local_sum *sum, uint32_t factor)
{
    Gradfold__V1__PartialSum partial = partial_sum_of(upload->assignment, upload->weights, place);
    partial.has_is_lent = partial.is_lent = sum != NULL && sum->is_lent;
    SET(&partial, first_mean, job->placement->first_mean);
    SET(&partial, high_components, sum != NULL ? (uint32_t)sum->n_high_components : 0);
    const gf_push_args push = {.part = &place.part,
                               .job_id = place.part_id,
                               .round = upload->step,
                               .worker = upload->assignment.first,
                               .tensors = sum != NULL ? sum->components : NULL,
                               .n_tensors = sum != NULL ? sum->n_components : 0,
                               .weight = factor};
    const struct push_options options = {.link = place.link, .partial_sum = &partial};
    return upload_push(job, uploads, upload, place.shard, push, options,
                       sum != NULL ? sum->bytes : 0);
}

bool upload_push_chunk(struct loop_job *job, struct uploads *uploads, struct upload *upload,
                       uint32_t chunk, struct local_sum *sum, uint32_t factor)
{
    const struct chunk_place place = placement_of_chunk(job, uploads->layout, chunk);
    for (size_t i = 0; i < sum->n_components; i++)
        sum->components[i].node =
            sum->components[i].node - uploads->layout->chunk_begins[chunk] + place.first_node;
    if (chunk + 1 == uploads->n_chunks && placement_is_spread(job->placement))
        upload->commit_marker = COMMIT_MARKER_DUE;
    return push_to_place(job, uploads, upload, place, sum, factor);
}

static bool push_commit_marker(struct loop_job *job, struct uploads *uploads, struct upload *upload)
{
    upload->commit_marker = COMMIT_MARKER_PUSHED;
    const bool is_pushed = push_to_place(job, uploads, upload,
                                         placement_of_marker(job, uploads->layout, true), NULL, 1);
    call_send_now(job->client);
    return is_pushed;
}

/* -- A step whose mean the worker keeps -- */

/* A duplicate may be the push of a different worker, which then has this step with its own bits. */
static bool await_kept_step(struct loop_job *job, size_t shard, gf_op *op)
{
    gf_error error;
    gf_push_result result = {0};
    const gf_code code = loop_wait(job, GF_OK, op, &error);
    if (code == GF_OK)
        push_result(op->push, &result);
    if (result.verdict == GF_ACCEPTED)
        return true;
    if (code == GF_OK || code == GF_ALREADY_EXISTS || code == GF_STALE_ROUND || code == GF_CONFLICT)
        return loop_fail_as_loss(job, "a different worker has pushed to the step");
    return placement_fail(job, shard, &error);
}

/* loss: NULL for a push without a tensor */
static bool submit_kept_step(struct loop_job *job, size_t shard, uint64_t step,
                             struct assignment_weights weights, const gf_tensor *loss, gf_op **op)
{
    const struct chunk_place place = placement_of_shard(job, shard);
    weights.with_loss = loss != NULL; /* the tensor is the mean already */
    Gradfold__V1__PartialSum partial =
        partial_sum_of((struct assignment){0, job->spec.microbatches}, weights, place);
    SET(&partial, keeps_mean, true);
    SET(&partial, first_mean, step);
    const gf_push_args push = {.job = job->name,
                               .part = &place.part,
                               .job_id = place.part_id,
                               .round = step,
                               .tensors = loss,
                               .n_tensors = loss != NULL,
                               .timeout_ms = GF_NO_TIMEOUT};
    const struct push_options options = {.link = place.link, .partial_sum = &partial};
    gf_error error;
    if (call_push(job->client, &push, options, op, &error) != GF_OK)
        return loop_fail_with(job, &error);
    return true;
}

/* Pushes to the shard servers from `begin` to before `end`, in parallel. */
static bool push_kept_step_to(struct loop_job *job, size_t begin, size_t end, uint64_t step,
                              struct assignment_weights weights, const gf_tensor *loss)
{
    gf_op *ops[SERVERS_MAX] = {NULL};
    bool is_ok = true;
    for (size_t i = begin; is_ok && i < end; i++)
        is_ok = submit_kept_step(job, i, step, weights, loss, &ops[i]);
    for (size_t i = begin; i < end; i++) {
        if (is_ok)
            is_ok = await_kept_step(job, i, ops[i]);
        gf_op_free(ops[i]);
    }
    return is_ok;
}

/* The coordinator comes last, as with a commit marker. It gets the loss for its status reports. */
bool uploads_push_kept_step(struct loop_job *job, const struct uploads *uploads, uint64_t step,
                            struct assignment_weights weights, const double *loss)
{
    const struct layout *layout = uploads->layout;
    const uint32_t last_chunk = layout->n_chunks - 1;
    gf_tensor tensor = layout_tensor(layout, layout_first_slice(layout, layout_loss(layout)));
    tensor.node = tensor.node - layout->chunk_begins[last_chunk] +
                  placement_of_chunk(job, layout, last_chunk).first_node;
    tensor.data = loss;
    if (!push_kept_step_to(job, COORDINATOR + 1, job->placement->n_shards, step, weights, NULL))
        return false;
    return push_kept_step_to(job, COORDINATOR, COORDINATOR + 1, step, weights,
                             loss != NULL ? &tensor : NULL);
}

/* -- Answers -- */

static void upload_withdraw(struct upload *upload)
{
    for (size_t i = upload->n_pushes; !upload->is_withdrawn && i-- > upload->n_ended;)
        op_withdraw(upload->pushes[i].op);
    upload->is_withdrawn = true;
}

void uploads_withdraw(struct uploads *uploads)
{
    for (size_t i = 0; i < UPLOADS; i++)
        upload_withdraw(&uploads->all[i]);
}

static void log_other_gradient(struct loop_job *job, const struct upload *upload)
{
    const struct assignment assignment = upload->assignment;
    if (loop_log_once(job, TOPIC_OTHER_GRADIENT))
        loop_log(job, (job->logged & TOPIC_ROUNDING) == 0,
                 "another worker pushed a different gradient for micro-batches %" PRIu32
                 " to %" PRIu32 " of step %" PRIu64
                 " first. The server uses that one. So the result depends on who computes what. "
                 "Usual causes: the rounding of GPUs, of unequal processors or of unequal numbers "
                 "of threads; or random numbers without a seed",
                 assignment.first, assignment.first + assignment.microbatches - 1, upload->step);
}

static bool fail_upload(struct loop_job *job, const struct upload *upload, size_t shard,
                        const gf_error *error)
{
    gf_error named;
    report(&named, error->code, "cannot push to step %" PRIu64 ": %.400s", upload->step,
           error->message);
    return placement_fail(job, shard, &named);
}

/* Most refusals only mean that another worker was faster. That worker may have died before its commit marker.
 * So only the coordinator can tell that an assignment is of no use. */
static bool take_refusal(struct loop_job *job, struct upload *upload, size_t shard,
                         const gf_error *error)
{
    const bool is_late = error->code == GF_STALE_ROUND;
    const bool is_own_withdrawal = error->code == GF_CLIENT_CANCELLED && upload->is_withdrawn;
    if (error->code == GF_CONFLICT) /* the server has this chunk, with a different worker's bits */
        log_other_gradient(job, upload);
    else if (shard == COORDINATOR && (is_late || error->code == GF_ALREADY_EXISTS))
        upload_withdraw(upload);
    else if (!is_late && !is_own_withdrawal)
        return fail_upload(job, upload, shard, error);
    return true;
}

static void note_end(struct loop_job *job, struct uploads *uploads, const struct upload *upload,
                     uint64_t ended_ms)
{
    const uint64_t begun_ms = MAX(upload->begun_ms, MIN(uploads->ended_ms, ended_ms));
    /* An upload that has ended early would make the link seem faster than it is. */
    if (!upload->is_withdrawn)
        recent_times_add(&uploads->assignment_times, (ended_ms - begun_ms) * 1000);
    if (!upload->is_cut) {
        recent_times_add(&uploads->whole_times, (ended_ms - begun_ms) * 1000);
        path_times_note_push(job, upload->shard_ms);
    }
    uploads->ended_ms = MAX(uploads->ended_ms, ended_ms);
    if (uploads->unanswered_bytes == 0 && uploads->answered_bytes > 0)
        uploads->ms_per_byte = (double)(uploads->ended_ms - uploads->sending_since_ms) /
                               (double)uploads->answered_bytes;
}

static bool upload_collect(struct loop_job *job, struct uploads *uploads, struct upload *upload,
                           bool waits)
{
    while (upload_is_running(upload) && (waits || gf_op_test(upload->pushes[upload->n_ended].op))) {
        const struct upload_push push = upload->pushes[upload->n_ended++];
        gf_error error;
        const gf_code code = loop_wait(job, GF_OK, push.op, &error);
        upload->is_cut |= code != GF_OK;
        uploads->unanswered_bytes -= push.bytes;
        uploads->answered_bytes += code != GF_CLIENT_CANCELLED ? push.bytes : 0;
        if (gf_op_test(push.op)) {
            upload->answered_ms = MAX(upload->answered_ms, push.op->ended_ms);
            upload->shard_ms[push.shard] =
                MAX(upload->shard_ms[push.shard], push.op->ended_ms - upload->begun_ms);
        }
        if (!upload_is_running(upload) && upload->commit_marker != COMMIT_MARKER_PUSHED &&
            gf_op_test(push.op))
            note_end(job, uploads, upload, upload->answered_ms);
        gf_op_free(push.op);
        if (code != GF_OK) {
            if (!take_refusal(job, upload, push.shard, &error))
                return false;
        }
        /* An earlier commit marker would let the coordinator end the step while a shard server
         * still lacks a chunk. If this worker then died, nobody would compute it again. */
        const bool is_complete = !upload_is_running(upload) && !upload->is_withdrawn;
        if (is_complete && upload->commit_marker == COMMIT_MARKER_DUE) {
            if (!push_commit_marker(job, uploads, upload))
                return false;
        }
    }
    return true;
}

/* The running upload that was begun first. NULL: none is running. */
static struct upload *oldest_upload(struct uploads *uploads)
{
    struct upload *oldest = NULL;
    for (struct upload *upload = uploads->all; upload < uploads->all + UPLOADS; upload++)
        if (upload_is_running(upload) && (oldest == NULL || upload->begun_ms < oldest->begun_ms))
            oldest = upload;
    return oldest;
}

/* Older uploads come first, because the time of one begins with the end of the one before. */
bool uploads_collect(struct loop_job *job, struct uploads *uploads)
{
    for (struct upload *oldest = oldest_upload(uploads); oldest != NULL;
         oldest = oldest_upload(uploads)) {
        if (!upload_collect(job, uploads, oldest, false))
            return false;
        if (upload_is_running(oldest))
            break;
    }
    for (size_t i = 0; i < UPLOADS; i++)
        if (!upload_collect(job, uploads, &uploads->all[i], false))
            return false;
    return true;
}

bool uploads_wait(struct loop_job *job, struct uploads *uploads)
{
    while (uploads_are_running(uploads))
        if (!upload_collect(job, uploads, oldest_upload(uploads), true))
            return false;
    return true;
}

/* -- Pushes -- */

static struct upload *upload_begin(struct uploads *uploads, struct upload *upload, uint64_t step)
{
    upload->n_pushes = upload->n_ended = 0;
    upload->step = step;
    upload->is_withdrawn = upload->is_cut = false;
    upload->commit_marker = COMMIT_MARKER_NONE;
    memset(upload->shard_ms, 0, sizeof upload->shard_ms);
    upload->answered_ms = upload->begun_ms = clock_now_ms();
    if (uploads->unanswered_bytes == 0) {
        uploads->sending_since_ms = upload->begun_ms;
        uploads->answered_bytes = 0;
    }
    return upload;
}

struct upload *uploads_begin_assignment(struct loop_job *job, struct uploads *uploads,
                                        uint64_t step, struct assignment assignment)
{
    if (!uploads_collect(job, uploads))
        return NULL;
    struct upload *upload = uploads->all;
    while (upload < uploads->all + UPLOADS && upload_is_running(upload))
        upload++;
    if (upload == uploads->all + UPLOADS) {
        upload = oldest_upload(uploads);
        if (!upload_collect(job, uploads, upload, true))
            return NULL;
    }
    upload->assignment = assignment;
    return upload_begin(uploads, upload, step);
}

/* -- Estimates -- */

uint32_t uploads_sending_ms(const struct uploads *uploads)
{
    return uploads->unanswered_bytes == 0
               ? 0
               : MAX(whole_ms((clock_now_ms() - uploads->sending_since_ms) * 1000), 1);
}

/* Blends the previous speed with the current one, whose weight grows with the bytes sent. */
uint32_t uploads_backlog_ms(const struct uploads *uploads)
{
    const double left = (double)uploads->unanswered_bytes, trusted = left / EARLIER_SPEED_DIVISOR;
    if (uploads->unanswered_bytes == 0)
        return 0;
    const double ms_per_byte = (uploads_sending_ms(uploads) + trusted * uploads->ms_per_byte) /
                               ((double)uploads->answered_bytes + trusted);
    return (uint32_t)MIN(left * ms_per_byte, UINT32_MAX);
}
