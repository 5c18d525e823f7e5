#include "loop/outbox.h"

#include <inttypes.h>
#include <math.h>
#include <stdlib.h>
#include <string.h>

#include "lib/op.h"
#include "link/clock.h"

static uint64_t bytes_of(const gf_array *array)
{
    uint64_t bytes = 0;
    array_bytes(array, &bytes);
    return bytes;
}

static uint64_t in_whole_words(uint64_t bytes)
{
    return (bytes + sizeof(double) - 1) / sizeof(double) * sizeof(double);
}

bool gradients_init(struct gradients *gradients, const gf_state *like)
{
    *gradients = (struct gradients){.n = like->n_arrays + 1, .bytes = sizeof(double)};
    for (size_t i = 0; i < like->n_arrays; i++)
        gradients->bytes += in_whole_words(bytes_of(&like->arrays[i]));
    gradients->arrays = calloc(gradients->n, sizeof *gradients->arrays);
    gradients->data = calloc(1, gradients->bytes);
    if (gradients->arrays == NULL || gradients->data == NULL)
        return false;
    uint8_t *at = gradients->data;
    for (size_t i = 0; i < gradients->n; i++) {
        gf_array *array = &gradients->arrays[i];
        *array = i < like->n_arrays ? like->arrays[i] : (gf_array){.name = "loss", .dtype = GF_F64};
        array->data = at;
        at += in_whole_words(bytes_of(array));
    }
    return true;
}

void gradients_free(struct gradients *gradients)
{
    free(gradients->arrays);
    free(gradients->data);
    *gradients = (struct gradients){0};
}

bool outbox_init(struct outbox *outbox, const gf_state *like)
{
    outbox->tensors = calloc(like->n_arrays + 1, sizeof *outbox->tensors);
    for (size_t i = 0; i < OUTBOX_PARCELS; i++)
        if (!gradients_init(&outbox->parcels[i].gradients, like))
            return false;
    return outbox->tensors != NULL;
}

void outbox_free(struct outbox *outbox)
{
    for (size_t i = 0; i < OUTBOX_PARCELS; i++) {
        gf_op_free(outbox->parcels[i].op);
        gradients_free(&outbox->parcels[i].gradients);
    }
    free(outbox->tensors);
}

static bool has_non_finite_loss(const struct outbox_parcel *parcel)
{
    double loss;
    memcpy(&loss, parcel->gradients.arrays[parcel->gradients.n - 1].data, sizeof loss);
    return parcel->has_loss && !isfinite(loss);
}

static bool parcel_end(struct loop_job *job, struct outbox *outbox, struct outbox_parcel *parcel)
{
    gf_error error;
    const gf_code code = loop_wait(job, GF_OK, parcel->op, &error);
    if (code == GF_OK)
        recent_times_add(&outbox->travel, parcel->op->ended_ms - parcel->sent_ms);
    gf_op_free(parcel->op);
    parcel->op = NULL;
    if (code == GF_CONFLICT && loop_may_say(job, REMARK_OTHER_GRADIENT))
        loop_say(job, true,
                 "another worker pushed a different gradient for micro-batch %" PRIu32
                 " of step %" PRIu64 " first. The server uses that one. So the result depends on "
                 "who computes what. Usual causes: unequal numbers of threads, unequal processors, "
                 "or random numbers without a seed",
                 parcel->index, parcel->step);
    if (code == GF_OK || code == GF_CONFLICT || code == GF_STALE_ROUND)
        return true;
    if (code == GF_NOT_FOUND || code == GF_FUTURE_ROUND)
        return loop_fail_as_vanished(job);
    const bool has_diverged = code == GF_NON_FINITE;
    const char *reason =
        has_diverged && has_non_finite_loss(parcel) ? "the loss is NaN or infinite" : error.message;
    return loop_fail(job, code, "cannot push micro-batch %" PRIu32 " of step %" PRIu64 ": %s%s",
                     parcel->index, parcel->step, reason,
                     has_diverged ? ". " LOOP_RESTART_ADVICE : "");
}

bool outbox_collect(struct loop_job *job, struct outbox *outbox, bool waits)
{
    for (size_t i = 0; i < OUTBOX_PARCELS; i++) {
        struct outbox_parcel *parcel = &outbox->parcels[i];
        if (parcel->op != NULL && (waits || gf_op_test(parcel->op)) &&
            !parcel_end(job, outbox, parcel))
            return false;
    }
    return true;
}

/* A free parcel, or else the one that was sent first. */
static struct outbox_parcel *next_parcel(struct outbox *outbox)
{
    struct outbox_parcel *next = outbox->parcels;
    for (size_t i = 1; i < OUTBOX_PARCELS && next->op != NULL; i++)
        if (outbox->parcels[i].op == NULL || outbox->parcels[i].sent_ms < next->sent_ms)
            next = &outbox->parcels[i];
    return next;
}

bool outbox_fill(struct loop_job *job, struct outbox *outbox, const void *const *gradients,
                 const double *loss)
{
    if (!outbox_collect(job, outbox, false))
        return false;
    struct outbox_parcel *parcel = next_parcel(outbox);
    if (parcel->op != NULL && !parcel_end(job, outbox, parcel))
        return false;
    for (size_t i = 0; i < parcel->gradients.n; i++) {
        const gf_array *array = &parcel->gradients.arrays[i];
        const void *from = i + 1 == parcel->gradients.n ? loss
                           : gradients != NULL          ? gradients[i]
                                                        : NULL;
        if (from != NULL)
            memcpy(array->data, from, bytes_of(array));
        else /* the server divides each node by the weight of its own contributions */
            memset(array->data, 0, bytes_of(array));
    }
    parcel->has_loss = loss != NULL;
    outbox->unsent = parcel;
    return true;
}

bool outbox_send(struct loop_job *job, struct outbox *outbox)
{
    struct outbox_parcel *parcel = outbox->unsent;
    gf_error error;
    if (parcel == NULL)
        return true;
    const struct gradients *gradients = &parcel->gradients;
    for (size_t i = 0; i < gradients->n; i++) {
        const gf_array *array = &gradients->arrays[i];
        outbox->tensors[i] = (gf_tensor){i, array->dtype, array->shape, array->ndim, array->data};
    }
    const gf_push_args push = {.size = sizeof push,
                               .job = job->name,
                               .job_id = job->id,
                               .round = parcel->step,
                               .worker = parcel->index,
                               .final = true,
                               .tensors = outbox->tensors,
                               .n_tensors =
                                   parcel->weight == 0 ? 0 : gradients->n - !parcel->has_loss,
                               .weight = parcel->weight,
                               .timeout_ms = GF_NO_TIMEOUT};
    outbox->unsent = NULL;
    parcel->sent_ms = clock_now_ms();
    return gf_push_submit(job->client, &push, &parcel->op, &error) == GF_OK ||
           loop_fail_with(job, &error);
}
