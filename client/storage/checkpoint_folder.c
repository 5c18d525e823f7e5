#include "storage/checkpoint_folder.h"

#include <errno.h>
#include <inttypes.h>
#include <stdlib.h>
#include <string.h>
#include <sys/random.h>
#include <sys/stat.h>
#include <unistd.h>

#include "base/stored_format.h"

enum {
    FOLDER_FORMAT = 1,
    KEPT_NEWEST = 3,
    KEPT_HOURS = 2,
    KEPT_GROUPS = 2, /* one that is cut off, and a former coordinator of the writer's own group */
    HOUR_SECONDS = 3600,
    WITNESS_BYTES_READ = 1 << 16
};

#define MARKER_NAME   "no-checkpoint-yet"
#define PROBE_PREFIX  "probe-"
#define FORMAT_PREFIX "format-"

static const char *const kind_names[FILE_KINDS] = {"step", "last", "deleted", "superseded"};

static int fail_with_errno(struct job_folder *folder, int failure)
{
    error_set(&folder->reason, CODE_UNAVAILABLE, "%s", strerror(failure));
    return failure;
}

int job_folder_init(struct job_folder *folder, const char *directory, const char *job,
                    const struct storage_options *options)
{
    char working[PATH_MAX] = ""; /* the program may change its directory later */
    directory = storage_local_path(directory);
    const bool is_url = storage_is_url(directory);
    int length = (int)strnlen(directory, PATH_MAX);
    *folder = (struct job_folder){.files = NULL};
    folder->storage = storage_open(directory, options, &folder->reason);
    if (folder->storage == NULL)
        return EINVAL;
    if (strchr(job, '/') != NULL || job[strspn(job, ".")] == '\0')
        return fail_with_errno(folder, EINVAL);
    if (!is_url && directory[0] != '/' && getcwd(working, sizeof working) == NULL)
        return fail_with_errno(folder, errno);
    while (is_url && directory[length - 1] == '/') /* in a bucket, "a//b" is not "a/b" */
        length--;
    const int n = snprintf(folder->path, sizeof folder->path, "%s%s%.*s/%s", working,
                           working[0] != '\0' ? "/" : "", length, directory, job);
    return (size_t)n < sizeof folder->path ? 0 : fail_with_errno(folder, ENAMETOOLONG);
}

void job_folder_share(struct job_folder *copy, const struct job_folder *folder)
{
    *copy = (struct job_folder){.storage = storage_hold(folder->storage)};
    memcpy(copy->path, folder->path, sizeof copy->path);
}

static void forget_listing(struct job_folder *folder)
{
    free(folder->files);
    folder->files = NULL;
    folder->n_files = 0;
    folder->exists = folder->has_marker = false;
    folder->is_empty = true;
    folder->format = 1;
}

void job_folder_free(struct job_folder *folder)
{
    forget_listing(folder);
    storage_release(folder->storage);
    folder->storage = NULL;
}

/* -- Names -- */

static char *format_file_name(const struct folder_file *file, char name[static NAME_MAX])
{
    if (folder_file_is_checkpoint(file))
        snprintf(name, NAME_MAX, "%s-%08" PRIu64 "-%016" PRIx64 "-%04x%04x-%" PRIu64 ".safetensors",
                 kind_names[file->kind], file->step, file->run, file->group, file->nonce,
                 file->bytes);
    else
        snprintf(name, NAME_MAX, "%s-%016" PRIx64, kind_names[file->kind], file->run);
    return name;
}

static uint64_t number_after_dash(const char **at, int base)
{
    const char *dash = strchr(*at, '-');
    *at = dash != NULL ? dash + 1 : "";
    return strtoull(*at, NULL, base);
}

/* A name is valid only if its numbers give exactly that name again. */
static bool parse_file_name(const char *name, struct folder_file *file)
{
    for (enum folder_file_kind kind = FILE_STEP; kind < FILE_KINDS; kind++) {
        char again[NAME_MAX];
        const char *at = name;
        *file = (struct folder_file){.kind = kind};
        if (folder_file_is_checkpoint(file))
            file->step = number_after_dash(&at, 10);
        file->run = number_after_dash(&at, 16);
        const uint64_t tag = number_after_dash(&at, 16);
        file->group = (uint16_t)(tag >> 16);
        file->nonce = (uint16_t)tag;
        file->bytes = number_after_dash(&at, 10);
        if (strcmp(name, format_file_name(file, again)) == 0)
            return file->run != 0;
    }
    return false;
}

