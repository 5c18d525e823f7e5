#include "storage/storage.h"

#include <dirent.h>
#include <errno.h>
#include <fcntl.h>
#include <limits.h>
#include <stdatomic.h>
#include <stdlib.h>
#include <string.h>
#include <sys/param.h>
#include <sys/stat.h>
#include <unistd.h>

#include "storage/bucket.h"

struct storage {
    atomic_uint holders;
    struct bucket *bucket; /* NULL: the files are in directories */
};

/* -- Directories -- */

static int with_system_reason(int failure, struct error *error)
{
    if (failure != 0)
        error_set(error, CODE_UNAVAILABLE, "%s", strerror(failure));
    return failure;
}

static int visit_name(const char *directory, const char *name, storage_visit *visit, void *context)
{
    char path[PATH_MAX];
    struct stat status = {.st_size = 0};
    struct storage_entry entry = {.name = name};
    if (strcmp(name, ".") == 0 || strcmp(name, "..") == 0)
        return 0;
    snprintf(path, sizeof path, "%s/%s", directory, name);
    entry.failure = stat(path, &status) == 0 ? 0 : errno;
    entry.bytes = (uint64_t)status.st_size;
    entry.modified = status.st_mtime;
    return visit(context, &entry);
}

static int directory_list(const char *directory, storage_visit *visit, void *context)
{
    DIR *names = opendir(directory);
    int failure = 0;
    if (names == NULL)
        return errno;
    while (failure == 0) {
        errno = 0;
        const struct dirent *entry = readdir(names);
        if (entry == NULL || visit == NULL) {
            failure = entry == NULL ? errno : 0;
            break;
        }
        failure = visit_name(directory, entry->d_name, visit, context);
    }
    closedir(names);
    return failure;
}

/* Does not map the file, because a read error of a mounted bucket would then kill the process. */
static int directory_open(struct storage_reader *reader, const char *path, uint64_t bytes_max,
                          struct error *error)
{
    struct stat status;
    reader->file = fopen(path, "re");
    if (reader->file == NULL || fstat(fileno(reader->file), &status) != 0)
        return with_system_reason(errno, error);
    if (!S_ISREG(status.st_mode)) {
        error_set(error, CODE_INVALID_ARGUMENT, "it is not a regular file");
        return EISDIR;
    }
    reader->bytes = MIN((uint64_t)status.st_size, bytes_max);
    return 0;
}

static int directory_write(const char *path, const struct storage_content *content,
                           struct error *error)
{
    char name[PATH_MAX];
    if (content->mode == WRITE_NEW || content->mode == WRITE_REPLACING) {
        const bool replaces = content->mode == WRITE_REPLACING;
        const bool is_written = whole_file_write(path, replaces, content->fill, content->confirm,
                                                 content->context, error);
        return is_written ? 0 : EIO;
    }
    const int failure = whole_file_write_directly(path, false, content->fill, content->context);
    snprintf(name, sizeof name, "%s", path);
    if (failure == 0)
        whole_file_sync_name(name);
    return with_system_reason(failure, error);
}

/* -- Both kinds -- */

/* A bare file://, as from an empty variable, stays a URL, so that bucket_open() refuses it. */
const char *storage_local_path(const char *place)
{
    const size_t length = strlen("file://");
    const bool has_prefix = strncmp(place, "file://", length) == 0 && place[length] != '\0';
    return has_prefix ? place + length : place;
}

bool storage_is_url(const char *place)
{
    return strstr(storage_local_path(place), "://") != NULL;
}

struct storage *storage_open(const char *place, const struct storage_options *options,
                             struct error *error)
{
    struct storage *storage = calloc(1, sizeof *storage);
    if (storage == NULL) {
        with_system_reason(ENOMEM, error);
        return NULL;
    }
    atomic_init(&storage->holders, 1);
    if (!storage_is_url(place))
        return storage;
    storage->bucket = bucket_open(place, options, error);
    if (storage->bucket != NULL)
        return storage;
    free(storage);
    return NULL;
}

struct storage *storage_hold(struct storage *storage)
{
    atomic_fetch_add(&storage->holders, 1);
    return storage;
}

void storage_release(struct storage *storage)
{
    if (storage == NULL || atomic_fetch_sub(&storage->holders, 1) > 1)
        return;
    if (storage->bucket != NULL)
        bucket_close(storage->bucket);
    free(storage);
}

bool storage_cancel(struct storage *storage)
{
    if (storage == NULL || storage->bucket == NULL)
        return false;
    bucket_cancel(storage->bucket);
    return true;
}

int storage_list(struct storage *storage, const char *directory, storage_visit *visit,
                 void *context, struct error *error)
{
    if (storage->bucket != NULL)
        return bucket_list(storage->bucket, directory, visit, context, error);
    return with_system_reason(directory_list(storage_local_path(directory), visit, context), error);
}

int storage_reader_open(struct storage_reader *reader, struct storage *storage, const char *path,
                        uint64_t bytes_max, struct error *error)
{
    *reader = (struct storage_reader){};
    if (storage->bucket != NULL)
        return bucket_download_open(reader, storage->bucket, path, bytes_max, error);
    return directory_open(reader, storage_local_path(path), bytes_max, error);
}

int storage_reader_read(struct storage_reader *reader, void *data, uint64_t bytes, uint64_t *got,
                        struct error *error)
{
    if (reader->download != NULL)
        return bucket_download_read(reader->download, data, bytes, got, error);
    *got = fread(data, 1, bytes, reader->file);
    return ferror(reader->file) ? with_system_reason(errno, error) : 0;
}

void storage_reader_close(struct storage_reader *reader)
{
    if (reader->download != NULL)
        bucket_download_close(reader->download);
    if (reader->file != NULL)
        fclose(reader->file);
    *reader = (struct storage_reader){};
}

int storage_read(struct storage *storage, const char *path, uint64_t bytes_max, uint8_t **content,
                 uint64_t *bytes, struct error *error)
{
    struct storage_reader reader;
    *content = NULL;
    *bytes = 0;
    int failure = storage_reader_open(&reader, storage, path, bytes_max, error);
    if (failure == 0) {
        *content = malloc(reader.bytes + 1);
        failure = *content != NULL
                      ? storage_reader_read(&reader, *content, reader.bytes, bytes, error)
                      : with_system_reason(ENOMEM, error);
    }
    storage_reader_close(&reader);
    if (failure != 0) {
        free(*content);
        *content = NULL;
    }
    return failure;
}

int storage_write(struct storage *storage, const char *path, const struct storage_content *content,
                  struct error *error)
{
    if (storage->bucket != NULL)
        return bucket_write(storage->bucket, path, content, error);
    return directory_write(storage_local_path(path), content, error);
}

int storage_delete(struct storage *storage, const char *path, struct error *error)
{
    if (storage->bucket != NULL)
        return bucket_delete(storage->bucket, path, error);
    return with_system_reason(unlink(storage_local_path(path)) == 0 ? 0 : errno, error);
}
