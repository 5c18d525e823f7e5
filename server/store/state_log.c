#include "store/state_log.h"

#include <errno.h>
#include <fcntl.h>
#include <inttypes.h>
#include <stdatomic.h>
#include <stdlib.h>
#include <string.h>
#include <sys/mman.h>
#include <sys/random.h>
#include <sys/stat.h>
#include <unistd.h>
#include <xxhash.h>

#define STATE_LOG_MAGIC "GFDSTATE"
#define ROOM_BYTES      (UINT64_C(4) << 30) /* of the mapping, for new entries */
#define GROW_BYTES      (UINT64_C(1) << 20)

enum {
    FORMAT = 7, /* after a release, a server must read its format: tests/upgrade has the states */
    PAGE_BYTES = 4096
};

static uint64_t head_hash(const struct state_log_head *head)
{
    return XXH3_64bits(head, offsetof(struct state_log_head, hash));
}

/* Returns false if there is no random seed. */
static bool new_head(struct state_log_head *head, bool on_disk)
{
    *head = (struct state_log_head){.magic = STATE_LOG_MAGIC,
                                    .format = FORMAT,
                                    .on_disk = on_disk,
                                    .end = sizeof *head,
                                    .version = GRADFOLD_VERSION};
    const bool is_random = getrandom(&head->seed, sizeof head->seed, 0) == sizeof head->seed;
    head->hash = head_hash(head);
    return is_random;
}

static enum code log_failure(struct error *error, const char *what)
{
    return error_set(error, errno == ENOSPC ? CODE_RESOURCE_EXHAUSTED : CODE_UNAVAILABLE,
                     "cannot %s the log: %s", what, strerror(errno));
}

static uint64_t whole_pages(uint64_t bytes)
{
    return (bytes + PAGE_BYTES - 1) / PAGE_BYTES * PAGE_BYTES;
}

static bool map_log(struct state_log *log, uint64_t bytes)
{
    void *data = mmap(NULL, bytes, PROT_READ | PROT_WRITE, MAP_SHARED, log->fd, 0);
    log->bytes = bytes;
    log->noted = STATE_LOG_HEAD_BYTES;
    log->head = data == MAP_FAILED ? NULL : data;
    return log->head != NULL;
}

/* -- Entries -- */

static uint64_t offset_of(const struct state_log *log, const struct entry *entry)
{
    return (uint64_t)((const unsigned char *)entry - (const unsigned char *)log->head);
}

static const struct entry *entry_at(const struct state_log *log, uint64_t offset)
{
    return (const void *)((const unsigned char *)log->head + offset);
}

static const unsigned char *entries_end(const struct state_log *log)
{
    return (const unsigned char *)log->head + log->head->end;
}

static enum code refuse_entry(const struct state_log *log, const struct entry *entry,
                              struct error *error)
{
    return error_set(error, CODE_INTERNAL, "the log is damaged at byte %" PRIu64,
                     offset_of(log, entry));
}

const struct entry *state_log_next(const struct state_log *log, const struct entry *previous,
                                   struct error *error)
{
    const struct entry *entry = entry_at(
        log, previous == NULL ? sizeof *log->head : offset_of(log, previous) + previous->bytes);
    if ((const unsigned char *)entry == entries_end(log))
        return NULL;
    if (entry_is_valid(entry, entries_end(log), log->head->seed))
        return entry;
    refuse_entry(log, entry, error);
    return NULL;
}

static bool note_entry(struct state_log *log, const struct entry *entry)
{
    const struct log_run *last = log->n_runs == 0 ? NULL : &log->runs[log->n_runs - 1];
    struct log_run run = {.at = log->noted,
                          .part = entry->part,
                          .round = entry->round,
                          .kind = entry->kind,
                          .worker = entry_final_worker(entry)};
    if (run.worker == NOT_FINAL && run.kind != RECORD_ROOM && last != NULL &&
        last->worker == NOT_FINAL && last->round == run.round && last->part == run.part &&
        last->kind == run.kind)
        return true;
    if (log->n_runs == log->runs_room) {
        size_t room = 2 * log->runs_room + 64;
        struct log_run *runs = realloc(log->runs, room * sizeof *runs);
        if (runs == NULL)
            return false;
        log->runs = runs;
        log->runs_room = room;
    }
    log->runs[log->n_runs++] = run;
    return true;
}

