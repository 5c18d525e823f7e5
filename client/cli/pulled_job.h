/* The weights, or else the newest sums, of a job that is not elastic, in the form of an export. */
#pragma once

#include "base/servers.h"
#include "command.h"
#include "job_settings.h"
#include "storage/checkpoint_file.h"

#define SETTINGS_KEY    "job"         /* metadata: job_settings_json() */
#define PART_KEY        "part"        /* metadata: the option --part of the export */
#define GIVEN_NAMES_KEY "given_names" /* metadata: gf_job.given_names */
#define VERSIONS_KEY    "versions" /* metadata of spread weights: [12,13], in the order of the list */

struct pulled_job {
    /* The arrays have the order in which the server gives pieces. Held weights have no step and no
     * data here, because they come from a weight_stream. */
    gf_checkpoint checkpoint;
    enum file_content content;
    const char *metadata[11];   /* for checkpoint_file_options */
    struct short_text training; /* "" for sums */
    gf_job *job;
    const gf_part *part;    /* NULL: the job has no parts */
    gf_gradient *gradients; /* what is pulled for each array */
    bool *follows_ids;      /* of each array: see weight_array_follows_ids() */

    /* The memory that the fields above point to. */
    struct named_part named;
    gf_array *arrays;  /* with their names */
    uint64_t **shapes; /* of the tables with raw ids, by their nodes: with the stored rows */
    json_t *given_names;
    char *settings;
    char versions[SERVERS_MAX * sizeof "18446744073709551615" + 2];
};

/* Prints its error. line: of `gradfoldctl export`, borrowed until pulled_job_free(). Without --part,
 * the job must have no parts. Call pulled_job_free() after each result. */
enum exit_status pulled_job_read(struct pulled_job *pulled, const struct command_line *line,
                                 gf_client *client);

/* Takes the sizes of the version that a weight_stream has pinned. stored_rows: for each node. now: the
 * job since then. It may have grown, and an older capacity could be too small for the rows. */
enum exit_status pulled_job_resize(struct pulled_job *pulled, const uint64_t *stored_rows,
                                   const gf_job *now);

/* versions: for each server of a spread job. */
void pulled_job_note_versions(struct pulled_job *pulled, const uint64_t *versions);

void pulled_job_free(struct pulled_job *pulled);
