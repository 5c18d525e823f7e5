#include "admin/history.h"

#include <fcntl.h>
#include <inttypes.h>
#include <limits.h>
#include <math.h>
#include <stdio.h>
#include <stdlib.h>
#include <string.h>
#include <sys/uio.h>
#include <time.h>
#include <unistd.h>
#include <xxhash.h>

#include "admin/admin_internal.h"
#include "base/stored_format.h"

enum {
    HISTORY_FORMAT = 1,
    HISTORY_BYTES = 16 << 20,
    FILE_BYTES = 8 << 20,   /* size limit of each of the two history files */
    ANSWER_BYTES = 1 << 20, /* a longer answer keeps the core's mutex for too long */
    NODES_MAX = 512,        /* nodes of a round whose norm is written */
    SHARES = 1024,
    BURST = 1000,         /* entries that a job may add at once */
    ENTRIES_A_SECOND = 2, /* entries that a job may add after its burst */
    DAY_S = 86400,
};

enum entry_kind {
    ENTRY_ROUND = 'R',
    ENTRY_EVENT = 'E'
};

struct history_entry {
    struct list link; /* share.entries */
    uint64_t id;
    enum entry_kind kind;
    size_t bytes;       /* bytes of the entry, with its name and its object */
    const char *object; /* JSON; lies behind the name */
    char job[];
};

/* The entries and limits of all jobs whose names have the same hash: nearly always of one job. */
struct history_share {
    struct list entries; /* struct history_entry.link, ascending by id */
    uint64_t bytes;      /* bytes of the entries in this share */
    double credit;       /* entries that may still be added */
    double credited_s;   /* when the credit was computed */
    uint64_t waited;     /* 1 + the last round with an event about missing workers */
};

struct history {
    struct history_share shares[SHARES];
    uint64_t bytes; /* bytes of the entries in all shares */
    uint64_t last_id;

    /* The thread that writes the file `history`. A full file becomes `history.old`. */
    uv_mutex_t *mutex;   /* the core's; NULL: there is no thread, and nothing is saved */
    struct text unsaved; /* lines for the file */
    char path[PATH_MAX], old_path[PATH_MAX];
    uv_thread_t writer;
    uv_cond_t end_writer;
    bool ending;
};

static double clock_s(void)
{
    struct timespec now;
    clock_gettime(CLOCK_REALTIME, &now);
    return (double)now.tv_sec + (double)now.tv_nsec / 1e9;
}

/* -- Entries -- */

static size_t share_index(const char *job)
{
    return XXH3_64bits(job, strlen(job)) % SHARES;
}

static struct history_entry *entry_of(const struct list *link)
{
    return list_entry(link, struct history_entry, link);
}

/* Drops the oldest entry of the job that has the most bytes. So no job can push out the
 * history of the others. */
static void drop_from_largest(struct history *h)
{
    struct history_share *largest = h->shares;
    for (size_t i = 1; i < SHARES; i++)
        if (h->shares[i].bytes > largest->bytes)
            largest = &h->shares[i];
    struct history_entry *oldest = entry_of(largest->entries.next);
    h->bytes -= oldest->bytes;
    largest->bytes -= oldest->bytes;
    list_remove(&oldest->link);
    free(oldest);
}

static void add_entry(struct history *h, enum entry_kind kind, uint64_t id, const char *job,
                      const char *object)
{
    struct history_share *share = &h->shares[share_index(job)];
    const size_t job_bytes = strlen(job) + 1;
    const size_t object_bytes = strlen(object) + 1;
    const size_t bytes = sizeof(struct history_entry) + job_bytes + object_bytes;
    struct history_entry *entry = id > h->last_id ? malloc(bytes) : NULL;
    if (entry == NULL)
        return;
    *entry = (struct history_entry){.id = id, .kind = kind, .bytes = bytes};
    memcpy(entry->job, job, job_bytes);
    entry->object = memcpy(entry->job + job_bytes, object, object_bytes);
    list_append(&share->entries, &entry->link);
    h->last_id = id;
    h->bytes += bytes;
    share->bytes += bytes;
    while (h->bytes > HISTORY_BYTES)
        drop_from_largest(h);
}

static bool may_add(struct history *h, const struct part *part)
{
    struct history_share *share = &h->shares[share_index(part->job->name)];
    const double now = clock_s();
    const double earned = (now - share->credited_s) * ENTRIES_A_SECOND; /* at first, since 1970 */
    share->credit = fmin(share->credit + fmax(earned, 0), BURST);
    share->credited_s = now;
    if (part->internal || share->credit < 1)
        return false;
    share->credit -= 1;
    return true;
}

/* Begins a JSON object. Its id is the time in microseconds, so that it also grows when the server
 * is restarted. */
static uint64_t begin_object(const struct history *h, struct text *object,
                             const struct round *round)
{
    double now = clock_s();
    uint64_t id = (uint64_t)(now * 1e6);
    id = id > h->last_id ? id : h->last_id + 1;
    text_format(object, "{\"id\":%" PRIu64, id);
    text_string(object, "job", round->part->job->name);
    text_string(object, "part", round->part->name);
    text_number(object, "number", round->part->number);
    text_number(object, "round", round->number);
    text_format(object, ",\"time\":%.3f", now);
    return id;
}