char *job_folder_path(const struct job_folder *folder, const struct folder_file *file,
                      char path[static PATH_MAX])
{
    char name[NAME_MAX];
    snprintf(path, PATH_MAX, "%s/%s", folder->path, format_file_name(file, name));
    return path;
}

/* The name is hidden, so that people and their scripts still find a checkpoint as the newest file. */
static char *witness_path(const struct job_folder *folder, const struct folder_file *file,
                          char path[static PATH_MAX])
{
    snprintf(path, PATH_MAX, "%s/.witness-%08" PRIu64 "-%016" PRIx64 "-%04x%04x", folder->path,
             file->step, file->run, file->group, file->nonce);
    return path;
}

static char *marker_path(const struct job_folder *folder, char path[static PATH_MAX])
{
    snprintf(path, PATH_MAX, "%s/" MARKER_NAME, folder->path);
    return path;
}

/* -- Listing -- */

static int compare_most_recent_first(const void *left, const void *right)
{
    const struct folder_file *a = left, *b = right;
    if (a->kind != b->kind)
        return a->kind > b->kind ? -1 : 1;
    if (a->step != b->step)
        return a->step > b->step ? -1 : 1;
    if (a->modified != b->modified)
        return a->modified > b->modified ? -1 : 1;
    return (a->nonce > b->nonce) - (a->nonce < b->nonce);
}

static void note_format(struct job_folder *folder, const char *name)
{
    char *end;
    if (strncmp(name, FORMAT_PREFIX, strlen(FORMAT_PREFIX)) != 0)
        return;
    const unsigned long format = strtoul(name + strlen(FORMAT_PREFIX), &end, 10);
    if (*end == '\0' && format > folder->format)
        folder->format = format;
}

static int list_file(void *context, const struct storage_entry *entry)
{
    struct job_folder *folder = context;
    struct folder_file file;
    if (strncmp(entry->name, PROBE_PREFIX, strlen(PROBE_PREFIX)) == 0)
        return 0;
    folder->is_empty = false;
    folder->has_marker |= strcmp(entry->name, MARKER_NAME) == 0;
    note_format(folder, entry->name);
    if (!parse_file_name(entry->name, &file))
        return 0;
    if (entry->failure != 0)
        return entry->failure == ENOENT ? 0 : entry->failure;
    file.is_complete = entry->bytes == file.bytes;
    file.modified = entry->modified;
    struct folder_file *files = realloc(folder->files, (folder->n_files + 1) * sizeof *files);
    if (files == NULL)
        return ENOMEM;
    folder->files = files;
    files[folder->n_files++] = file;
    return 0;
}

static char *parent_path(const struct job_folder *folder, char path[static PATH_MAX])
{
    snprintf(path, PATH_MAX, "%.*s", (int)(strrchr(folder->path, '/') - folder->path),
             folder->path);
    return path;
}

int job_folder_list(struct job_folder *folder)
{
    char parent[PATH_MAX];
    forget_listing(folder);
    int failure = storage_list(folder->storage, folder->path, list_file, folder, &folder->reason);
    folder->exists = failure == 0;
    /* A missing name means a new job only if the checkpoint folder itself can be listed. */
    if (failure == ENOENT)
        failure =
            storage_list(folder->storage, parent_path(folder, parent), NULL, NULL, &folder->reason);
    if (folder->n_files > 1)
        qsort(folder->files, folder->n_files, sizeof *folder->files, compare_most_recent_first);
    if (stored_format_check(folder->format, FOLDER_FORMAT, &folder->reason) != CODE_OK) {
        error_prefix(&folder->reason, "job '%.100s': ", strrchr(folder->path, '/') + 1);
        return ENOTSUP;
    }
    return failure;
}

void job_folder_explain_listing(const struct job_folder *folder, int failure, struct error *message)
{
    char parent[PATH_MAX];
    const char *advice = "";
    if (failure == ENOENT && storage_is_url(folder->path))
        advice = ". Check the URL. For a new training, put any file there, or name only the bucket";
    else if (failure == ENOENT)
        advice = ". Mount it, or create it for a new training";
    error_set(message, CODE_INVALID_ARGUMENT, "cannot read the checkpoint folder '%s': %s%s",
              parent_path(folder, parent), folder->reason.message, advice);
}

const struct folder_file *job_folder_tombstone(const struct job_folder *folder, uint64_t run)
{
    for (size_t i = 0; i < folder->n_files; i++)
        if (folder->files[i].run == run && !folder_file_is_checkpoint(&folder->files[i]))
            return &folder->files[i];
    return NULL;
}