/* Adds entries to log->runs that are not there yet. new: the file was just opened, and its hashes
 * must be checked. */
static enum code note_entries(struct state_log *log, bool new, struct error *error)
{
    while (log->noted < log->head->end) {
        const struct entry *entry = entry_at(log, log->noted);
        if (new ? !entry_is_valid(entry, entries_end(log), log->head->seed)
                : !entry_fits(entry, entries_end(log)))
            return refuse_entry(log, entry, error);
        if (!note_entry(log, entry))
            return error_set(error, CODE_RESOURCE_EXHAUSTED, "memory is exhausted");
        log->noted += entry->bytes;
    }
    return CODE_OK;
}

/* -- Files -- */

enum code state_log_create(struct state_log *log, int folder, const char *name, struct error *error)
{
    struct state_log_head head;
    *log = (struct state_log){.fd = -1};
    if ((unlinkat(folder, name, 0) == 0 || errno == ENOENT) && new_head(&head, false))
        log->fd = openat(folder, name, O_RDWR | O_CREAT | O_EXCL | O_CLOEXEC, 0600);
    if (log->fd < 0 || ftruncate(log->fd, (off_t)ROOM_BYTES) != 0 ||
        !area_allocate(log->fd, 0, GROW_BYTES) || !map_log(log, ROOM_BYTES)) {
        log_failure(error, "create");
        if (log->fd >= 0)
            unlinkat(folder, name, 0); /* it would take memory */
        state_log_close(log);
        return error->code;
    }
    log->allocated = GROW_BYTES;
    memcpy(log->head, &head, sizeof head);
    return CODE_OK;
}

void state_log_clear(struct state_log *log)
{
    log->head->end = log->noted = sizeof *log->head;
    log->n_runs = 0;
}

static enum code check_head(const struct state_log *log, struct error *error)
{
    const struct state_log_head *head = log->head;
    _Static_assert(sizeof *head == STATE_LOG_HEAD_BYTES, "the size is part of the format");
    if (memcmp(head->magic, STATE_LOG_MAGIC, sizeof head->magic) != 0)
        return error_set(error, CODE_INTERNAL, "the file 'log' is not one of gradfoldd");
    if (head->format != FORMAT)
        return error_set(error, CODE_INVALID_ARGUMENT,
                         "its format is %" PRIu32 ", and this gradfoldd reads only format %d; "
                         "start gradfoldd %.*s, which wrote it, or delete the directory to lose "
                         "its jobs",
                         head->format, FORMAT, (int)sizeof head->version,
                         head->version[0] != '\0' ? head->version : "of an earlier version");
    if (head->on_disk != (uint32_t)log->on_disk)
        return error_set(error, CODE_INVALID_ARGUMENT,
                         "the log was made %s; move the directory back",
                         head->on_disk ? "on a disk, not in memory" : "in memory, not on a disk");
    if (head->hash != head_hash(head) || head->end < sizeof *head || head->end > log->bytes)
        return error_set(error, CODE_INTERNAL, "the head of the log is damaged");
    error_clear(error);
    return CODE_OK;
}

