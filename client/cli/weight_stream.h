/* Pulls one version of held weights in pieces, for an export that needs little memory.
 *
 *   1. weight_stream_open() pulls the first piece, which pins the newest version. If there are tables
 *      with raw ids, that piece has their numbers of rows, from which the caller learns their sizes.
 *   2. weight_stream_start() starts a thread, which pulls the other pieces into a short queue,
 *      from which the file takes them.
 *   3. The thread closes the handle after the last piece, so the server can drop the version.
 *
 * The server cancels an export that pulls no piece for 10 s while a round waits for it.
 *
 * What can go wrong:
 *   2  the link is slow                     the pieces shrink, so that each takes under a second
 *   2  the file takes nothing for a while,  small pieces go beyond the queue's limit, for at most
 *      as during an upload to a bucket      a minute
 *   2  the server restarts, or cancels      GF_STALE_ROUND, and the caller opens a new stream */
#pragma once

#include <gradfold/gradfold.h>

#include "storage/checkpoint_file.h"

struct weight_stream;

struct weight_stream_args {
    gf_client **client; /* step 3 closes the handle, and sets it to NULL */
    const gf_job *job;
    const gf_part *part;
    /* In the server's order, each with its array id, its `dtype` and all its `bytes`. The bytes of
     * tables with raw ids are needed only from weight_stream_start() on. */
    const gf_gradient *nodes;
    size_t n_nodes;
    gf_interrupt_check is_interrupted;
};

/* The pointers are valid until weight_stream_close(). */
struct pinned_version {
    uint64_t version;
    const uint64_t *stored_rows; /* for each node of the job, as in gf_job */
    const uint64_t *versions;    /* of a spread job: of each server. `version` is the largest */
    const gf_job *job;           /* as it is in this version, or a moment later */
};

/* args: borrowed until weight_stream_close(), which must follow both results. */
gf_code weight_stream_open(struct weight_stream **stream, const struct weight_stream_args *args,
                           struct pinned_version *pinned, gf_error *error);

gf_code weight_stream_start(struct weight_stream *stream, gf_error *error);

struct checkpoint_source weight_stream_source(struct weight_stream *stream);

/* Returns the failure that has ended the source, or GF_OK. The handle can be used again only after
 * such a failure. */
gf_code weight_stream_close(struct weight_stream *stream, gf_error *error);