/* Takes the memory of the text. */
static void end_object(struct history *h, enum entry_kind kind, uint64_t id, const char *job,
                       struct text *object)
{
    text_add_bytes(object, "}", sizeof "}");
    if (!object->failed)
        add_entry(h, kind, id, job, object->bytes);
    if (!object->failed && h->mutex != NULL) {
        text_format(&h->unsaved, "%c %" PRIu64 " %s %zu ", kind, id, job, object->length - 1);
        text_add(&h->unsaved, object->bytes);
        text_add(&h->unsaved, "\n");
    }
    text_free(object);
}

/* -- Rounds and events -- */

static void write_scalars(struct text *out, const struct worker_trace *trace)
{
    text_add(out, ",\"scalars\":{");
    for (uint32_t i = 0; i < trace->n_scalars; i++) {
        text_add(out, i == 0 ? "" : ",");
        text_json(out, trace->scalars[i].name);
        text_add(out, ":");
        text_real(out, trace->scalars[i].value);
    }
    text_add(out, "}");
}

/* arrival: seconds from the opening of the round to the final push */
static void write_arrivals(struct text *out, const struct traces *traces, uint64_t opened_ms)
{
    text_add(out, ",\"workers\":[");
    for (uint32_t i = 0; i < traces->n_workers; i++) {
        const struct worker_trace *trace = &traces->workers[i];
        double arrival = ((double)trace->final_ms - (double)opened_ms) / 1000;
        text_add(out, i == 0 ? "{\"worker\":" : ",{\"worker\":");
        text_uint(out, trace->worker);
        text_key(out, "arrival");
        text_real(out, trace->final_ms == 0 ? NAN : arrival);
        text_key(out, "norm");
        text_real(out, traces->skips_norms ? NAN : sqrt(trace->squares));
        text_number(out, "repeats", trace->repeats);
        write_scalars(out, trace);
        text_add(out, "}");
    }
    text_add(out, "]");
}

static void write_norms(struct text *out, const struct round *round, size_t nodes)
{
    text_add(out, ",\"norms\":[");
    for (size_t i = 0; i < nodes && i < NODES_MAX; i++) {
        text_add(out, i == 0 ? "" : ",");
        text_real(out, round->results == NULL ? 0 : sqrt(round->results->nodes[i].squares));
    }
    text_add(out, "]");
}

void history_add_round(struct history *h, const struct round *round)
{
    const struct part *part = round->part;
    struct text object = {0};
    if (part != job_main_part(part->job) || !may_add(h, part))
        return;
    uint64_t id = begin_object(h, &object, round);
    text_key(&object, "seconds");
    text_real(&object, (double)(round->closed_ms - round->opened_ms) / 1000);
    text_number(&object, "pushes", round->pushes);
    text_number(&object, "bytes", round->bytes);
    if (part_shows_elastic_job(part)) {
        text_add(&object, ",\"workers\":[]");
        text_key(&object, "loss");
        text_real(&object, elastic_loss(round));
        text_number(&object, "skipped_microbatches", round->skipped);
    } else {
        write_arrivals(&object, round->traces, round->opened_ms);
    }
    write_norms(&object, round, round->traces->skips_norms ? 0 : part->tape.size);
    end_object(h, ENTRY_ROUND, id, part->job->name, &object);
}

void history_add_event(struct history *h, const struct part *part, const char *event,
                       const char *detail)
{
    struct text object = {0};
    if (part->deleted || !may_add(h, part))
        return;
    uint64_t id = begin_object(h, &object, round_open(part));
    text_string(&object, "event", event);
    text_string(&object, "detail", detail);
    end_object(h, ENTRY_EVENT, id, part->job->name, &object);
}

void history_note_missing(struct history *h, const struct core *core, uint64_t now_ms)
{
    for (const struct job *job = NULL; (job = core_next_job(core, job)) != NULL;) {
        const struct round *open = round_open(job_main_part(job));
        struct history_share *share = &h->shares[share_index(job->name)];
        if (!activity_of(open->part, now_ms, false).misses_workers ||
            share->waited == open->number + 1)
            continue;
        share->waited = open->number + 1;
        struct text workers = {0};
        workers_write(&workers, open, MISSING_SHOWN, round_worker_missing);
        text_add_bytes(&workers, "", 1);
        if (!workers.failed && workers.length > 1)
            history_add_event(h, open->part, "workers missing", workers.bytes);
        text_free(&workers);
    }
}

/* -- Reading -- */

/* Writes the job's entries of one kind, from the link `from` up to `end`. False: there are
 * none. */
static bool write_entries(const char *job, enum entry_kind kind, const struct list *from,
                          const struct list *end, struct text *out)
{
    bool found = false;
    for (; from != end; from = from->next) {
        if (entry_of(from)->kind != kind || strcmp(entry_of(from)->job, job) != 0)
            continue;
        text_add(out, found ? ",\n" : "\n");
        text_add(out, entry_of(from)->object);
        found = true;
    }
    return found;
}