enum code state_log_open(struct state_log *log, int folder, const char *name, struct error *error)
{
    struct stat file;
    *log = (struct state_log){.fd = openat(folder, name, O_RDWR | O_CLOEXEC | O_NOFOLLOW)};
    if (log->fd < 0 && errno == ENOENT)
        return error_set(error, CODE_NOT_FOUND, "there is no log");
    if (log->fd < 0 || fstat(log->fd, &file) != 0) {
        log_failure(error, "open");
    } else if ((uint64_t)file.st_size < sizeof(struct state_log_head)) {
        error_set(error, CODE_INTERNAL, "the file 'log' is not one of gradfoldd");
    } else if (!map_log(log, (uint64_t)file.st_size)) {
        log_failure(error, "map");
    } else if (check_head(log, error) == CODE_OK) {
        log->allocated = whole_pages(log->head->end); /* at least */
        if (note_entries(log, true, error) == CODE_OK)
            return CODE_OK;
    }
    state_log_close(log);
    return error->code;
}

enum code state_log_create_copy(struct state_log *log, struct error *error)
{
    struct state_log_head head;
    void *data = mmap(NULL, ROOM_BYTES, PROT_READ | PROT_WRITE,
                      MAP_PRIVATE | MAP_ANONYMOUS | MAP_NORESERVE, -1, 0);
    *log = (struct state_log){.fd = -1, .on_disk = true};
    if (data == MAP_FAILED || !new_head(&head, true))
        return log_failure(error, "create");
    memcpy(data, &head, sizeof head);
    log->head = data;
    log->bytes = log->allocated = ROOM_BYTES;
    log->noted = sizeof head;
    return CODE_OK;
}

enum code state_log_accept_head(const struct state_log *log, struct error *error)
{
    if (check_head(log, error) == CODE_OK)
        log->head->end = sizeof *log->head; /* of the earlier copy */
    return error->code;
}

void state_log_close(struct state_log *log)
{
    if (log->head != NULL)
        munmap(log->head, log->bytes);
    if (log->fd >= 0)
        close(log->fd);
    free(log->runs);
    *log = (struct state_log){.fd = -1};
}

struct entry_room state_log_room(const struct state_log *log)
{
    unsigned char *data = (unsigned char *)log->head;
    return (struct entry_room){.at = data + log->head->end, .end = data + log->allocated};
}

static bool log_grow(struct state_log *log, uint64_t bytes)
{
    if (log->allocated + bytes > log->bytes || !area_allocate(log->fd, log->allocated, bytes))
        return false;
    log->allocated += bytes;
    return true;
}

/* Allocates more than is needed, so that this is done rarely. */
bool state_log_reserve(struct state_log *log, uint64_t bytes)
{
    uint64_t need = log->head->end + bytes;
    if (need <= log->allocated)
        return true;
    uint64_t least = whole_pages(need - log->allocated);
    return log_grow(log, least + whole_pages(GROW_BYTES + log->allocated / 4)) ||
           log_grow(log, least);
}

void state_log_commit(struct state_log *log, const struct entry_room *room)
{
    must(!room->full);
    atomic_store_explicit(&log->head->end, (uint64_t)(room->at - (unsigned char *)log->head),
                          memory_order_release);
    (void)note_entries(log, false, NULL); /* without memory, survey() tries again */
}

bool state_log_append(struct state_log *log, const struct list *records, const struct area *area)
{
    struct entry_room room = state_log_room(log);
    list_each (link, records)
        entry_write(&room, list_entry(link, struct record, link), area, log->head->seed);
    if (!room.full)
        state_log_commit(log, &room);
    return !room.full;
}

/* -- What a new core needs -- */

struct part_life {
    uint64_t part;
    uint64_t first_round; /* the oldest round that is not retired */
    uint64_t open_round;  /* the oldest round that is not closed */
    uint64_t reservation; /* where the newest RECORD_ROOM lies; 0: there is none */
    uint32_t retain_rounds;
    uint32_t world_size;
    bool deleted;
    /* For each worker: where its last final push in a retired round lies; 0: there is none. NULL:
     * no worker has one. */
    uint64_t *last_final;
};

struct part_lives {
    struct part_life *table; /* ascending by part */
    size_t n;
    size_t room;
    uint64_t newest; /* the highest id of a part */
};

