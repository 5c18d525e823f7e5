/* The settings of a job as JSON, which `describe --json` prints and an export of weights records.
 * Exports of earlier releases contain these members, so their names and meanings must stay. */
#pragma once

#include <gradfold/gradfold.h>
#include <jansson.h>

#include "base/optimizer.h"
#include "output.h"

/* NULL: there is no memory. */
json_t *job_settings_json(const gf_job *job);

/* Does the job have an optimizer, raw ids or `init`? Then its export needs FILE_FORMAT. */
bool job_has_optimizers(const gf_job *job);

double *optimizer_number_in(gf_optimizer *optimizer, enum optimizer_number number);

/* Sets the rules that a job with held weights can choose. Returns false if one is missing or wrong.
 * optimizer: the memory of args->optimizer. */
bool job_settings_read_rules(json_t *settings, gf_job_args *args, gf_optimizer *optimizer);

size_t job_settings_count_nodes(const json_t *settings);

/* Sets all but the dtype and the shape. The name is borrowed from `settings`. optimizer, init: the
 * memory of the node's pointers. */
bool job_settings_read_node(json_t *settings, size_t id, gf_node *node, gf_optimizer *optimizer,
                            gf_uniform *init);

/* The node's name, or else one such as "#3", which is written to `memory`. */
const char *tensor_name_of_node(const gf_node *node, size_t id, struct short_text *memory);

/* Convert between gf_job.training and its text. */
struct short_text training_text(uint64_t training);
bool training_read(uint64_t *training, const char *text);

struct named_part {
    gf_part part;
    char text[300]; /* the memory of the part's name */
};

/* Returns false unless the text is "NAME" or "NAME:NUMBER". */
bool named_part_read(struct named_part *named, const char *text);
