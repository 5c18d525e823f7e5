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
 * 4. If the log has grown, it is replaced by a copy without what is over. Each step copies a piece
 *    that is longer than its own records, until the copy has caught up. The old log stays as the
 *    file `log.new`, and the next copy is written to its memory: fresh memory costs more time than
 *    the records. In a small file system, the log is copied earlier, and the old one is deleted.
 *    If the logs need more than their part of it, one step can make the whole copy.
 *
 * What can go wrong:
 *   any  the process is killed   what was written stays; a step is written completely or not at all
 *   4    killed while copying    the old log is complete until rename() replaces it
 *   2    the memory is full      the push waits, is refused, or loses its connection
 *   3    the memory is full      the core asked for room before, and refuses pushes and parts */

#include <fcntl.h>
#include <stdio.h>
#include <stdlib.h>
#include <sys/param.h>
#include <unistd.h>

#include "base/folders.h"
#include "base/segment.h"
#include "store/state_log.h"
#include "store/store.h"

#define RENEW_BYTES (UINT64_C(16) << 20)  /* a log that is shorter is not worth a copy */
#define SPARE_BYTES (UINT64_C(256) << 20) /* more memory is not kept for the next copy */
#define GROUP_BYTES (UINT64_C(1) << 20)   /* more memory for records that did not fit */
#define PIECE_BYTES (UINT64_C(16) << 10)  /* a step copies this, and twice its records */
#define SHORT_BYTES (UINT64_C(8) << 20)   /* such a log is copied in a few milliseconds */
#define TENSORS_MAX (UINT64_C(1) << 44)   /* address space for the file */

static const char log_name[] = "log";
static const char new_log_name[] = "log.new";
static const char tensors_name[] = "tensors";

struct memory_store {
    struct store store;
    int tensors;            /* descriptor of the file `tensors`; -1: not open */
    uint64_t tensors_bytes; /* the least length of that file */
    uint64_t logs_bytes;    /* what the tensors leave of the file system for both logs */
    struct state_log log;
    struct state_log spare; /* the previous log, which the next copy reuses; may be closed */
    struct segment_folder segments;
    bool restored;     /* the log and the core have the same state */
    bool copies;       /* `spare` has a part of the next log */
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
    uint64_t unused, size;
    store_space(store, &unused, &size);
    s->logs_bytes = size == 0 ? UINT64_MAX : MAX(size - MIN(bytes, size), size / 8);
    s->segments.fd = store->folder;
    s->tensors =
        openat(s->store.folder, tensors_name, O_RDWR | O_CREAT | O_CLOEXEC | O_NOFOLLOW, 0600);
    /* Gaps take no memory. With each doubling of its sizes, a client can spoil `bytes` more. */
    s->tensors_bytes = bytes < TENSORS_MAX / 16 ? 16 * bytes : TENSORS_MAX;
    return s->tensors < 0 ? error_system(error, "open the file 'tensors'") : CODE_OK;
}

/* -- The log -- */

/* The memory that is allocated behind the last entry. */
static uint64_t log_room(const struct state_log *log)
{
    struct entry_room room = state_log_room(log);
    return (uint64_t)(room.end - room.at);
}

/* trash NULL: the memory is free at once. */
static void drop_spare_log(struct memory_store *s, struct trash *trash)
{
    s->copies = false;
    if (s->spare.fd < 0)
        return;
    unlinkat(s->store.folder, new_log_name, 0);
    state_log_discard(&s->spare, trash);
}

static enum code begin_copy_of_log(struct memory_store *s, struct error *error)
{
    s->copies = true;
    if (s->spare.fd < 0)
        return state_log_create(&s->spare, s->store.folder, new_log_name, error);
    state_log_clear(&s->spare);
    return CODE_OK;
}

/* store_divide() gives the records of all tokens at most a quarter of s->logs_bytes. So the log
 * takes half of it. The other half is for its copy, and for what both allocate in advance. */
static void set_copied(struct memory_store *s, uint64_t bytes)
{
    s->copied = bytes;
    /* A long log grows less before its next copy, because it is in memory. */
    const uint64_t grown = MIN(4 * bytes, bytes + bytes / 2 + 4 * RENEW_BYTES);
    s->renew_at = MIN(RENEW_BYTES + grown, MAX(s->logs_bytes / 3, 2 * bytes));
}

/* The copy is complete: the two logs swap their names. room: memory for new entries that the copy
 * must have, because the core relies on it. */
