/* Reads the .npz files of npz_write() and of numpy.savez(). A file may be damaged or hostile. */
#pragma once

#include <gradfold/elastic.h>

struct npz {
    /* In the order of the file. Each has `typestr` and `item_bytes`, and the dtype 0. Its data lie
     * in `content`, and are not aligned. */
    gf_array *arrays;
    size_t n_arrays;
    uint8_t *content; /* the whole file */
    uint64_t content_bytes;
    char error[512]; /* why a function has returned false, without control characters */
};

/* Checks the checksums. Call npz_free() after both results. */
bool npz_read(struct npz *npz, const char *path);
void npz_free(struct npz *npz);

/* Sets npz->error and returns false. */
__attribute__((format(printf, 2, 3))) bool npz_fail(struct npz *npz, const char *format, ...);
