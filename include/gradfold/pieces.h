/* Held weights in pieces, for gradfoldctl. This header is not installed, and may change in any
 * release. */
#ifndef GRADFOLD_PIECES_H
#define GRADFOLD_PIECES_H

#include "gradfold/gradfold.h"

#define GF_PIECE_BYTES_MAX (4u << 20)

/* A range that begins in the first node of a pull, and goes on through its other nodes. */
typedef struct gf_piece_range {
    bool begins; /* pins the newest version. Each other piece lies behind the one before */
    uint64_t first_element;
    uint64_t elements;  /* of all nodes together */
    uint64_t *versions; /* of a spread job: gets that of each server of the list; NULL is allowed */
} gf_piece_range;

/* Pulls a piece of one version while the rounds go on. The gradients have ascending nodes, none of
 * them empty, and each has the `bytes` of its share of the piece. The server keeps the version until
 * its last byte is pulled, or until the handle is closed. Of a spread job, the result has the
 * largest version, a step count is the largest one, and no piece may skip a part of an array.
 *
 * GF_STALE_ROUND: the server has given up the version, so the export must begin again. */
GF_API gf_code gf_pull_piece(gf_client *client, const gf_pull_args *args,
                             const gf_piece_range *piece, gf_pull_result *result, gf_error *error);

/* Gives the data of gf_job_args.initial, one tensor after the other. Each function returns false to
 * end the creation with GF_CLIENT_CANCELLED. */
typedef struct gf_initial_reader {
    bool (*begin)(void *context); /* is called again if the server has lost what was sent */
    bool (*read)(void *context, void *data, size_t bytes);
    bool (*end)(void *context); /* all data is sent, and the job does not exist yet */
    void *context;
} gf_initial_reader;

/* Like gf_job_create(), for initial tensors without `data`. A tensor can also be an optimizer's
 * state, with an array id of base/optimizer.h as its node. The caller checks its size. */
GF_API gf_code gf_job_create_reading(gf_client *client, const gf_job_args *args,
                                     const gf_initial_reader *reader, gf_job **job,
                                     gf_error *error);

#endif
