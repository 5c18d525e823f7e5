#include "loop/joining.h"

#include <inttypes.h>
#include <string.h>

#include "lib/client.h"
#include "lib/spec.h"

#define SETTINGS_KEY "settings"
#define ADVICE       "Give all workers the same program, or take another name for the job"

static bool check_server(struct loop_job *job)
{
    struct attempt attempt = {0};
    gf_server_info info;
    while (attempt_next(job, &attempt))
        gf_ping_part(job->client, job->name, NULL, attempt.timeout_ms, &info, &attempt.error);
    if (attempt.error.code != GF_OK)
        return loop_fail_with(job, &attempt.error);
    if (info.survives != GF_SURVIVES_MACHINE)
        loop_say(job, true,
                 "the server has the only saved copy of the model, and would lose it %s. To keep "
                 "it, start gradfoldd with --state-dir and a directory on a disk",
                 info.survives == GF_SURVIVES_SERVER ? "in a power failure" : "when it ends");
    return true;
}

static bool fail_as_damaged(struct loop_job *job, const char *why)
{
    return loop_fail(job, GF_NOT_FOUND,
                     "cannot go on with job '%s': %s. `gradfoldctl export` saves a checkpoint, and "
                     "`gradfoldctl delete` frees the name",
                     job->name, why);
}

/* The main part is created first, and is never deleted alone. */
static bool check_parts(struct loop_job *job)
{
    struct attempt attempt = {0};
    gf_job_names *parts = NULL;
    bool has_main = false, has_checkpoint = false;
    while (attempt_next(job, &attempt))
        gf_job_list_parts(job->client, job->name, NULL, attempt.timeout_ms, &parts, &attempt.error);
    if (attempt.error.code != GF_OK)
        return attempt.error.code == GF_NOT_FOUND || loop_fail_with(job, &attempt.error);
    for (size_t i = 0; i < gf_job_names_count(parts); i++) {
        has_main |= gf_job_names_get(parts, i)[0] == '\0';
        has_checkpoint |= checkpoint_part_is_named(gf_job_names_get(parts, i));
    }
    gf_job_names_free(parts);
    return has_main || !has_checkpoint || fail_as_damaged(job, "it has a checkpoint, but no means");
}

static gf_spec *means_spec(const struct loop_job *job, const gf_loop_args *args,
                           const gf_state *like)
{
    gf_spec *spec = gf_spec_new(job->name, args->microbatches);
    if (spec == NULL)
        return NULL;
    for (size_t i = 0; i < like->n_arrays; i++) {
        const gf_array *array = &like->arrays[i];
        gf_spec_add_node(spec, array->name, array->dtype, array->shape, array->ndim);
    }
    gf_spec_mark_auxiliary(spec, gf_spec_add_node(spec, NULL, GF_F64, NULL, 0)); /* the loss */
    gf_spec_set_reduction(spec, GF_MEAN);
    /* The means since the checkpoint, and one more for a worker that is a little behind. */
    gf_spec_set_retain_rounds(spec, args->checkpoint_every + 1);
    return spec;
}

/* Says in the words of the loop why the server has refused the spec. */
static bool fail_as_other_job(struct loop_job *job, const gf_loop_args *args, const gf_error *error)
{
    gf_job *main;
    uint64_t id;
    const struct job_address address = client_job_address(job->client, job->name, NULL);
    const bool is_on_two_servers = known_jobs_id(job->client, address, &id, NULL) != GF_OK;
    if (is_on_two_servers || !loop_describe(job, &main))
        return loop_fail_with(job, error);
    if (!job_is_elastic(main))
        loop_fail(job, error->code, "cannot join job '%s': it is no elastic job. Take another name",
                  job->name);
    else if (gf_job_world_size(main) != args->microbatches)
        loop_fail(job, error->code,
                  "cannot join job '%s': it has %" PRIu32 " micro-batches, not %" PRIu32
                  ". " ADVICE,
                  job->name, gf_job_world_size(main), args->microbatches);
    else if (gf_job_retain_rounds(main) != args->checkpoint_every + 1)
        loop_fail(job, error->code,
                  "cannot join job '%s': its checkpoint_every is %" PRIu32 ", not %" PRIu32
                  ". " ADVICE,
                  job->name, gf_job_retain_rounds(main) - 1, args->checkpoint_every);
    else
        loop_fail(job, error->code, "cannot join job '%s': it has other gradients (%s). " ADVICE,
                  job->name, error->message);
    gf_job_free(main);
    return false;
}

