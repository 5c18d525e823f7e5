/* gf_checkpoint_import(): begins a new run with a given state. Its first worker adds the settings. */
#include "elastic/servers/addresses.h"
#include "elastic/servers/joining.h"
#include "gradfold/witnessed.h"
#include "link/report.h"

static void import_state(struct loop_job *job, uint64_t step, const struct packed_state *state)
{
    bool is_own = false;
    const bool is_joined = job_join(job, true);
    if (is_joined && job->run == 0)
        job_begin_run(job, step, state, &is_own);
    if (!is_own && (job->failure.code == GF_OK || job->failure.code == GF_ALREADY_EXISTS))
        report(&job->failure, GF_ALREADY_EXISTS,
               "job '%s' exists. Choose a different name, or export and delete that job first",
               job->name);
}

gf_code gf_checkpoint_import_witnessed(gf_client *client, const char *name,
                                       const gf_checkpoint *checkpoint, const char *witness,
                                       gf_error *error)
{
    struct loop_job job = {
        .name = (char *)(uintptr_t)name, .spec = GRADFOLD__V1__ELASTIC_SPEC__INIT, .given = client};
    struct packed_state view = {0};
    if (name == NULL || checkpoint == NULL)
        return report(error, GF_INVALID_ARGUMENT, "cannot import a checkpoint: %s is NULL",
                      name == NULL ? "job" : "checkpoint");
    if (packed_state_view(&view, &checkpoint->state, &job.failure) == GF_OK) {
        state_witness_set(&job.witness, checkpoint->step, view.hash, witness);
        import_state(&job, checkpoint->step, &view);
    }
    addresses_close(&job);
    packed_state_free(&view);
    return report_copy(error, &job.failure);
}

gf_code gf_checkpoint_import(gf_client *client, const char *name, const gf_checkpoint *checkpoint,
                             gf_error *error)
{
    return gf_checkpoint_import_witnessed(client, name, checkpoint, NULL, error);
}
