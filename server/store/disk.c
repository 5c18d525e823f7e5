#include "store/disk.h"

#include <errno.h>
#include <fcntl.h>
#include <pthread.h>
#include <stdio.h>
#include <stdlib.h>
#include <sys/stat.h>
#include <sys/statvfs.h>
#include <unistd.h>

static const char *const file_names[] = {
    [DISK_LOG] = "log", [DISK_NEW_LOG] = "log.new", [DISK_TENSORS] = "tensors"};

struct disk {
    int folder;
    bool lazy;
    int files[DISK_FILES]; /* -1: does not exist */
    pthread_mutex_t cached_write;
    _Atomic ino_t log_inode; /* 0: there is no log, or this server is replacing it */
};

static int open_file(struct disk *d, enum disk_file file, int flags)
{
    d->files[file] =
        openat(d->folder, file_names[file], O_RDWR | O_CLOEXEC | O_NOFOLLOW | flags, 0600);
    return d->files[file] < 0 ? errno : 0;
}

static void note_log(struct disk *d)
{
    struct stat file;
    d->log_inode = fstat(d->files[DISK_LOG], &file) == 0 ? file.st_ino : 0;
}

bool disk_log_is_replaced(const struct disk *d)
{
    struct stat file;
    const ino_t own = d->log_inode;
    /* The file system can give a number again, so a difference must last. */
    for (unsigned i = 0; i < 2; i++)
        if (own == 0 || fstatat(d->folder, file_names[DISK_LOG], &file, 0) != 0 ||
            file.st_ino == own || d->log_inode != own)
            return false;
    return true;
}

int disk_open(int folder, bool lazy, struct disk **disk)
{
    struct disk *d = *disk = malloc(sizeof *d);
    if (d == NULL)
        return ENOMEM;
    *d = (struct disk){.folder = folder, .lazy = lazy, .files = {-1, -1, -1}};
    pthread_mutex_init(&d->cached_write, NULL);
    int error = open_file(d, DISK_LOG, 0);
    if (error == 0 || error == ENOENT)
        error = open_file(d, DISK_TENSORS, O_CREAT | (lazy ? 0 : O_DIRECT));
    if (error == EINVAL) /* the file system always uses the page cache */
        error = open_file(d, DISK_TENSORS, O_CREAT);
    note_log(d);
    if (error == 0)
        return 0;
    disk_close(d);
    *disk = NULL;
    return error;
}

void disk_close(struct disk *d)
{
    if (d == NULL)
        return;
    for (size_t i = 0; i < DISK_FILES; i++)
        if (d->files[i] >= 0)
            close(d->files[i]);
    pthread_mutex_destroy(&d->cached_write);
    free(d);
}

uint64_t disk_bytes(const struct disk *d, enum disk_file file)
{
    struct stat status;
    return d->files[file] < 0 || fstat(d->files[file], &status) != 0 ? 0 : (uint64_t)status.st_size;
}

uint64_t disk_free_bytes(const struct disk *d)
{
    struct statvfs system;
    return fstatvfs(d->folder, &system) != 0 ? UINT64_MAX
                                             : system.f_bavail * (uint64_t)system.f_frsize;
}

/* After EINVAL, the next call can use memory and offsets of any alignment. */
static bool use_page_cache(int fd, bool *tried)
{
    int flags = *tried ? -1 : fcntl(fd, F_GETFL);
    *tried = true; /* another thread may have changed the flag before */
    return flags >= 0 && fcntl(fd, F_SETFL, flags & ~O_DIRECT) == 0;
}

/* Reads or writes all bytes. */
static int transfer(int fd, bool writes, uint64_t at, char *memory, uint64_t bytes)
{
    bool tried = false;
    for (uint64_t done = 0; done < bytes;) {
        ssize_t n = writes ? pwrite(fd, memory + done, bytes - done, (off_t)(at + done))
                           : pread(fd, memory + done, bytes - done, (off_t)(at + done));
        if (n == 0 && !writes)
            return ENODATA;
        if (n >= 0)
            done += (uint64_t)n;
        else if (errno != EINTR && !(errno == EINVAL && use_page_cache(fd, &tried)))
            return errno;
    }
    return 0;
}

int disk_read(struct disk *d, enum disk_file file, uint64_t at, void *to, uint64_t bytes)
{
    return transfer(d->files[file], false, at, to, bytes);
}

int disk_write(struct disk *d, enum disk_file file, uint64_t at, const void *from, uint64_t bytes)
{
    /* Linux lets one thread at a time write to a file's page cache. The others would spin in the
     * kernel meanwhile, and so take CPU time from the workers. Here they sleep. */
    const bool takes_turns = d->lazy && file == DISK_TENSORS;
    if (takes_turns)
        pthread_mutex_lock(&d->cached_write);
    const int error = transfer(d->files[file], true, at, (char *)from, bytes);
    if (takes_turns)
        pthread_mutex_unlock(&d->cached_write);
    return error;
}

int disk_sync(struct disk *d, enum disk_file file)
{
    return d->lazy || fdatasync(d->files[file]) == 0 ? 0 : errno;
}

int disk_create_log(struct disk *d)
{
    if (d->files[DISK_NEW_LOG] >= 0)
        return ftruncate(d->files[DISK_NEW_LOG], 0) == 0 ? 0 : errno;
    return open_file(d, DISK_NEW_LOG, O_CREAT | O_TRUNC);
}

int disk_replace_log(struct disk *d)
{
    d->log_inode = 0;
    if (renameat(d->folder, file_names[DISK_NEW_LOG], d->folder, file_names[DISK_LOG]) != 0 ||
        (!d->lazy && fsync(d->folder) != 0))
        return errno;
    if (d->files[DISK_LOG] >= 0)
        close(d->files[DISK_LOG]);
    d->files[DISK_LOG] = d->files[DISK_NEW_LOG];
    d->files[DISK_NEW_LOG] = -1;
    note_log(d);
    return 0;
}

void disk_trim(struct disk *d, enum disk_file file, uint64_t bytes)
{
    if (disk_bytes(d, file) > bytes)
        (void)!ftruncate(d->files[file], (off_t)bytes);
}

void disk_punch(struct disk *d, enum disk_file file, uint64_t at, uint64_t bytes)
{
    (void)!fallocate(d->files[file], FALLOC_FL_PUNCH_HOLE | FALLOC_FL_KEEP_SIZE, (off_t)at,
                     (off_t)bytes);
}

void disk_allocate(struct disk *d, enum disk_file file, uint64_t at, uint64_t bytes)
{
    (void)!fallocate(d->files[file], 0, (off_t)at, (off_t)bytes);
}