bool history_write(const struct history *h, const char *job, uint64_t after, struct text *out)
{
    const struct list *head = &h->shares[share_index(job)].entries;
    const struct list *from = head;
    while (from->prev != head && entry_of(from->prev)->id > after)
        from = from->prev;
    const struct list *end = from;
    for (uint64_t bytes = 0; end != head && bytes < ANSWER_BYTES; end = end->next)
        bytes += entry_of(end)->bytes;
    text_add(out, "{\"rounds\":[");
    bool found = write_entries(job, ENTRY_ROUND, from, end, out);
    text_add(out, "],\"events\":[");
    found |= write_entries(job, ENTRY_EVENT, from, end, out);
    text_add(out, "]");
    text_number(out, "last",
                end != head          ? entry_of(end->prev)->id
                : after > h->last_id ? after
                                     : h->last_id);
    text_bool(out, "more", end != head);
    text_add(out, "}\n");
    return found || after > 0;
}

/* -- The files -- */

static void read_line(struct history *h, const char *line)
{
    char kind;
    char job[LIMIT_NAME + 1];
    uint64_t id;
    size_t bytes;
    int at = 0;
    int n = sscanf(line, "%c %" SCNu64 " %255s %zu %n", &kind, &id, job, &bytes, &at);
    if (n == 4 && at > 0 && strlen(line + at) == bytes &&
        id < (uint64_t)((clock_s() + DAY_S) * 1e6))
        add_entry(h, kind == 'E' ? ENTRY_EVENT : ENTRY_ROUND, id, job, line + at);
}

static void read_lines(struct history *h, const char *path)
{
    FILE *file = fopen(path, "re");
    char *line = NULL;
    size_t room = 0;
    ssize_t n;
    while (file != NULL && (n = getline(&line, &room, file)) > 0)
        if (line[n - 1] == '\n') { /* the last one may be incomplete */
            line[n - 1] = '\0';
            read_line(h, line);
        }
    free(line);
    if (file != NULL)
        fclose(file);
}

/* On a full disk, lines are lost. A line that was cut off must not continue in the next one. */
static void write_lines(const struct history *h, const struct text *lines)
{
    const struct iovec parts[] = {{"\n", 1}, {lines->bytes, lines->length}};
    const int fd = open(h->path, O_WRONLY | O_CREAT | O_APPEND | O_CLOEXEC, 0600);
    if (fd < 0)
        return;
    if (writev(fd, parts, 2) > 0 && lseek(fd, 0, SEEK_CUR) > FILE_BYTES)
        (void)!rename(h->path, h->old_path);
    close(fd);
}

static void run_writer(void *history)
{
    struct history *h = history;
    for (bool last = false; !last;) {
        uv_mutex_lock(h->mutex);
        if (!h->ending)
            uv_cond_timedwait(&h->end_writer, h->mutex, UINT64_C(1000000000));
        struct text lines = h->unsaved;
        h->unsaved = (struct text){0};
        last = h->ending;
        uv_mutex_unlock(h->mutex);
        if (!lines.failed && lines.length > 0)
            write_lines(h, &lines);
        text_free(&lines);
    }
}

enum code history_check_format(const char *folder, struct error *error)
{
    static const char *const names[] = {"history", "history.old"};
    enum code code = CODE_OK;
    for (size_t i = 0; i < sizeof names / sizeof *names && code == CODE_OK; i++) {
        char path[PATH_MAX];
        snprintf(path, sizeof path, "%s/%s", folder, names[i]);
        code = stored_format_check_file(path, HISTORY_FORMAT, error);
    }
    return code;
}

void history_open(struct history *h, const char *folder, const struct core *core, uv_mutex_t *mutex)
{
    snprintf(h->path, sizeof h->path, "%s/history", folder);
    snprintf(h->old_path, sizeof h->old_path, "%s/history.old", folder);
    read_lines(h, h->old_path);
    read_lines(h, h->path);
    h->mutex = mutex;
    for (const struct job *job = NULL; (job = core_next_job(core, job)) != NULL;)
        if (job_main_part(job)->restored)
            history_add_event(h, job_main_part(job), "server restarted", "the job continues");
    if (uv_thread_create(&h->writer, run_writer, h) != 0)
        h->mutex = NULL;
}

struct history *history_new(void)
{
    struct history *h = calloc(1, sizeof *h);
    if (h == NULL)
        return NULL;
    for (size_t i = 0; i < SHARES; i++)
        list_init(&h->shares[i].entries);
    must(uv_cond_init(&h->end_writer) == 0); /* cannot fail on Linux */
    return h;
}

void history_free(struct history *h)
{
    if (h == NULL)
        return;
    if (h->mutex != NULL) {
        uv_mutex_lock(h->mutex);
        h->ending = true;
        uv_cond_signal(&h->end_writer);
        uv_mutex_unlock(h->mutex);
        uv_thread_join(&h->writer);
    }
    for (size_t i = 0; i < SHARES; i++)
        list_each (link, &h->shares[i].entries)
            free(entry_of(link));
    uv_cond_destroy(&h->end_writer);
    text_free(&h->unsaved);
    free(h);
}