static enum code swap_logs(struct memory_store *s, uint64_t room, struct trash *trash,
                           struct error *error)
{
    const struct state_log old = s->log;
    if (!state_log_reserve(&s->spare, room))
        return error_system(error, "reserve memory for the log");
    if (renameat2(s->store.folder, new_log_name, s->store.folder, log_name,
                  old.fd < 0 ? 0 : RENAME_EXCHANGE) != 0)
        return error_system(error, "replace the log");
    s->log = s->spare;
    s->spare = old;
    s->copies = false;
    set_copied(s, s->log.kept);
    if (s->spare.allocated > MIN(SPARE_BYTES, s->logs_bytes / 4))
        drop_spare_log(s, trash);
    return CODE_OK;
}

/* Replaces the log at once by a copy without what is over, or makes the first one. */
static enum code renew_log(struct memory_store *s, uint64_t room, struct error *error)
{
    enum code code = begin_copy_of_log(s, error);
    if (code == CODE_OK && s->log.fd >= 0)
        code = state_log_copy(&s->log, &s->spare, error);
    if (code == CODE_OK)
        code = swap_logs(s, room, NULL, error);
    if (code != CODE_OK)
        drop_spare_log(s, NULL);
    return code;
}

/* Both logs must stay within s->logs_bytes. But all clients wait for a copy in one step. So a long
 * log may take more, while tensors leave the space unused. */
static bool must_hurry(const struct memory_store *s)
{
    uint64_t free_bytes, size;
    if (s->log.head->end + s->spare.head->end <= s->logs_bytes / 4 * 3)
        return false;
    store_space(&s->store, &free_bytes, &size);
    return s->log.head->end <= SHORT_BYTES || free_bytes < s->logs_bytes / 4;
}

/* Step 4. The room of the copy is allocated in pieces, too. */
static enum code renew_log_in_pieces(struct memory_store *s, uint64_t piece, struct error *error)
{
    const uint64_t room = log_room(&s->log);
    if (!s->copies && begin_copy_of_log(s, error) != CODE_OK)
        return error->code;
    const bool hurries = must_hurry(s);
    struct trash *trash = hurries ? NULL : s->store.trash;
    if (state_log_copy_piece(&s->log, &s->spare, hurries ? UINT64_MAX : piece, trash, error) !=
            CODE_OK ||
        !state_log_is_copied(&s->log, &s->spare))
        return error->code;
    const uint64_t next_room = log_room(&s->spare) + piece;
    if (!hurries && next_room < room && state_log_reserve(&s->spare, next_room))
        return CODE_OK;
    return swap_logs(s, room, trash, error);
}

/* -- Restoring -- */

/* The earlier server was killed before it could remove them. */
static void remove_unused_sums(int folder, const struct core *core)
{
    DIR *names = folder_list(folder);
    const struct dirent *file;
    while (names != NULL && (file = readdir(names)) != NULL)
        if (segment_id(file->d_name) != 0 && !core_find_segment(core, segment_id(file->d_name)))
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
    if (core_find_segment(core, id))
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
    if ((code == CODE_OK || code == CODE_NOT_FOUND) && /* a log that is refused changes no file */
        area_open(store->area, s->tensors, s->tensors_bytes, error) != CODE_OK) {
        error_prefix(error, "cannot open the file 'tensors': ");
        return error->code;
    }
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
    return old && renew_log(s, log_room(&s->log), &error) == CODE_OK &&
           state_log_reserve(&s->log, bytes);
}

static bool memory_write(struct store *store, const struct list *records)
{
    struct memory_store *s = in_memory(store);
    struct error error;
    bool renewed = false;
    if (!s->restored)
        return list_empty(records);
    uint64_t before = s->log.head->end;
    while (!list_empty(records) && !state_log_append(&s->log, records, s->store.area)) {
        if (state_log_reserve(&s->log, log_room(&s->log) + GROUP_BYTES))
            continue;
        if (renewed || renew_log(s, 0, &error) != CODE_OK)
            return false;
        renewed = true;
        before = s->log.head->end;
    }
    area_reuse(s->store.area, s->store.trash);
    segments_end_freed(&s->segments, true);
    const uint64_t piece = PIECE_BYTES + 2 * (s->log.head->end - before);
    if (s->log.head->end > s->renew_at && renew_log_in_pieces(s, piece, &error) != CODE_OK) {
        drop_spare_log(s, NULL); /* if the file system is full, the old log goes on */
        s->renew_at = s->log.head->end + MIN(RENEW_BYTES, s->logs_bytes / 16);
    }
    return true;
}

/* -- The end -- */

/* Frees what the pools of the core have kept, and sums and bodies that are over. */
static void trim_tensors(struct memory_store *s)
{
    struct error error;
    drop_spare_log(s, NULL); /* its memory can be much larger than the last log */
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
    drop_spare_log(s, NULL);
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
