#include "lib/spread_job.h"

#include <stdlib.h>

void spread_job_release(struct spread_job *job)
{
    if (job == NULL || atomic_fetch_sub(&job->references, 1) > 1)
        return;
    spread_layout_free(&job->layout);
    free(job);
}
