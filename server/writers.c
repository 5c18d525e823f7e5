/* The threads that write to the state directory. They also read the blobs that clients pull.
 *
 * 1. A writer is woken for sums, for a piece of a body, and when a reply waits for records. Other
 *    records wait for such a reply, or for a second at most. So a small round needs one write.
 * 2. The writer takes a task from the store, runs it without the mutex, and ends it.
 * 3. Replies that have waited for these records are sent. A connection whose body is written
 *    continues. A round whose sums are written is closed.
 *
 * What can go wrong:
 *   2  the disk is full       the store keeps the records, and the writer tries again. The log and
 *                             the heartbeats of waiting clients say so
 *   2  the disk hangs         /readyz fails until the task ends
 *   2  a read fails           the pull gets an error
 *   2  any other I/O error    the process ends at once, so that no client learns of lost records */
#include <sched.h>
#include <string.h>
#include <unistd.h>

#include "root.h"
#include "store/disk_store.h"

enum {
    EXIT_DISK = 3,
    AWAIT_NS = 100 * 1000,
    SKIPPED_AWAITS = 16,
    FULL_DISK_MS = 100,   /* pause before the next attempt to write to a full disk */
    STAYS_FULL_MS = 5000, /* longer than the pauses of a client that repeats a push */
    HANGS_MS = 5000,      /* /readyz fails while a write has been running for longer */
    SLOW_MS = 1000        /* a write that takes longer gets a line in the log */
};

/* A write to the page cache takes less time than a loop needs to fall asleep and to wake. If the
 * disk is slow or the cores are busy, the loop rarely tries. */
static void await_batch(struct io_loop *l, uint64_t batch)
{
    const struct record_progress *progress = l->server->store->progress;
    if (l->awaits_to_skip > 0) {
        l->awaits_to_skip--;
        return;
    }
    const uint64_t end_ns = uv_hrtime() + AWAIT_NS;
    while (atomic_load(&progress->safe) < batch && uv_hrtime() < end_ns)
        sched_yield();
    if (uv_hrtime() >= end_ns)
        l->awaits_to_skip = SKIPPED_AWAITS;
}

void writers_write_records(void *loop)
{
    struct server *s = ((struct io_loop *)loop)->server;
    uv_mutex_lock(&s->mutex);
    const bool has_task = s->state_is_restored && disk_store_has_task(s->store);
    const uint64_t batch = has_task ? s->store->progress->needed : 0;
    uv_mutex_unlock(&s->mutex);
    if (!has_task)
        return;
    uv_cond_signal(&s->writes);
    if (s->store->lazy)
        await_batch(loop, batch);
}

static void disk_is_broken(const struct server *s, int error)
{
    log_error(s->log, LOG_GROUP_SERVER,
              "cannot write the state; the server ends, and continues from the disk when it starts",
              LOG_TEXT("dir", s->options->state_dir), LOG_TEXT("reason", strerror(error)));
    _exit(EXIT_DISK);
}

void writers_note_full(struct server *s, const char *reason)
{
    const uint64_t now_ms = server_now_ms();
    if (now_ms >= atomic_exchange(&s->store_full_until_ms, now_ms + STAYS_FULL_MS))
        log_warn(s->log, LOG_GROUP_SERVER,
                 "the state directory is full, so workers have to wait; free space, or delete jobs",
                 LOG_TEXT("dir", s->options->state_dir), LOG_TEXT("reason", reason));
}

static void wait_for_space(struct server *s)
{
    s->disk_is_full = true;
    uv_mutex_unlock(&s->mutex);
    uv_sleep(FULL_DISK_MS);
    uv_mutex_lock(&s->mutex);
}

