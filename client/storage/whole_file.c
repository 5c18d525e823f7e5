#include "storage/whole_file.h"

#include <errno.h>
#include <fcntl.h>
#include <inttypes.h>
#include <libgen.h>
#include <stdlib.h>
#include <string.h>
#include <sys/random.h>
#include <unistd.h>

static bool lacks_rename(int failure)
{
    return failure == ENOSYS || failure == EOPNOTSUPP || failure == EINVAL || failure == EXDEV;
}

/* Returns 0 or an errno. EINVAL is a failure: GeeseFS 0.43 reports a refused upload in that way, as
 * after the end of a token, and its close() then succeeds. */
static int fill_and_sync(FILE *file, whole_file_fill *fill, const void *context)
{
    if (!fill(file, context))
        return errno;
    if (fflush(file) != 0)
        return errno;
    if (fsync(fileno(file)) == 0)
        return 0;
    return errno == ENOSYS || errno == EOPNOTSUPP ? 0 : errno;
}

int whole_file_write_directly(const char *path, bool replaces, whole_file_fill *fill,
                              const void *context)
{
    FILE *file = fopen(path, replaces ? "we" : "wxe");
    if (file == NULL)
        return errno;
    int failure = fill_and_sync(file, fill, context);
    if (fclose(file) != 0 && failure == 0)
        failure = errno;
    if (failure != 0)
        unlink(path);
    return failure;
}

/* Returns 0 or an errno. The name `from` may remain. */
static int give_final_name(const char *from, const char *to, bool replaces)
{
    if (!replaces) {
        if (renameat2(AT_FDCWD, from, AT_FDCWD, to, RENAME_NOREPLACE) == 0 || link(from, to) == 0)
            return 0;
        if (errno == EEXIST || access(to, F_OK) == 0)
            return EEXIST;
    }
    return rename(from, to) == 0 ? 0 : errno;
}

void whole_file_sync_name(char *path)
{
    const int fd = open(dirname(path), O_RDONLY | O_DIRECTORY | O_CLOEXEC);
    if (fd >= 0) {
        fsync(fd);
        close(fd);
    }
}

static bool fill_with_copy(FILE *file, const void *path)
{
    char block[1 << 16];
    FILE *from = fopen(path, "re");
    if (from == NULL)
        return false;
    size_t n;
    do
        n = fread(block, 1, sizeof block, from);
    while (n > 0 && fwrite(block, 1, n, file) == n);
    const bool is_whole = n == 0 && !ferror(from);
    const int failure = errno;
    fclose(from);
    errno = failure;
    return is_whole;
}

bool whole_file_write(const char *path, bool replaces, whole_file_fill *fill,
                      whole_file_confirm *confirm, const void *context, struct error *error)
{
    uint32_t suffix; /* random, because processes in different containers have equal ids */
    char *temporary;
    if (getrandom(&suffix, sizeof suffix, 0) < 0 ||
        asprintf(&temporary, "%s.%08" PRIx32 ".tmp", path, suffix) < 0) {
        error_set(error, CODE_UNAVAILABLE, "%s", strerror(errno));
        return false;
    }
    bool keeps_temporary = false;
    int failure = whole_file_write_directly(temporary, false, fill, context);
    if (failure == 0 && confirm != nullptr && !confirm(context)) {
        failure = ECANCELED;
        unlink(temporary);
    }
    if (failure == 0) {
        failure = give_final_name(temporary, path, replaces);
        if (lacks_rename(failure))
            failure = whole_file_write_directly(path, replaces, fill_with_copy, temporary);
        /* A bucket's rename is not atomic either: it may have deleted the old file. */
        keeps_temporary = failure != 0 && failure != EEXIST && failure != EISDIR;
        if (!keeps_temporary)
            unlink(temporary);
    }
    if (keeps_temporary)
        error_set(error, CODE_UNAVAILABLE, "%s. The complete file is '%s'", strerror(failure),
                  temporary);
    else if (failure != 0)
        error_set(error, CODE_UNAVAILABLE, "%s", strerror(failure));
    else
        whole_file_sync_name(temporary);
    free(temporary);
    return failure == 0;
}
