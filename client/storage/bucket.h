/* The four operations of storage.h for URLs. A Python process does them with fsspec, because
 * credentials, regions and three clouds are a library's work. bucket_helper.py is that program.
 *
 * 1. The first operation starts the helper, and sends it its own source through a socket. So a
 *    program in C needs only Python and fsspec, and both sides always have one version.
 * 2. Each operation is a request, and frames up to FRAME_DONE. One runs at a time.
 * 3. The helper ends when the socket is closed.
 *
 * What can go wrong:
 *   1  Python or a package is missing   the operation fails, and names the command that installs it
 *   2  a request hangs                  the socket is closed, and the next operation has a new helper
 *   2  credentials expire, or the       as above, after any failure but ENOENT. A listing that fails
 *      connection drops                 on an old helper is repeated at once on a new one
 *   2  an upload is interrupted         the helper aborts it, because FRAME_COMMIT has not come
 *   2  the store keeps other bytes      their number differs, so the file is deleted, and the write
 *                                       fails */
#pragma once

#include "storage/storage.h"

#define PYTHON_VARIABLE "GRADFOLD_PYTHON"

struct bucket;

struct bucket *bucket_open(const char *url, const struct storage_options *options,
                           struct error *error);
void bucket_close(struct bucket *bucket);
void bucket_cancel(struct bucket *bucket);

int bucket_list(struct bucket *bucket, const char *url, storage_visit *visit, void *context,
                struct error *error);

/* *content is the caller's after a failure, too. */
int bucket_read(struct bucket *bucket, const char *url, uint64_t bytes_max, uint8_t **content,
                uint64_t *bytes, struct error *error);

int bucket_write(struct bucket *bucket, const char *url, const struct storage_content *content,
                 struct error *error);
int bucket_delete(struct bucket *bucket, const char *url, struct error *error);
