/* Implements the four operations of storage.h for URLs. A Python process, bucket_helper.py,
 * performs them with fsspec, so that gradfold needs no code for each cloud and its credentials.
 *
 * 1. The first operation starts Python, and sends it the helper's source through a socket. A
 *    program in C therefore needs only Python and fsspec, and both sides have the same version.
 * 2. Each operation is one request, followed by frames up to FRAME_DONE. Only one runs at a time.
 * 3. The helper exits when the socket is closed.
 *
 * What can go wrong:
 *   1  Python or a package is missing  the operation fails, and names the command that installs it
 *   2  a request hangs                 the helper is closed; the next operation starts a new one
 *   2  credentials expire, or the      any error but ENOENT also replaces the helper. A listing
 *      connection drops                that fails on an old helper is repeated on a new one
 *   2  an upload is interrupted        the helper aborts it, because FRAME_COMMIT has not arrived
 *   2  the stored size is wrong        the file is deleted, and the write fails */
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

/* Sets the reader's download, also after a failure, and its bytes. */
int bucket_download_open(struct storage_reader *reader, struct bucket *bucket, const char *url,
                         uint64_t bytes_max, struct error *error);
int bucket_download_read(struct bucket_download *download, void *data, uint64_t bytes,
                         uint64_t *got, struct error *error);
void bucket_download_close(struct bucket_download *download);

int bucket_write(struct bucket *bucket, const char *url, const struct storage_content *content,
                 struct error *error);
int bucket_delete(struct bucket *bucket, const char *url, struct error *error);
