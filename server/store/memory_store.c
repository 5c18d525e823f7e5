/* The directory of a store lies in memory (tmpfs), which survives the process but not the machine:
 *
 *   log      the records of the core (store/state_log.h)
 *   tensors  large bodies and sums, at the offsets that the log names (base/area.h)
 *   sums-N   large sums that clients can map (base/segment.h)
 *
 * 1. store_restore() gives the records of the log to the core, without what is over.
 * 2. The core's pools take large memory from the file `tensors`. So a body is stored as soon as it
 *    is received.
 * 3. After each step, store_write() appends the records to the log. The server acts on the step
 *    afterwards. So a client never hears of something that a restart forgets.
 * 4. If the log has grown, it is replaced by a copy without what is over. The old log stays as the
 *    file `log.new`, and the next copy is written to its memory: fresh memory costs more time than
 *    the records.
 *
 * What can go wrong:
 *   any  the process is killed   what was written stays; a step is written completely or not at all
 *   4    killed while copying    the old log is complete until rename() replaces it
 *   2    the memory is full      the push waits, or is refused
 *   3    the memory is full      the core asked for room before, and refuses pushes and parts */

#include <fcntl.h>
#include <stdio.h>
#include <stdlib.h>
#include <unistd.h>

#include "base/folders.h"
#include "base/segment.h"
#include "store/state_log.h"
#include "store/store.h"

#define RENEW_BYTES (UINT64_C(16) << 20)  /* a log that is shorter is not worth a copy */
#define SPARE_BYTES (UINT64_C(256) << 20) /* more memory is not kept for the next copy */
#define GROUP_BYTES (UINT64_C(1) << 20)   /* more memory for records that did not fit */
#define TENSORS_MAX (UINT64_C(1) << 44)   /* address space for the file */

static const char log_name[] = "log";
static const char new_log_name[] = "log.new";
static const char tensors_name[] = "tensors";

struct memory_store {
    struct store store;
    int tensors; /* descriptor of the file `tensors`; -1: not open */
    struct state_log log;
    struct state_log spare; /* the previous log, which the next copy reuses; may be closed */
    struct segment_folder segments;
    bool restored;     /* the log and the core have the same state */
    uint64_t copied;   /* length of the log after it was copied */
    uint64_t renew_at; /* length of the log at which it is copied again */
};

static struct memory_store *in_memory(struct store *store)
{
    return list_entry(store, struct memory_store, store);
}

static enum code memory_open(struct store *store, uint64_t bytes, struct error *error)
{
    struct memory_store *s = in_memory(store);
    s->segments.fd = store->folder;
    s->tensors =
        openat(s->store.folder, tensors_name, O_RDWR | O_CREAT | O_CLOEXEC | O_NOFOLLOW, 0600);
    if (s->tensors < 0)
        return error_system(error, "open the file 'tensors'");
    /* Twice the memory, because free ranges between used ones can be too short. */
    if (area_open(s->store.area, s->tensors, bytes < TENSORS_MAX / 2 ? 2 * bytes : TENSORS_MAX,
                  error) != CODE_OK)
        error_prefix(error, "cannot open the file 'tensors': ");
    return error->code;
}

/* -- The log -- */

/* The memory that is allocated behind the last entry. */
static uint64_t log_room(const struct memory_store *s)
{
    struct entry_room room = state_log_room(&s->log);
    return (uint64_t)(room.end - room.at);
}

static void drop_spare_log(struct memory_store *s)
{
    if (s->spare.fd < 0)
        return;
    state_log_close(&s->spare);
    unlinkat(s->store.folder, new_log_name, 0);
}

/* Makes the copy for renew_log() in s->spare, and swaps the names of the two logs. */
static enum code copy_log(struct memory_store *s, uint64_t room, struct error *error)
{
    const bool first = s->log.fd < 0;
    if (s->spare.fd >= 0)
        state_log_clear(&s->spare);
    else if (state_log_create(&s->spare, s->store.folder, new_log_name, error) != CODE_OK)
        return error->code;
    if (!first && state_log_copy(&s->log, &s->spare, error) != CODE_OK)
        return error->code;
    if (!state_log_reserve(&s->spare, room))
        return error_system(error, "reserve memory for the log");
    if (renameat2(s->store.folder, new_log_name, s->store.folder, log_name,
                  first ? 0 : RENAME_EXCHANGE) != 0)
        return error_system(error, "replace the log");
    return CODE_OK;
}

static void set_copied(struct memory_store *s, uint64_t bytes)
{
    s->copied = bytes;
    s->renew_at = RENEW_BYTES + 4 * bytes;
}

/* Replaces the log by a copy without what is over, or makes the first one. room: memory for new
 * entries that the copy must have, because the core relies on it. */
static enum code renew_log(struct memory_store *s, uint64_t room, struct error *error)
{
    enum code code = copy_log(s, room, error);
    if (code == CODE_OK) {
        struct state_log old = s->log;
        s->log = s->spare;
        s->spare = old;
        set_copied(s, s->log.head->end);
    }
    if (code != CODE_OK || s->spare.allocated > SPARE_BYTES)
        drop_spare_log(s);
    return code;
}

/* -- Restoring -- */

/* The earlier server was killed before it could remove them. */
static void remove_unused_sums(int folder, const struct core *core)
{
    DIR *names = folder_list(folder);
    const struct dirent *file;
    while (names != NULL && (file = readdir(names)) != NULL)
        if (segment_id(file->d_name) != 0 && !core_segment_exists(core, segment_id(file->d_name)))
            unlinkat(folder, file->d_name, 0);
    if (names != NULL)
        closedir(names);
}