struct survivor {
    const struct entry *entry; /* NULL: before the first one */
    size_t run;                /* index of the entry's run in state_log.runs */
    uint64_t round;            /* replaces the round of the entry */
    bool without_body;         /* a push has lost its contributions and its body */
};

static struct part_life *find_life(const struct part_lives *lives, uint64_t part)
{
    size_t low = 0, high = lives->n;
    while (low < high) {
        size_t middle = low + (high - low) / 2;
        if (lives->table[middle].part < part)
            low = middle + 1;
        else
            high = middle;
    }
    return low < lives->n && lives->table[low].part == part ? &lives->table[low] : NULL;
}

static enum code add_life(struct part_lives *lives, const struct entry *entry, struct error *error)
{
    if (lives->n > 0 && entry->part <= lives->newest)
        return error_set(error, CODE_INTERNAL, "two parts have the number %" PRIu64, entry->part);
    if (lives->n == lives->room) {
        size_t room = 2 * lives->room + 16;
        struct part_life *table = realloc(lives->table, room * sizeof *table);
        if (table == NULL)
            return error_set(error, CODE_RESOURCE_EXHAUSTED, "memory is exhausted");
        lives->table = table;
        lives->room = room;
    }
    lives->newest = entry->part;
    struct part_life *life = &lives->table[lives->n++];
    *life = (struct part_life){
        .part = entry->part, .first_round = entry->round, .open_round = entry->round};
    entry_part_sizes(entry, &life->retain_rounds, &life->world_size);
    return CODE_OK;
}

static enum code read_lives(const struct state_log *log, struct part_lives *lives,
                            struct error *error)
{
    for (size_t i = 0; i < log->n_runs; i++) {
        const struct log_run *run = &log->runs[i];
        if (run->kind == RECORD_PART) {
            if (add_life(lives, entry_at(log, run->at), error) != CODE_OK)
                return error->code;
            continue;
        }
        struct part_life *life = find_life(lives, run->part);
        if (life == NULL)
            return error_set(error, CODE_INTERNAL,
                             "an entry names part %" PRIu64 ", which is not there", run->part);
        if (run->kind == RECORD_GONE)
            life->deleted = true;
        if (run->kind == RECORD_ROOM)
            life->reservation = run->at;
        if (run->kind != RECORD_SUMS)
            continue;
        life->open_round = run->round + 1;
        if (life->open_round > life->first_round + life->retain_rounds)
            life->first_round = life->open_round - life->retain_rounds;
    }
    return CODE_OK;
}

/* A worker can repeat its last final push after the round is retired (core/part.h). */
static enum code find_final_pushes(const struct state_log *log, const struct part_lives *lives,
                                   struct error *error)
{
    for (size_t i = 0; i < log->n_runs; i++) {
        const struct log_run *run = &log->runs[i];
        struct part_life *life = find_life(lives, run->part);
        if (run->round >= life->first_round || life->deleted || run->worker >= life->world_size)
            continue;
        if (life->last_final == NULL)
            life->last_final = calloc(life->world_size, sizeof *life->last_final);
        if (life->last_final == NULL)
            return error_set(error, CODE_RESOURCE_EXHAUSTED, "memory is exhausted");
        life->last_final[run->worker] = run->at;
    }
    return CODE_OK;
}

/* Does a new core need the entries of the run? */
static bool run_is_alive(const struct part_life *life, const struct log_run *run)
{
    if (run->kind == RECORD_ROOM)
        return !life->deleted && run->at == life->reservation;
    if (run->kind == RECORD_RESTS && run->round + 1 != life->open_round)
        return false;
    if (life->deleted || run->kind == RECORD_PART || run->round >= life->first_round)
        return !life->deleted;
    return life->last_final != NULL && run->worker < life->world_size &&
           life->last_final[run->worker] == run->at;
}

/* Call part_lives_free() also after an error. */
static enum code survey(struct state_log *log, struct part_lives *lives, struct error *error)
{
    *lives = (struct part_lives){.n = 0};
    error_clear(error);
    if (note_entries(log, false, error) == CODE_OK && read_lives(log, lives, error) == CODE_OK)
        find_final_pushes(log, lives, error);
    return error->code;
}

