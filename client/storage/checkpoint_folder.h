/* The files of one job in a checkpoint folder:
 *
 *     FOLDER/JOB/step-STEP-RUN-TAG-BYTES.safetensors      a checkpoint; TAG is its group and a nonce
 *     FOLDER/JOB/last-STEP-RUN-TAG-BYTES.safetensors      one with which a program has ended the job
 *     FOLDER/JOB/.witness-STEP-RUN-TAG                    of a checkpoint: see elastic/state/witness.h
 *     FOLDER/JOB/deleted-RUN, superseded-RUN              tombstones
 *     FOLDER/JOB/no-checkpoint-yet                        the marker of a job before its first file
 *     FOLDER/JOB/probe-NONCE                              exists only for a moment
 *     FOLDER/JOB/format-N                                 the directory's format, unless that is 1
 *
 * The folder may be a bucket, also a mounted one. So each file is written once, from front to back, under a new
 * name, and nothing is renamed, linked or locked. A listing tells all but the checksums: a file is
 * complete if it has the size in its name. Files with other names are never touched.
 *
 * A release that changes the names, or the format of a checkpoint, must first add format-N. Older
 * releases then refuse to list the directory, so they neither miss its files nor delete them.
 *
 * Each function that returns an int returns 0, or an errno with its text in `reason`. */
#pragma once

#include <limits.h>
#include <stdint.h>
#include <time.h>

#include "storage/storage.h"

enum folder_file_kind {
    FILE_STEP,
    FILE_LAST,
    FILE_DELETED,
    FILE_SUPERSEDED,
    FILE_KINDS
};

struct folder_file {
    enum folder_file_kind kind;
    uint64_t run;
    /* Only for checkpoints. */
    uint64_t step;
    uint16_t group; /* is equal for the files of workers that have the same coordinator */
    uint16_t nonce;
    uint64_t bytes;
    bool is_complete;
    time_t modified;
};

static inline bool folder_file_is_checkpoint(const struct folder_file *file)
{
    return file->kind == FILE_STEP || file->kind == FILE_LAST;
}

struct job_folder {
    struct storage *storage;
    struct error reason;
    char path[PATH_MAX - NAME_MAX]; /* FOLDER/JOB */
    struct folder_file *files;      /* of the last listing; of checkpoints, the most recent first */
    size_t n_files;
    bool exists; /* the last listing has found the job's directory */
    bool has_marker;
    unsigned long format; /* the highest N of a name format-N in the last listing */
    bool is_empty;        /* the last listing had no name of any kind, except probes */
};

/* Touches no file. Call job_folder_free() after each result. A URL that is refused may have a secret,
 * so show only the reason then. */
int job_folder_init(struct job_folder *folder, const char *directory, const char *job,
                    const struct storage_options *options);

/* Makes a folder without a listing for a different thread. */
void job_folder_share(struct job_folder *copy, const struct job_folder *folder);

void job_folder_free(struct job_folder *folder);

/* Sets `files`. FOLDER must exist, because a missing one may be a mistyped URL, or a bucket that
 * is not mounted. ENOTSUP: the job's directory has a later format. */
int job_folder_list(struct job_folder *folder);

/* Sets a whole message about the failure of job_folder_list(). */
void job_folder_explain_listing(const struct job_folder *folder, int failure,
                                struct error *message);

char *job_folder_path(const struct job_folder *folder, const struct folder_file *file,
                      char path[static PATH_MAX]);

/* NULL: the listing has no tombstone of the run. */
const struct folder_file *job_folder_tombstone(const struct job_folder *folder, uint64_t run);

int job_folder_add(struct job_folder *folder, const struct folder_file *file, whole_file_fill *fill,
                   const void *context);

int job_folder_add_tombstone(struct job_folder *folder, uint64_t run, enum folder_file_kind kind);

int job_folder_add_witness(struct job_folder *folder, const struct folder_file *file,
                           const char *text);

/* Returns a text from malloc(). NULL: the checkpoint has no witness that can be read. */
char *job_folder_read_witness(struct job_folder *folder, const struct folder_file *file);

int job_folder_add_marker(struct job_folder *folder);

/* Creates a file in the job's directory, and lists it again. That tests the right to write, and ends
 * an old listing: s3fs keeps one until a file is created, and gcsfuse hides a directory until
 * mkdir(). A directory that did not exist gets the marker. */
int job_folder_refresh(struct job_folder *folder);

/* Deletes the marker, and the listed checkpoints that `added` has made useless. One of `kept_step`
 * stays, and so do the newest of two other groups. Returns the errno of the last deletion that has failed. */
int job_folder_prune(struct job_folder *folder, const struct folder_file *added,
                     uint64_t kept_step);

/* For a full folder: deletes the listed checkpoints before `wanted`, except the newest complete one
 * and those of `kept_step`. The newest of other groups go last. Counts them, and returns like job_folder_prune(). */
int job_folder_make_room(struct job_folder *folder, const struct folder_file *wanted,
                         uint64_t kept_step, size_t *n_deleted);

/* Replaces all listed checkpoints by tombstones, and counts them. */
int job_folder_delete(struct job_folder *folder, size_t *n_deleted);