/* -- Adding and deleting -- */

/* EEXIST: the job's directory has existed before. In a bucket, it comes with its first file. */
static int make_job_directory(struct job_folder *folder)
{
    char path[sizeof folder->path];
    if (storage_is_url(folder->path))
        return folder->exists ? EEXIST : 0;
    if (mkdir(folder->path, 0777) != 0)
        return fail_with_errno(folder, errno);
    whole_file_sync_name(memcpy(path, folder->path, sizeof path));
    return 0;
}

int job_folder_add(struct job_folder *folder, const struct folder_file *file, whole_file_fill *fill,
                   const void *context)
{
    const enum write_mode mode = folder_file_is_checkpoint(file) ? WRITE_UNIQUE : WRITE_NOTE;
    const struct storage_content content = {mode, file->bytes, fill, context, nullptr};
    char path[PATH_MAX];
    const int failure = make_job_directory(folder);
    if (failure != 0 && failure != EEXIST)
        return failure;
    job_folder_path(folder, file, path);
    return storage_write(folder->storage, path, &content, &folder->reason);
}

static bool fill_with_text(FILE *file, const void *text)
{
    return fputs(text, file) >= 0;
}

static int write_note(struct job_folder *folder, const char *path, const char *text)
{
    const struct storage_content content = {WRITE_NOTE, strlen(text), fill_with_text, text,
                                            nullptr};
    return storage_write(folder->storage, path, &content, &folder->reason);
}

int job_folder_add_tombstone(struct job_folder *folder, uint64_t run, enum folder_file_kind kind)
{
    const int failure = job_folder_add(folder, &(struct folder_file){.kind = kind, .run = run},
                                       fill_with_text, "Workers ignore the files of this run.\n");
    return failure == EEXIST ? 0 : failure;
}

int job_folder_add_witness(struct job_folder *folder, const struct folder_file *file,
                           const char *text)
{
    char path[PATH_MAX];
    return write_note(folder, witness_path(folder, file, path), text);
}

char *job_folder_read_witness(struct job_folder *folder, const struct folder_file *file)
{
    char path[PATH_MAX];
    uint8_t *content = NULL;
    uint64_t bytes = 0;
    const int failure = storage_read(folder->storage, witness_path(folder, file, path),
                                     WITNESS_BYTES_READ, &content, &bytes, &folder->reason);
    char *text = failure == 0 && bytes > 0 ? calloc(bytes + 1, 1) : NULL;
    if (text != NULL)
        memcpy(text, content, bytes);
    free(content);
    return text;
}

int job_folder_add_marker(struct job_folder *folder)
{
    char path[PATH_MAX];
    const int failure =
        write_note(folder, marker_path(folder, path), "This job has not saved a step here yet.\n");
    return failure == EEXIST ? 0 : failure;
}

static int list_with_probe(struct job_folder *folder)
{
    char path[PATH_MAX];
    uint32_t nonce;
    if (getrandom(&nonce, sizeof nonce, 0) < 0)
        return fail_with_errno(folder, errno);
    snprintf(path, sizeof path, "%s/" PROBE_PREFIX "%08" PRIx32, folder->path, nonce);
    int failure = write_note(folder, path, "You may remove this.\n");
    if (failure != 0)
        return failure;
    failure = job_folder_list(folder);
    storage_delete(folder->storage, path, NULL);
    return failure;
}

int job_folder_refresh(struct job_folder *folder)
{
    int failure = make_job_directory(folder);
    if (failure == EEXIST)
        return list_with_probe(folder);
    if (failure != 0)
        return failure;
    failure = job_folder_add_marker(folder);
    if (failure != 0 && !storage_is_url(folder->path))
        rmdir(folder->path); /* the next worker would take an empty directory for a wrong listing */
    if (failure != 0)
        return failure;
    return job_folder_list(folder);
}

/* Sets *failure if the file stays. A different worker may have deleted it already. */
static bool delete_path(struct job_folder *folder, const char *path, int *failure)
{
    struct error reason;
    const int result = storage_delete(folder->storage, path, &reason);
    if (result == 0 || result == ENOENT)
        return true;
    *failure = result;
    folder->reason = reason;
    return false;
}

/* The witness goes first, so that none is left behind. */
static bool delete_checkpoint(struct job_folder *folder, const struct folder_file *file,
                              int *failure)
{
    char path[PATH_MAX];
    storage_delete(folder->storage, witness_path(folder, file, path), NULL);
    return delete_path(folder, job_folder_path(folder, file, path), failure);
}