static void part_lives_free(struct part_lives *lives)
{
    for (size_t i = 0; i < lives->n; i++)
        free(lives->table[i].last_final);
    free(lives->table);
}

/* Sets *survivor to the next entry that a new core needs. Returns false behind the last one. */
static bool next_survivor(const struct state_log *log, const struct part_lives *lives,
                          struct survivor *survivor)
{
    const struct entry *last = survivor->entry;
    uint64_t next = last == NULL ? sizeof *log->head : offset_of(log, last) + last->bytes;
    for (; survivor->run < log->n_runs; survivor->run++) {
        const struct log_run *run = &log->runs[survivor->run];
        const uint64_t end = survivor->run + 1 < log->n_runs ? run[1].at : log->noted;
        const struct part_life *life = find_life(lives, run->part);
        if (next < end && run_is_alive(life, run)) {
            uint64_t round = run->kind == RECORD_PART ? life->first_round : run->round;
            bool over = round < life->first_round || (round < life->open_round && !log->on_disk);
            survivor->entry = entry_at(log, next);
            survivor->round = round;
            survivor->without_body = over && run->kind == RECORD_PUSH;
            return true;
        }
        next = end;
    }
    return false;
}

static enum code copy_survivors(const struct state_log *from, struct state_log *to,
                                const struct part_lives *lives, struct error *error)
{
    struct entry_room room = state_log_room(to);
    struct survivor s = {.entry = NULL};
    while (next_survivor(from, lives, &s)) {
        if (!entry_is_valid(s.entry, entries_end(from), from->head->seed))
            return refuse_entry(from, s.entry, error);
        entry_copy(&room, s.entry, s.round, s.without_body, to->head->seed);
        while (room.full) {
            if (!state_log_reserve(to, s.entry->bytes))
                return log_failure(error, "renew");
            room = state_log_room(to);
            entry_copy(&room, s.entry, s.round, s.without_body, to->head->seed);
        }
        state_log_commit(to, &room);
    }
    return CODE_OK;
}

enum code state_log_copy(struct state_log *from, struct state_log *to, struct error *error)
{
    struct part_lives lives;
    enum code code = survey(from, &lives, error);
    if (code == CODE_OK)
        code = copy_survivors(from, to, &lives, error);
    part_lives_free(&lives);
    return code;
}

static enum code feed_survivor(const struct survivor *survivor, struct feeding *feeding,
                               struct arena *scratch, struct error *error)
{
    struct record record;
    const struct entry *entry = survivor->entry;
    _Alignas(struct entry) unsigned char copy[RECORD_OWN_BYTES];
    if (survivor->without_body) { /* the memory of the body may have other contents now */
        struct entry_room room = {.at = copy, .end = copy + sizeof copy};
        entry_copy(&room, entry, survivor->round, true, 0);
        must(!room.full);
        entry = (const void *)copy;
    } else {
        feeding->bytes += entry->bytes;
    }
    const char *why = entry_read(entry, feeding->area, scratch, &record);
    if (why != NULL)
        return error_set(error, CODE_INTERNAL, "%s", why);
    record.round = survivor->round;
    return feeding->restore(feeding, entry, &record, error);
}

enum code state_log_feed(struct state_log *log, struct feeding *feeding, struct error *error)
{
    struct part_lives lives;
    struct arena scratch;
    struct survivor survivor = {.entry = NULL};
    arena_init(&scratch, SIZE_MAX / 2);
    enum code code = survey(log, &lives, error);
    while (code == CODE_OK && next_survivor(log, &lives, &survivor)) {
        code = feed_survivor(&survivor, feeding, &scratch, error);
        arena_reset(&scratch);
    }
    if (code == CODE_OK)
        code = core_end_restore(feeding->core, lives.newest, error);
    arena_free(&scratch);
    part_lives_free(&lives);
    return code;
}
