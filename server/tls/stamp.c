#include "tls/stamp.h"

#include <string.h>

bool stamp_renew(struct stamp *stamp, const char *path)
{
    struct stat file;
    struct stamp now;
    memset(&now, 0, sizeof now);
    if (stat(path, &file) == 0) {
        now.device = file.st_dev;
        now.inode = file.st_ino;
        now.size = file.st_size;
        now.changed = file.st_ctim;
    }
    bool changed = memcmp(&now, stamp, sizeof now) != 0;
    *stamp = now;
    return changed;
}
