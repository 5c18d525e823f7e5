/* Tells whether a file has changed, without reading it. */
#pragma once

#include <stdbool.h>
#include <sys/stat.h>
#include <time.h>

/* All bytes 0: there is no file. */
struct stamp {
    dev_t device;
    ino_t inode;
    off_t size;
    struct timespec changed;
};

/* Takes the stamp of the file again. Returns true if it is another one.   */
bool stamp_renew(struct stamp *stamp, const char *path);