/* Opens the segment of restored sums. */
static const char *find_sums(const struct memory_store *s, const struct core *core,
                             const struct entry *entry, struct record *record)
{
    uint64_t offset;
    uint64_t id = entry_segment(entry, &offset);
    if (id == 0)
        return NULL;
    if (core_segment_exists(core, id))
        return "two rounds have the same sums";
    if (offset > UINT64_MAX - record->sums.bytes)
        return "sums lie outside their file";
    record->sums.segment = segment_open(&s->segments, id, offset + record->sums.bytes);
    if (record->sums.segment == NULL)
        return "a file with sums is missing, too short or cannot be mapped";
    record->sums.data = record->sums.segment->data + offset;
    return NULL;
}

static enum code restore_in_memory(struct feeding *feeding, const struct entry *entry,
                                   struct record *record, struct error *error)
{
    const char *why = find_sums(feeding->store, feeding->core, entry, record);
    if (why != NULL)
        return error_set(error, CODE_INTERNAL, "%s", why);
    if (core_restore(feeding->core, record, feeding->now_ms, error) != CODE_OK &&
        record->kind == RECORD_SUMS)
        segment_free(NULL, record->sums.segment);
    return error->code;
}

static enum code memory_restore(struct store *store, struct core *core, uint64_t now_ms,
                                struct store_summary *summary, struct error *error)
{
    struct memory_store *s = in_memory(store);
    enum code code = state_log_open(&s->log, s->store.folder, log_name, error);
    if (code == CODE_NOT_FOUND) {
        error_clear(error);
        code = renew_log(s, 0, error);
    } else if (code == CODE_OK) {
        summary->log_bytes = s->log.head->end;
        struct feeding feeding = {core, now_ms, store->area, restore_in_memory, s, 0};
        code = state_log_feed(&s->log, &feeding, error);
        set_copied(s, feeding.bytes);
        if (code == CODE_OK && !state_log_reserve(&s->log, core_room_kept(core)))
            code = error_set(error, CODE_UNAVAILABLE,
                             "the state directory of the server is full (--state-dir)");
    }
    if (code != CODE_OK)
        return code;
    unlinkat(s->store.folder, new_log_name, 0); /* of an earlier server that was killed */
    area_trim(s->store.area);
    remove_unused_sums(store->folder, core);
    s->restored = true;
    return CODE_OK;
}

static bool memory_has_room(struct store *store, uint64_t bytes)
{
    struct memory_store *s = in_memory(store);
    struct error error;
    if (s->log.fd < 0 || state_log_reserve(&s->log, bytes))
        return true;
    bool old = s->restored && s->log.head->end / 2 > s->copied;
    return old && renew_log(s, log_room(s), &error) == CODE_OK && state_log_reserve(&s->log, bytes);
}

static bool memory_write(struct store *store, const struct list *records)
{
    struct memory_store *s = in_memory(store);
    struct error error;
    bool renewed = false;
    if (!s->restored)
        return list_empty(records);
    while (!list_empty(records) && !state_log_append(&s->log, records, s->store.area)) {
        if (state_log_reserve(&s->log, log_room(s) + GROUP_BYTES))
            continue;
        if (renewed || renew_log(s, 0, &error) != CODE_OK)
            return false;
        renewed = true;
    }
    area_reuse(s->store.area);
    segments_end_freed(&s->segments, true);
    if (s->log.head->end > s->renew_at && renew_log(s, log_room(s), &error) != CODE_OK)
        s->renew_at += RENEW_BYTES; /* the file system is full; the old log goes on */
    return true;
}

/* -- The end -- */

/* Frees what the pools of the core have kept, and sums and bodies that are over. */
static void trim_tensors(struct memory_store *s)
{
    struct error error;
    drop_spare_log(s); /* its memory can be much larger than the last log */
    area_free(s->store.area);
    s->store.area = area_new();
    if (s->store.area == NULL || area_open(s->store.area, s->tensors, 0, &error) != CODE_OK ||
        renew_log(s, 0, &error) != CODE_OK)
        return;
    for (const struct entry *e = NULL; (e = state_log_next(&s->log, e, &error)) != NULL;)
        if (!entry_claim(e, s->store.area))
            return;
    if (error.code == CODE_OK)
        area_trim(s->store.area);
}

static void memory_free(struct store *store)
{
    struct memory_store *s = in_memory(store);
    segments_end_freed(&s->segments, false);
    if (s->restored)
        trim_tensors(s);
    area_free(s->store.area);
    drop_spare_log(s);
    state_log_close(&s->log);
    if (s->tensors >= 0)
        close(s->tensors);
    free(s);
}

struct store *memory_store_new(void)
{
    static const struct store_calls calls = {.open = memory_open,
                                             .restore = memory_restore,
                                             .has_room = memory_has_room,
                                             .write = memory_write,
                                             .free = memory_free};
    struct memory_store *s = malloc(sizeof *s);
    if (s == NULL)
        return NULL;
    *s = (struct memory_store){.store = {.calls = &calls, .folder = -1, .lock = -1},
                               .tensors = -1,
                               .log.fd = -1,
                               .spare.fd = -1};
    list_init(&s->segments.freed);
    s->store.segments = &s->segments;
    s->store.area = area_new();
    if (s->store.area != NULL)
        return &s->store;
    free(s);
    return NULL;
}
