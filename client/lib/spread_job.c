#include "lib/spread_job.h"

#include <stdlib.h>

#include "link/clock.h"
#include "link/report.h"

void spread_job_release(struct spread_job *job)
{
    if (job == NULL || atomic_fetch_sub(&job->references, 1) > 1)
        return;
    spread_layout_free(&job->layout);
    free(job->export);
    free(job);
}

gf_code spread_job_check_id(const struct spread_job *job, uint64_t job_id, gf_error *error)
{
    if (job_id == 0 || job_id == job->ids[0])
        return GF_OK;
    return report(error, GF_NOT_FOUND,
                  "cannot find job '%.200s': it was deleted, and another job was created with this "
                  "name. To use the new job, create or describe it first",
                  job->name);
}

void spread_job_note_wait(struct spread_job *job, uint32_t share, uint64_t since_ms)
{
    const uint64_t waited_ms = clock_now_ms() - since_ms;
    if (waited_ms > job->waited_ms[share])
        job->waited_ms[share] = waited_ms;
}

uint64_t spread_job_take_wait(struct spread_job *job, uint32_t share)
{
    const uint64_t waited_ms = job->waited_ms[share];
    job->waited_ms[share] = 0;
    return waited_ms;
}
