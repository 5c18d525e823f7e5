#include "elastic/state/user_state.h"

#include <string.h>
#include <sys/param.h>

#include "base/shape.h"

#define LEFT_WITH_ZEROS \
    "this worker has left job '%s' in step %" PRIu64 ", in which it got zeros for a lost mean. "

/* Without set_state(), a load writes to the `data` of each array. */
static bool check_is_on_host(gf_loop *loop, const gf_state *state)
{
    for (size_t i = 0; i < state->n_arrays; i++)
        if (array_is_on_device(&state->arrays[i]))
            return loop_fail(&loop->job, GF_INVALID_ARGUMENT,
                             "cannot use array %zu of the state: an array with read() needs "
                             "get_state() and set_state()",
                             i);
    return true;
}

static bool get_state(gf_loop *loop, gf_state *state)
{
    gf_error error;
    *state = loop->args.state;
    if (loop->args.get_state != NULL) {
        if (!loop->args.get_state(loop->args.context, state))
            return loop_fail(&loop->job, GF_CLIENT_CANCELLED,
                             "the program's get_state function has failed");
    }
    if (state_check(state, &error) != GF_OK)
        return loop_fail_with(&loop->job, &error);
    if (loop->args.get_state == NULL)
        return check_is_on_host(loop, state);
    return device_state_supervise(&loop->device_state, &loop->job, state);
}

static bool pack_state(gf_loop *loop, struct packed_state *to,
                       gf_code (*pack)(struct packed_state *, const gf_state *, gf_error *))
{
    gf_state state;
    gf_error error;
    if (!get_state(loop, &state))
        return false;
    if (pack(to, &state, &error) != GF_OK)
        return loop_fail_with(&loop->job, &error);
    return true;
}

bool user_state_copy(gf_loop *loop, struct packed_state *to)
{
    return pack_state(loop, to, packed_state_copy);
}

bool user_state_view(gf_loop *loop, struct packed_state *view)
{
    return pack_state(loop, view, packed_state_view);
}

bool user_state_measure(gf_loop *loop, struct state_size *size)
{
    gf_state state;
    if (!get_state(loop, &state))
        return false;
    *size = (struct state_size){0};
    for (size_t i = 0; i < state.n_arrays; i++) {
        uint64_t bytes = 0;
        if (array_bytes(&state.arrays[i], &bytes))
            size->bytes += bytes;
        size->is_on_device |= state.arrays[i].read != NULL;
    }
    return true;
}

static bool have_same_type(const gf_array *a, const gf_array *b)
{
    uint64_t a_bytes = 0, b_bytes = 0;
    const bool are_valid = array_bytes(a, &a_bytes) && array_bytes(b, &b_bytes);
    return are_valid && a->dtype == b->dtype && a_bytes == b_bytes;
}

/* Checks that a saved state can be loaded. The shapes must match. If the program has no set_state
 * callback, the number of arrays and their dtypes must match, too. */
static bool check_fit(gf_loop *loop, const gf_state *own, const gf_state *saved)
{
    const bool is_fixed = loop->args.set_state == NULL;
    char own_shape[SHAPE_TEXT_MAX], saved_shape[SHAPE_TEXT_MAX];
    for (size_t i = 0; i < own->n_arrays; i++) {
        const gf_array *a = &own->arrays[i], *b = state_find(saved, a->name, i);
        if (b != NULL && !shape_equal(a->shape, a->ndim, b->shape, b->ndim))
            return loop_fail(&loop->job, GF_SHAPE_MISMATCH,
                             "cannot load the state of job '%s': '%s' has the shape %s, and had %s "
                             "when it was saved. " LOOP_OTHER_JOB_ADVICE,
                             loop->job.name, a->name, shape_text(own_shape, a->shape, a->ndim),
                             shape_text(saved_shape, b->shape, b->ndim));
        if (is_fixed && (b == NULL || !have_same_type(a, b)))
            return loop_fail(&loop->job, GF_SHAPE_MISMATCH,
                             "cannot load the state of job '%s': it has no array '%s' of this "
                             "type. " LOOP_OTHER_JOB_ADVICE,
                             loop->job.name, a->name);
    }
    if (is_fixed && own->n_arrays != saved->n_arrays)
        return loop_fail(&loop->job, GF_SHAPE_MISMATCH,
                         "cannot load the state of job '%s': it has %zu arrays, "
                         "not %zu. " LOOP_OTHER_JOB_ADVICE,
                         loop->job.name, saved->n_arrays, own->n_arrays);
    return true;
}

