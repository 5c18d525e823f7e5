#include "admin/history_files.h"

#include <errno.h>
#include <fcntl.h>
#include <inttypes.h>
#include <stdio.h>
#include <stdlib.h>
#include <string.h>
#include <sys/param.h>
#include <sys/uio.h>
#include <time.h>
#include <unistd.h>

#include "base/must.h"

enum {
    FILE_BYTES = 8 << 20,
    DAY_S = 86400
};

/* -- Lines -- */

static void write_entry(struct text *out, const struct job_history *job,
                        const struct history_entry *entry)
{
    text_format(out, "%c %" PRIu64 " %s %zu ", entry->kind, entry->id, job->name,
                strlen(entry->object));
    text_add(out, entry->object);
    text_add(out, "\n");
}

static void write_facts(struct text *out, const struct job_history *job)
{
    const struct job_facts *facts = &job->facts;
    text_format(out, "job %s %" PRIu64 " %" PRIu64 " %" PRIu64 " %" PRIu64 " %" PRIu64 " %.17g\n",
                job->name, facts->created, facts->run, facts->finished, facts->waited, facts->steps,
                facts->loss);
}

void history_files_add_last_entry(struct history_files *files, const struct job_history *job)
{
    if (files->mutex != NULL && job_history_last_id(job) != 0)
        write_entry(&files->unsaved, job, history_entry_of(job->entries.prev));
}

void history_files_add_facts(struct history_files *files, const struct job_history *job)
{
    if (files->mutex != NULL)
        write_facts(&files->unsaved, job);
}

/* A wrong clock must not hide all later entries. */
static bool is_plausible(uint64_t id)
{
    return id / 1000000 < (uint64_t)time(NULL) + DAY_S;
}

/* Cuts the first word off the line. */
static const char *take_word(char **line)
{
    return *line != NULL ? strsep(line, " ") : "";
}

static bool take_name(char **line, const char **name)
{
    *name = take_word(line);
    return **name != '\0' && strlen(*name) <= LIMIT_NAME;
}

static bool take_number(char **line, uint64_t *number)
{
    const char *word = take_word(line);
    char *end;
    errno = 0;
    *number = strtoull(word, &end, 10);
    return errno == 0 && end != word && *end == '\0';
}

static bool take_real(char **line, double *number)
{
    const char *word = take_word(line);
    char *end;
    *number = strtod(word, &end);
    return end != word && *end == '\0';
}

static void read_facts(struct history_store *store, char *line)
{
    const char *name;
    struct job_facts facts;
    if (!take_name(&line, &name) || !take_number(&line, &facts.created) ||
        !take_number(&line, &facts.run) || !take_number(&line, &facts.finished) ||
        !take_number(&line, &facts.waited) || !take_number(&line, &facts.steps) ||
        !take_real(&line, &facts.loss) || !is_plausible(facts.created))
        return;
    struct job_history *job = history_store_job(store, name);
    if (job == NULL || facts.created < job->facts.created)
        return;
    if (facts.created > job->facts.created)
        history_store_clear(store, job);
    job->facts = facts;
    store->last_id = MAX(store->last_id, facts.created);
}

static void read_entry(struct history_store *store, enum entry_kind kind, char *line)
{
    const char *name;
    uint64_t id, bytes;
    if (!take_number(&line, &id) || !take_name(&line, &name) || !take_number(&line, &bytes) ||
        line == NULL || bytes == 0 || strlen(line) != bytes || !is_plausible(id))
        return;
    struct job_history *job = history_store_job(store, name);
    if (job != NULL && id > job->facts.created)
        history_store_add(store, job, kind, id, line);
}

static void read_line(struct history_store *store, char *line)
{
    const char *kind = take_word(&line);
    if (strcmp(kind, "job") == 0)
        read_facts(store, line);
    else
        read_entry(store, kind[0] == ENTRY_EVENT ? ENTRY_EVENT : ENTRY_ROUND, line);
}

static void read_lines(struct history_store *store, const char *path)
{
    FILE *file = fopen(path, "re");
    char *line = NULL;
    size_t room = 0;
    ssize_t n;
    while (file != NULL && (n = getline(&line, &room, file)) > 0) {
        if (line[n - 1] != '\n') /* the last one may be incomplete */
            continue;
        line[n - 1] = '\0';
        read_line(store, line);
        history_store_trim(store);
    }
    free(line);
    if (file != NULL)
        fclose(file);
}

/* -- The thread -- */

/* Returns the new size of the file, or 0 after a failure: on a full disk, lines are lost. A line
 * that was cut off must not continue in the next one. */
static off_t append(const char *path, const struct text *lines)
{
    const struct iovec parts[] = {{"\n", 1}, {lines->bytes, lines->length}};
    const int fd = open(path, O_WRONLY | O_CREAT | O_APPEND | O_CLOEXEC, 0600);
    if (fd < 0)
        return 0;
    const bool is_written = writev(fd, parts, 2) == (ssize_t)lines->length + 1;
    const off_t size = is_written ? lseek(fd, 0, SEEK_CUR) : 0;
    close(fd);
    return size;
}

/* Lines that are unsaved now will be in both files. The reader takes them once. */
static void compact(struct history_files *files)
{
    struct text all = {0};
    uv_mutex_lock(files->mutex);
    list_each (link, &files->store->jobs) {
        const struct job_history *job = list_entry(link, struct job_history, link);
        write_facts(&all, job);
        list_each (entry, &job->entries)
            write_entry(&all, job, history_entry_of(entry));
    }
    uv_mutex_unlock(files->mutex);
    if (!all.failed && append(files->new_path, &all) > 0)
        (void)!rename(files->new_path, files->old_path);
    unlink(files->new_path);
    unlink(files->path);
    text_free(&all);
}

static void run_writer(void *context)
{
    struct history_files *files = context;
    for (bool is_last = false; !is_last;) {
        uv_mutex_lock(files->mutex);
        if (!files->ending)
            uv_cond_timedwait(&files->end_writer, files->mutex, UINT64_C(1000000000));
        struct text lines = files->unsaved;
        files->unsaved = (struct text){0};
        is_last = files->ending;
        uv_mutex_unlock(files->mutex);
        if (!lines.failed && lines.length > 0 && append(files->path, &lines) > FILE_BYTES)
            compact(files);
        text_free(&lines);
    }
}

void history_files_open(struct history_files *files, const char *folder,
                        struct history_store *store, uv_mutex_t *mutex)
{
    *files = (struct history_files){.store = store, .mutex = mutex};
    snprintf(files->path, sizeof files->path, "%s/history", folder);
    snprintf(files->old_path, sizeof files->old_path, "%s/history.old", folder);
    snprintf(files->new_path, sizeof files->new_path, "%s/history.new", folder);
    unlink(files->new_path); /* a crash may have left it */
    read_lines(store, files->old_path);
    read_lines(store, files->path);
    must(uv_cond_init(&files->end_writer) == 0); /* cannot fail on Linux */
    if (uv_thread_create(&files->writer, run_writer, files) == 0)
        return;
    uv_cond_destroy(&files->end_writer);
    files->mutex = NULL;
}

void history_files_close(struct history_files *files)
{
    if (files->mutex == NULL)
        return;
    uv_mutex_lock(files->mutex);
    files->ending = true;
    uv_cond_signal(&files->end_writer);
    uv_mutex_unlock(files->mutex);
    uv_thread_join(&files->writer);
    uv_cond_destroy(&files->end_writer);
}
