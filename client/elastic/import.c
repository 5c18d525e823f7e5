/* A job that begins with a checkpoint. It is uploaded, like one that its server has lost. */
#include "elastic/checkpoints.h"
#include "elastic/joining.h"
#include "link/report.h"

static void import_packed(struct loop_job *job, gf_client *client, uint64_t step,
                          const struct packed_state *packed)
{
    struct uploads uploads;
    if (!uploads_init(&uploads, NULL))
        loop_fail_for_memory(job);
    else if (job_connect(job, client) && job_create_for_import(job) &&
             !checkpoint_reseed(job, &uploads, (struct reseed){.run = job->id, .step = step},
                                packed) &&
             !job_has_checkpoint(job))
        job_abandon(job);
    uploads_free(&uploads);
    job_disconnect(job);
}

gf_code gf_checkpoint_import(gf_client *client, const char *name, const gf_checkpoint *checkpoint,
                             gf_error *error)
{
    struct loop_job job = {.name = (char *)(uintptr_t)name};
    struct packed_state packed = {0};
    if (name == NULL)
        return report(error, GF_INVALID_ARGUMENT, "cannot import a checkpoint: job is NULL");
    if (packed_state_copy(&packed, &checkpoint->state, &job.failure) == GF_OK)
        import_packed(&job, client, checkpoint->step, &packed);
    packed_state_free(&packed);
    return report_copy(error, &job.failure);
}