bool user_state_set(gf_loop *loop, const struct packed_state *from)
{
    gf_state own;
    if (!get_state(loop, &own))
        return false;
    if (!check_fit(loop, &own, &from->state))
        return false;
    if (loop->args.set_state != NULL) {
        if (!loop->args.set_state(loop->args.context, &from->state))
            return loop_fail(&loop->job, GF_CLIENT_CANCELLED,
                             "the program's set_state function has failed");
        return true;
    }
    for (size_t i = 0; i < own.n_arrays; i++) {
        uint64_t bytes = 0;
        if (array_bytes(&own.arrays[i], &bytes) && bytes > 0)
            memcpy(own.arrays[i].data, state_find(&from->state, own.arrays[i].name, i)->data,
                   bytes);
    }
    return true;
}

bool user_state_take_fetched(gf_loop *loop)
{
    struct loop_job *job = &loop->job;
    struct loaded_checkpoint *fetched = &loop->fetched;
    if (!user_state_set(loop, &fetched->packed))
        return false;
    if (!job->has_state) /* a new worker must now register the run on its servers */
        loop->is_joined = false;
    loop->has_undone_zeros = false;
    const bool skips_steps = !job->has_state || fetched->head.position.step != job->position.step;
    loop->witness.is_due |= skips_steps && loop->witness.may_check;
    job->witness = fetched->witness;
    loop->loaded = fetched->head;
    loop->non_finite = fetched->packed.non_finite;
    job->has_state = true;
    job->position = fetched->head.position;
    job->saved_step = MAX(job->saved_step, job->position.step);
    if (job->servers != NULL)
        servers_note_progress(job);
    fetched->head.exists = false;
    packed_state_free(&fetched->packed);
    return true;
}

/* The loop keeps the checkpoint, because a program may still continue its step and update. */
void user_state_undo_zeros(gf_loop *loop)
{
    struct loop_job *job = &loop->job;
    const bool has_wrong_state = loop->phase == PHASE_UPDATING && loop->has_taken_zeros;
    if (!has_wrong_state || loop->has_undone_zeros || loop_has_failed(loop))
        return;
    loop->has_undone_zeros = true; /* a later release must not overwrite the program's changes */
    /* Only a worker that has given up its wait after leave() has no checkpoint. */
    bool is_loaded = loop->fetched.head.exists;
    if (is_loaded)
        is_loaded = user_state_set(loop, &loop->fetched.packed);
    if (is_loaded) {
        loop_log(job, true,
                 LEFT_WITH_ZEROS "The checkpoint of step %" PRIu64 " has replaced its state. "
                                 "Do not decide to stop in a step whose loss() is missing",
                 job->name, job->position.step, loop->fetched.head.position.step);
        return;
    }
    loop_fail(job, GF_UNAVAILABLE, LEFT_WITH_ZEROS "Its state is not a valid model", job->name,
              job->position.step);
    loop_log(job, true, "%s", job->failure.message); /* the program may make no further call */
}

bool user_state_hash_arrays(gf_loop *loop, struct packed_state *hashes)
{
    return pack_state(loop, hashes, state_hash_arrays);
}

bool user_state_compare(gf_loop *loop, const struct packed_state *hashes, bool *differs,
                        char text[static DIFFERENCE_TEXT_MAX])
{
    struct packed_state now = {0};
    const bool is_ok = user_state_hash_arrays(loop, &now);
    *differs = is_ok && state_difference(&hashes->state, &now.state, text);
    packed_state_free(&now);
    return is_ok;
}
