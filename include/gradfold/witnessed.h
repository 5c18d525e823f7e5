/* The witness of an exported checkpoint, for gradfoldctl. This header is not installed, and may
 * change in any release. */
#ifndef GRADFOLD_WITNESSED_H
#define GRADFOLD_WITNESSED_H

#include "gradfold/elastic.h"

/* The text by which a worker that loads this checkpoint is checked. checkpoint: from
 * gf_checkpoint_read(), which owns the text. NULL: it has no witness. */
GF_API const char *gf_checkpoint_witness(const gf_checkpoint *checkpoint);

/* Like gf_checkpoint_import(). witness: from gf_checkpoint_witness(), or NULL; borrowed for the call.
 * It applies only if the new job gets the settings and the micro-batches of the old one. */
GF_API gf_code gf_checkpoint_import_witnessed(gf_client *client, const char *job,
                                              const gf_checkpoint *checkpoint, const char *witness,
                                              gf_error *error);

#endif
