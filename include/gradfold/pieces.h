/* Held weights in pieces, for gradfoldctl. This header is not installed, and may change in any
 * release. */
#ifndef GRADFOLD_PIECES_H
#define GRADFOLD_PIECES_H

#include "gradfold/gradfold.h"

#define GF_PIECE_BYTES_MAX (4u << 20)

/* A range that begins in the first node of a pull, and goes on through its other nodes. */
typedef struct gf_piece {
    bool begins; /* pins the newest version. Each other piece lies behind the one before */
    uint64_t first_element;
    uint64_t elements; /* of all nodes together */
} gf_piece;

/* Pulls a piece of one version while the rounds go on. The gradients have ascending nodes, none of
 * them empty, and each has the `bytes` of its share of the piece. The server keeps the version until
 * its last byte is pulled, or until the handle is closed.
 *
 * GF_STALE_ROUND: the server has given up the version, so the export must begin again. */
GF_API gf_code gf_pull_piece(gf_client *client, const gf_pull_args *args, const gf_piece *piece,
                             gf_pull_result *result, gf_error *error);

#endif