/* The first worker's settings are stored. Later workers must match them. */
static bool check_settings(struct loop_job *job, const char *settings)
{
    struct attempt attempt = {0};
    gf_keys *keys = NULL;
    gf_put_args put = {.size = sizeof put,
                       .job = job->name,
                       .job_id = job->id,
                       .key = SETTINGS_KEY,
                       .value = settings,
                       .bytes = strlen(settings),
                       .conditional = true};
    gf_read_args read = {.size = sizeof read,
                         .job = job->name,
                         .job_id = job->id,
                         .prefix = SETTINGS_KEY,
                         .exact = true};
    while (attempt_next(job, &attempt)) {
        put.timeout_ms = read.timeout_ms = attempt.timeout_ms;
        if (gf_put(job->client, &put, NULL, &attempt.error) == GF_OK)
            gf_read(job->client, &read, &keys, &attempt.error);
    }
    if (attempt.error.code != GF_OK)
        return loop_fail_with(job, &attempt.error);
    const char *theirs = keys->n > 0 ? keys->list[0].value : "";
    size_t equal = 0;
    while (theirs[equal] != '\0' && theirs[equal] == settings[equal])
        equal++;
    const size_t from = equal > 40 ? equal - 40 : 0;
    if (theirs[equal] != settings[equal])
        loop_fail(job, GF_ALREADY_EXISTS,
                  "cannot join job '%s': its settings are '%s%.100s', not '%s%.100s'. " ADVICE,
                  job->name, from > 0 ? "..." : "", theirs + from, from > 0 ? "..." : "",
                  settings + from);
    gf_keys_free(keys);
    return job->failure.code == GF_OK;
}

bool job_join(struct loop_job *job, const gf_loop_args *args, const gf_state *like, bool *created)
{
    gf_error error;
    gf_job *main = NULL;
    if (!check_server(job) || !check_parts(job))
        return false;
    const gf_code code =
        loop_create_part(job, means_spec(job, args, like), NULL, created, &main, &error);
    if (code == GF_ALREADY_EXISTS)
        return fail_as_other_job(job, args, &error);
    if (code != GF_OK)
        return loop_fail_with(job, &error);
    job->id = gf_job_id(main);
    gf_job_free(main);
    return check_settings(job, args->settings != NULL ? args->settings : "");
}

static bool means_fit(const gf_job *main, const struct checkpoint_head *head)
{
    gf_round oldest = {0};
    gf_job_round(main, 0, &oldest);
    if (head->format == 0)
        return gf_job_open_round(main) == 0 && oldest.pushes == 0;
    return oldest.round <= head->step && head->step <= gf_job_open_round(main);
}

/* The job goes on meanwhile, so only a checkpoint that is still the newest one must fit. */
bool job_load(struct loop_job *job, struct checkpoint_head *head, struct packed_state *state,
              uint64_t *steps_done)
{
    struct checkpoint_head later;
    gf_job *main;
    do {
        if (!checkpoint_load(job, head, state) || !loop_describe(job, &main))
            return false;
        const bool fits = means_fit(main, head);
        *steps_done = gf_job_open_round(main);
        gf_job_free(main);
        if (fits)
            return true;
        if (!checkpoint_read_head(job, &later))
            return false;
    } while (memcmp(&later, head, sizeof later) != 0);
    return fail_as_damaged(job, head->format == 0
                                    ? "it has means, but no checkpoint"
                                    : "its checkpoint and its means do not fit together");
}

void job_abandon(struct loop_job *job)
{
    struct checkpoint_head head;
    if (checkpoint_read_head(job, &head) && head.format == 0)
        gf_job_delete(job->client, job->name, NULL, GF_DEFAULT_TIMEOUT, NULL);
}
