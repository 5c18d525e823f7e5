/* Where checkpoint files are: in directories, or at URLs. The two differ only in four operations.
 *
 * Each operation returns 0, or an errno with the reason in `error`. A path is a file's name in a
 * directory, or a URL, like the place with which the storage was opened. */
#pragma once

#include <stdint.h>
#include <time.h>

#include "storage/whole_file.h"

struct storage_entry {
    const char *name;
    int failure; /* why the fields below are unknown; 0: they are known */
    uint64_t bytes;
    time_t modified; /* 0: the storage keeps no times */
};

/* Returns 0, or an errno that ends the listing. */
typedef int storage_visit(void *context, const struct storage_entry *entry);

enum write_mode {
    WRITE_UNIQUE,   /* under a name that nobody reads before the file has the size in that name */
    WRITE_NOTE,     /* only the name counts, and several workers may write it at the same time */
    WRITE_NEW,      /* the file appears whole or not at all. EEXIST: the name is taken */
    WRITE_REPLACING /* like WRITE_NEW, and an old file stays until the new one is whole */
};

struct storage_content {
    enum write_mode mode;
    uint64_t bytes; /* is used only to choose the size of an upload's parts */
    whole_file_fill *fill;
    const void *context;
    whole_file_confirm *confirm; /* only for WRITE_NEW and WRITE_REPLACING in a directory */
};

struct storage_options {
    const char *python;         /* for URLs, unless $GRADFOLD_PYTHON is set; NULL: python3 */
    bool (*is_cancelled)(void); /* ends a wait for a bucket; may be NULL */
};

struct storage;

/* file:///data is the directory /data, and no URL. storage_local_path() skips that prefix, and
 * returns any other place unchanged. */
bool storage_is_url(const char *place);
const char *storage_local_path(const char *place);

/* Touches no file. Returns NULL after an error, whose text may be shown without the place: a URL
 * with a password is refused, because paths appear in logs. */
struct storage *storage_open(const char *place, const struct storage_options *options,
                             struct error *error);

/* Several threads may use a storage. Each holds it, and the last release frees it. NULL is allowed. */
struct storage *storage_hold(struct storage *storage);
void storage_release(struct storage *storage);

/* Ends an operation on a bucket for which a different thread waits. Returns false for directories,
 * because a system call cannot be ended. */
bool storage_cancel(struct storage *storage);

/* ENOENT: there is no such directory. visit NULL: only tests that it can be listed. */
int storage_list(struct storage *storage, const char *directory, storage_visit *visit,
                 void *context, struct error *error);

/* A file that is read from front to back. At a URL, other operations wait until it is closed. */
struct storage_reader {
    uint64_t bytes; /* of the file, but at most bytes_max */
    FILE *file;
    struct bucket_download *download;
};

/* Call storage_reader_close() after both results. */
int storage_reader_open(struct storage_reader *reader, struct storage *storage, const char *path,
                        uint64_t bytes_max, struct error *error);

/* *got is less than `bytes` only after a failure, or if the file has shrunk. */
int storage_reader_read(struct storage_reader *reader, void *data, uint64_t bytes, uint64_t *got,
                        struct error *error);
void storage_reader_close(struct storage_reader *reader);

/* Reads the first bytes_max bytes, or all that there are. content: from malloc(), the caller's. */
int storage_read(struct storage *storage, const char *path, uint64_t bytes_max, uint8_t **content,
                 uint64_t *bytes, struct error *error);

int storage_write(struct storage *storage, const char *path, const struct storage_content *content,
                  struct error *error);

int storage_delete(struct storage *storage, const char *path, struct error *error);
