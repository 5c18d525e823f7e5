/* The files of a state directory. Several threads can use different files, and different
 * parts of a file, at the same time.
 *
 * All functions that return an int return 0 or an errno. */
#pragma once

#include <stdbool.h>
#include <stdint.h>

#include "base/must.h"

enum disk_file {
    DISK_LOG,
    DISK_NEW_LOG, /* replaces the log when it is complete */
    DISK_TENSORS,
    DISK_FILES
};

struct disk;

/* Opens the files of the folder, which is borrowed until disk_close(). Sets *disk to NULL after an
 * error. lazy: disk_sync() does not wait, so a loss of power can damage the files. */
MUST_USE int disk_open(int folder, bool lazy, struct disk **disk);

/* NULL is allowed. */
void disk_close(struct disk *disk);

/* Returns 0 if the file does not exist. */
uint64_t disk_bytes(const struct disk *disk, enum disk_file file);

/* Returns the free space. UINT64_MAX: unknown. */
uint64_t disk_free_bytes(const struct disk *disk);

/* Reads exactly so many bytes. */
MUST_USE int disk_read(struct disk *disk, enum disk_file file, uint64_t at, void *to,
                       uint64_t bytes);

/* Writes all bytes. They are durable after the next disk_sync() that begins later. */
MUST_USE int disk_write(struct disk *disk, enum disk_file file, uint64_t at, const void *from,
                        uint64_t bytes);
MUST_USE int disk_sync(struct disk *disk, enum disk_file file);

/* Makes the new log, which is empty then. A second call needs no further descriptor. */
MUST_USE int disk_create_log(struct disk *disk);

/* The new log, which must be durable, takes the place of the log. All names are durable then. */
MUST_USE int disk_replace_log(struct disk *disk);

/* Frees the space of the file behind the first `bytes`. A failure only wastes space. */
void disk_trim(struct disk *disk, enum disk_file file, uint64_t bytes);

/* Frees the space of a range of the file. A failure only wastes space. */
void disk_punch(struct disk *disk, enum disk_file file, uint64_t at, uint64_t bytes);

/* Takes space for a range of the file, and keeps its bytes. After a failure, writes may lack space. */
void disk_allocate(struct disk *disk, enum disk_file file, uint64_t at, uint64_t bytes);

/* Has another program put a file in the place of the log? Any thread can ask, at any time. */
bool disk_log_is_replaced(const struct disk *disk);
