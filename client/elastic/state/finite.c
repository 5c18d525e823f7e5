#include "elastic/state/finite.h"

#include <stdio.h>

/* The server sees no push, so its status would not tell why the worker has ended. */
static void tell_coordinator(struct loop_job *job, char *message)
{
    Gradfold__V1__HealthCheck check = GRADFOLD__V1__HEALTH_CHECK__INIT;
    gf_op *op = NULL;
    if (job->client == NULL || job->failure.code != GF_OK)
        return;
    check.job = job->name;
    check.non_finite = message;
    SET(&check, run, job->run);
    loop_call(job, job->control, REQUEST(health_check, HEALTH_CHECK, &check), &op, NULL);
    gf_op_free(op);
    loop_forget_failure(job);
}

bool finite_check_slice(gf_loop *loop, const struct slice *slice, const void *data)
{
    const struct layout *layout = &loop->work.layout;
    const gf_array *array = &layout->arrays[slice->array];
    char what[GF_ERROR_MESSAGE_MAX / 2] = "the loss";
    if (loop->args.non_finite == GF_PROPAGATE)
        return true;
    const int64_t found = fold_find_non_finite((enum dtype)array->dtype, data, slice->elements);
    if (found == FOLD_ALL_FINITE)
        return true;
    const uint64_t element = slice->offset / dtype_size((enum dtype)array->dtype) + (uint64_t)found;
    if (slice->array != layout_loss(layout))
        snprintf(what, sizeof what, "element %" PRIu64 " of '%.100s'", element, array->name);
    char fault[GF_ERROR_MESSAGE_MAX];
    snprintf(fault, sizeof fault,
             "cannot push micro-batch %" PRIu32 " of step %" PRIu64 ": %s is NaN or infinite",
             loop->index, loop->job.position.step, what);
    tell_coordinator(&loop->job, fault);
    return loop_fail(&loop->job, GF_NON_FINITE,
                     "%s. The job is unharmed. If the program drops such a step itself, as "
                     "GradScaler does, continue the job with non_finite=\"propagate\", `gradfold "
                     "worker --non-finite propagate` or GRADFOLD_NON_FINITE=propagate",
                     fault);
}

bool finite_check_slice_products(gf_loop *loop, const struct slice *slice, const void *data,
                                 uint32_t weight)
{
    const gf_array *array = &loop->work.layout.arrays[slice->array];
    const struct tensor tensor = {
        .data = data, .dtype = (enum dtype)array->dtype, .weight = weight};
    if (slice->rounding == ROUNDING_OFF || weight <= 1 || loop->args.non_finite == GF_PROPAGATE)
        return true;
    if (products_are_finite(&tensor, slice->elements))
        return true;
    if (!finite_check_slice(loop, slice, data)) /* a NaN in the gradient has its own message */
        return false;
    return loop_fail(&loop->job, GF_NON_FINITE,
                     "cannot push micro-batch %" PRIu32 " of step %" PRIu64
                     ": with rounding, '%.100s' times its weight must fit float32. The job "
                     "is unharmed",
                     loop->index, loop->job.position.step, array->name);
}

bool finite_check_pushed(gf_loop *loop)
{
    const struct layout *layout = &loop->work.layout;
    for (const struct slice *s = layout->slices; s < layout->slices + layout->n_slices; s++) {
        const uint8_t *array = loop->pushed[s->array];
        if (array == NULL)
            continue;
        if (!finite_check_slice(loop, s, array + s->offset))
            return false;
    }
    return true;
}

bool finite_check_pushed_products(gf_loop *loop, uint32_t weight)
{
    const struct layout *layout = &loop->work.layout;
    for (const struct slice *s = layout->slices; s < layout->slices + layout->n_slices; s++) {
        const uint8_t *array = loop->pushed[s->array];
        if (array == NULL)
            continue;
        if (!finite_check_slice_products(loop, s, array + s->offset, weight))
            return false;
    }
    return true;
}
