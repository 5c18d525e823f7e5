/* The weights, or else the newest sums, of a job that is not elastic, in the form of an export. */
#pragma once

#include "command.h"
#include "storage/checkpoint_file.h"

#define SETTINGS_KEY "job"  /* metadata: job_settings_json() */
#define PART_KEY     "part" /* metadata: the option --part of the export */

struct pulled_job {
    gf_checkpoint checkpoint; /* the arrays have the order of the nodes */
    enum file_content content;
    const char *metadata[5]; /* for checkpoint_file_options */

    /* The memory that the fields above point to. */
    gf_job *job;
    gf_array *arrays;
    gf_gradient *gradients;      /* what is pulled for each array */
    struct short_text *id_names; /* of the nodes that have no name, by their ids */
    char *settings;
};

/* Prints its error. line: of `gradfoldctl export`, borrowed until pulled_job_free(). Without --part,
 * the job must have no parts. Call pulled_job_free() after each result. */
enum exit_status pulled_job_read(struct pulled_job *pulled, const struct command_line *line,
                                 gf_client *client);

void pulled_job_free(struct pulled_job *pulled);