static void run_task(struct server *s, struct disk_task *task)
{
    const bool has_more = disk_store_has_task(s->store);
    uint64_t *deadline_ms = s->write_deadlines_ms;
    while (*deadline_ms != 0) /* there is an entry for each writer */
        deadline_ms++;
    *deadline_ms = server_now_ms() + HANGS_MS;
    uv_mutex_unlock(&s->mutex);
    if (has_more)
        uv_cond_signal(&s->writes);
    uint64_t start_ms = server_now_ms();
    disk_task_run(task);
    uint64_t ms = server_now_ms() - start_ms;
    if (ms >= SLOW_MS)
        log_warn(s->log, LOG_GROUP_SERVER, "the disk is slow",
                 LOG_TEXT("dir", s->options->state_dir), LOG_UINT("ms", ms));
    uv_mutex_lock(&s->mutex);
    *deadline_ms = 0;
}

bool writers_hang(struct server *s)
{
    const uint64_t now_ms = server_now_ms();
    bool hangs = false;
    uv_mutex_lock(&s->mutex);
    for (size_t i = 0; i < WRITERS; i++)
        hangs |= s->write_deadlines_ms[i] != 0 && s->write_deadlines_ms[i] < now_ms;
    uv_mutex_unlock(&s->mutex);
    return hangs;
}

/* The next step of the core comes at once, in the first loop. */
static void finish_action(struct server *s, struct action *action)
{
    list_append(&s->done_actions, &action->link);
    s->wake_at_ms = 0;
    uv_async_send(&s->wakeup);
}

static void end_task(struct server *s, struct disk_task *task)
{
    const enum disk_news news = disk_store_end_task(s->store, task);
    if (task->error != 0 && news != DISK_BROKEN)
        writers_note_full(s, strerror(task->error));
    switch (news) {
    case DISK_NOTHING:
        break;
    case DISK_MOVED:
        s->disk_is_full = false;
        net_release(s->store->progress, &s->held);
        break;
    case DISK_BODY_READY:
        net_notify(NULL, task->ready);
        break;
    case DISK_SUMS_READY:
        finish_action(s, &task->copy->action);
        break;
    case DISK_FETCHED:
        finish_action(s, &task->fetch->action);
        break;
    case DISK_FULL:
        wait_for_space(s);
        break;
    case DISK_BROKEN:
        disk_is_broken(s, task->error);
        break;
    }
}

static void writer_thread(void *arg)
{
    struct server *s = arg;
    struct disk_task task;
    uv_mutex_lock(&s->mutex);
    while (true) {
        if (s->writers_end && s->disk_is_full)
            break; /* nobody was told of what is not written */
        if (disk_store_take_task(s->store, &task)) {
            run_task(s, &task);
            end_task(s, &task);
        } else if (s->writers_end) {
            break;
        } else {
            uv_cond_wait(&s->writes, &s->mutex);
        }
    }
    uv_mutex_unlock(&s->mutex);
}

enum code writers_start(struct server *s, struct error *error)
{
    while (s->store && s->n_writers < WRITERS) {
        int err = uv_thread_create(&s->writers[s->n_writers], writer_thread, s);
        if (err)
            return error_set(error, CODE_UNAVAILABLE, "cannot start a thread for the disk: %s",
                             uv_strerror(err));
        s->n_writers++;
    }
    return CODE_OK;
}

void writers_stop(struct server *s)
{
    uv_mutex_lock(&s->mutex);
    s->writers_end = true;
    uv_cond_broadcast(&s->writes);
    uv_mutex_unlock(&s->mutex);
    while (s->n_writers > 0)
        uv_thread_join(&s->writers[--s->n_writers]);
}

bool writers_keep_body(void *loop, struct peer *peer, bool drop)
{
    struct server *s = ((struct io_loop *)loop)->server;
    uv_mutex_lock(&s->mutex);
    bool written = disk_store_keep_body(s->store, peer, drop);
    const bool has_task = disk_store_has_urgent_task(s->store);
    uv_mutex_unlock(&s->mutex);
    if (has_task)
        uv_cond_signal(&s->writes);
    return written;
}
