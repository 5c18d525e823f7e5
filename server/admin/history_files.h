/* The history in a state directory. Once a second, a thread appends new lines to `history`. When
 * that file is full, all that the store has kept goes to `history.old`. The lines are:
 *
 *   KIND ID JOB BYTES OBJECT                     an entry
 *   job JOB CREATED RUN FINISHED WAITED LOSS     the facts of a job */
#pragma once

#include <limits.h>
#include <uv.h>

#include "admin/history_store.h"

struct history_files {
    struct history_store *store;
    uv_mutex_t *mutex;   /* the core's; NULL: there is no thread, and nothing is saved */
    struct text unsaved; /* lines for the file */
    char path[PATH_MAX], old_path[PATH_MAX], new_path[PATH_MAX];
    uv_thread_t writer;
    uv_cond_t end_writer;
    bool ending;
};

/* Reads the files of an earlier server into the store, and starts the thread. */
void history_files_open(struct history_files *files, const char *folder,
                        struct history_store *store, uv_mutex_t *mutex);

/* Writes the last lines. Also takes a zeroed struct. */
void history_files_close(struct history_files *files);

/* Both need the mutex. */
void history_files_add_last_entry(struct history_files *files, const struct job_history *job);
void history_files_add_facts(struct history_files *files, const struct job_history *job);
