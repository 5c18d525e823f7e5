/* Where the time of an elastic job goes, when the job will end, and whether more workers would help.
 * docs/monitoring.md states the rule. */
#pragma once

#include "base/remedies.h"
#include "core/elastic/elastic_job.h"

extern const char *const step_phase_names[STEP_PHASES];

struct outlook {
    uint32_t unresponsive_workers;
    uint64_t file_age_ms;    /* of the newest file in the checkpoint folder, if there is one */
    const char *limit;       /* NULL: no step is measured, and the fields below are not set */
    struct step_times times; /* the mean of the responsive workers */
    uint64_t remaining_ms;   /* 0: unknown */
    /* One sentence about `limit`, and one for each setting that would help. */
    char advice[320 + REMEDIES_TEXT_MAX];
};

/* Needs the core's mutex. */
struct outlook outlook_of(const struct elastic_job *elastic, uint64_t now_ms);