static bool is_earlier_in_run(const struct folder_file *file, const struct folder_file *later)
{
    return file->kind == FILE_STEP && file->run == later->run && file->step < later->step;
}

static bool is_first_of_its_hour(const struct job_folder *folder, const struct folder_file *file)
{
    for (const struct folder_file *older = file + 1; older < folder->files + folder->n_files;
         older++)
        if (older->run == file->run && older->is_complete)
            return older->modified / HOUR_SECONDS != file->modified / HOUR_SECONDS;
    return true;
}

static bool is_newest_of_other_group(const struct job_folder *folder,
                                     const struct folder_file *file, const struct folder_file *own)
{
    if (file->kind != FILE_STEP || file->run != own->run || file->group == own->group)
        return false;
    for (const struct folder_file *later = folder->files; later < file; later++)
        if (later->run == file->run && later->group == file->group && later->is_complete)
            return false;
    return file->is_complete;
}

/* In a partition, two groups of workers write to the folder, and the faster one would delete each
 * file of the other. No listing shows which groups still train, so those that wrote last are spared. */
static bool is_spared_for_other_group(const struct job_folder *folder,
                                      const struct folder_file *file, const struct folder_file *own)
{
    unsigned n_later = 0;
    if (!is_newest_of_other_group(folder, file, own))
        return false;
    for (const struct folder_file *other = folder->files; other < folder->files + folder->n_files;
         other++) {
        const bool is_later =
            other->modified > file->modified || (other->modified == file->modified && other < file);
        n_later += is_later && is_newest_of_other_group(folder, other, own);
    }
    return n_later < KEPT_GROUPS;
}

/* A mount with a cache deletes at once, and uploads later. So besides the newest files, some stay
 * that are old enough to have arrived. */
int job_folder_prune(struct job_folder *folder, const struct folder_file *added, uint64_t kept_step)
{
    char path[PATH_MAX];
    unsigned n_newer = 1, n_hours = 0;
    int failure = 0;
    if (folder->has_marker)
        delete_path(folder, marker_path(folder, path), &failure);
    for (size_t i = 0; i < folder->n_files; i++) {
        const struct folder_file *file = &folder->files[i];
        if (!is_earlier_in_run(file, added))
            continue;
        const bool stands_for_hour =
            file->is_complete && is_first_of_its_hour(folder, file) && n_hours++ < KEPT_HOURS;
        const bool is_kept = n_newer < KEPT_NEWEST || stands_for_hour || file->step == kept_step;
        if (!is_kept && !is_spared_for_other_group(folder, file, added))
            delete_checkpoint(folder, file, &failure);
        n_newer += file->is_complete;
    }
    return failure;
}

static int delete_all_but_newest(struct job_folder *folder, const struct folder_file *wanted,
                                 uint64_t kept_step, bool spares_groups, size_t *n_deleted)
{
    bool has_kept_newest = false;
    int failure = 0;
    for (size_t i = 0; i < folder->n_files; i++) {
        const struct folder_file *file = &folder->files[i];
        if (!is_earlier_in_run(file, wanted))
            continue;
        const bool is_spared = spares_groups && is_spared_for_other_group(folder, file, wanted);
        if (file->is_complete && !has_kept_newest)
            has_kept_newest = true;
        else if (file->step != kept_step && !is_spared)
            *n_deleted += delete_checkpoint(folder, file, &failure);
    }
    return failure;
}

int job_folder_make_room(struct job_folder *folder, const struct folder_file *wanted,
                         uint64_t kept_step, size_t *n_deleted)
{
    const int failure = delete_all_but_newest(folder, wanted, kept_step, true, n_deleted);
    if (failure != 0 || *n_deleted > 0)
        return failure;
    return delete_all_but_newest(folder, wanted, kept_step, false, n_deleted);
}

/* The tombstone comes first, so that an interrupted deletion leaves no older state to resume. */
int job_folder_delete(struct job_folder *folder, size_t *n_deleted)
{
    for (size_t i = 0; i < folder->n_files; i++) {
        const struct folder_file *file = &folder->files[i];
        if (!folder_file_is_checkpoint(file))
            continue;
        int failure = job_folder_add_tombstone(folder, file->run, FILE_DELETED);
        if (failure != 0)
            return failure;
        if (!delete_checkpoint(folder, file, &failure))
            return failure;
        ++*n_deleted;
    }
    return 0;
}
