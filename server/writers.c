/* The threads that write to the state directory. They also read the blobs that clients pull.
 *
 * 1. A writer is woken for sums, for a piece of a body, and when a reply waits for records.
 *    Other records wait up to a second for such an occasion, so that a small round needs only
 *    one write.
 * 2. The writer takes a task from the store, and runs it without holding the mutex.
 * 3. The server then continues whatever waited for the task: it sends replies, reads more of a
 *    body, or closes a round.
 *
 * If the state directory is never synced, as in a tmpfs, an event loop writes a small round
 * itself. A short write to the page cache is faster than waking a thread. The first loop never
 * writes, because even such a write can hang, and that loop must still answer /readyz and accept
 * connections.
 *
 * What can go wrong:
 *   2  the disk is full       the store keeps the records, and the writer tries again. The log and
 *                             the heartbeats of waiting clients say so
 *   2  the disk hangs         /readyz fails until the task ends
 *   2  a loop's write is slow the writers do all writes for LOOP_PAUSE_MS
 *   2  the directory is gone  the core refuses all that it would have to record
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
    FULL_DISK_MS = 100,               /* pause before the next attempt to write to a full disk */
    STAYS_FULL_MS = 5000,             /* longer than the pauses of a client that repeats a push */
    HANGS_MS = 5000,                  /* /readyz fails while a write has been running for longer */
    SLOW_MS = 1000,                   /* a write that takes longer gets a line in the log */
    LOOP_PAUSE_MS = 10 * 1000,        /* no loop writes for so long after a slow write of a loop */
    ELASTIC_PAUSE_MS = 10 * 60 * 1000 /* longer than a step of an elastic job */
};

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
                 "the state directory is full, so workers have to wait; free space, or "
                 "export and delete jobs",
                 LOG_TEXT("dir", s->options->state_dir), LOG_TEXT("reason", reason));
}

bool writers_check_directory(struct server *s)
{
    if (s->handshakes.forgets)
        return true;
    if (!store_is_deleted(s->store))
        return false;
    if (!atomic_exchange(&s->handshakes.forgets, true))
        log_error(s->log, LOG_GROUP_SERVER,
                  "the state directory is deleted, or another server has taken it, so the server "
                  "refuses pushes. Export the jobs, "
                  "and restart it",
                  LOG_TEXT("dir", s->options->state_dir));
    return true;
}

static void wait_for_space(struct server *s)
{
    s->disk_is_full = true;
    uv_mutex_unlock(&s->mutex);
    uv_sleep(FULL_DISK_MS);
    uv_mutex_lock(&s->mutex);
}

static void log_if_slow(const struct server *s, uint64_t ms)
{
    if (ms >= SLOW_MS)
        log_warn(s->log, LOG_GROUP_SERVER, "the disk is slow",
                 LOG_TEXT("dir", s->options->state_dir), LOG_UINT("ms", ms));
}

static void run_task(struct server *s, struct disk_task *task)
{
    const bool has_more = disk_store_has_task(s->store);
    uint64_t *deadline_ms = s->write_deadlines_ms;
    while (*deadline_ms != 0) /* there is an entry for each writer */
        deadline_ms++;
    *deadline_ms = server_now_ms() + HANGS_MS;
    const uint64_t start_us = disk_waits_begin_task(&s->disk_waits);
    uv_mutex_unlock(&s->mutex);
    if (has_more)
        uv_cond_signal(&s->writes);
    uint64_t start_ms = server_now_ms();
    disk_task_run(task);
    log_if_slow(s, server_now_ms() - start_ms);
    uv_mutex_lock(&s->mutex);
    *deadline_ms = 0;
    disk_waits_end_task(&s->disk_waits, start_us, task->bytes);
}

bool writers_hang(struct server *s)
{
    const uint64_t now_ms = server_now_ms();
    bool hangs = false;
    uv_mutex_lock(&s->mutex);
    for (size_t i = 0; i < WRITERS; i++)
        hangs |= s->write_deadlines_ms[i] != 0 && s->write_deadlines_ms[i] < now_ms;
    uv_mutex_unlock(&s->mutex);
    for (unsigned i = 0; i < s->n_loops; i++)
        hangs |= net_writes_for(&s->loops[i].counters, HANGS_MS, now_ms);
    return hangs;
}

/* The next step of the core comes at once, in the first loop. */
static void finish_action(struct server *s, struct action *action)
{
    list_append(&s->done_actions, &action->link);
    s->wake_at_ms = 0;
    uv_async_send(&s->wakeup);
}

/* What a writer and a loop both do after a task. here: NULL in a writer. */
static enum disk_news end_task(struct server *s, struct net *here, struct disk_task *task)
{
    const enum disk_news news = disk_store_end_task(s->store, task);
    if (news == DISK_BROKEN)
        disk_is_broken(s, task->error);
    if (task->error != 0)
        writers_note_full(s, strerror(task->error));
    if (news == DISK_MOVED) {
        s->disk_is_full = false;
        net_release(here, s->store->progress, &s->held);
    }
    return news;
}

static void end_writer_task(struct server *s, struct disk_task *task)
{
    switch (end_task(s, NULL, task)) {
    case DISK_NOTHING:
    case DISK_MOVED:
    case DISK_BROKEN:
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
            end_writer_task(s, &task);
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

/* -- In the thread of a loop -- */

unsigned writers_preferred_loop(const struct server *s)
{
    return s->store && s->store->lazy && s->n_loops > 1 ? 1 : 0;
}

static void pause_loop_writes(struct server *s, uint64_t until_ms)
{
    if (until_ms > s->loops_write_from_ms)
        s->loops_write_from_ms = until_ms;
}

/* Checkpoints can fill the page cache, and the kernel then delays each write. A health check or a
 * heartbeat must not wait behind such a write, or the workers would fail over. */
void writers_note_elastic_worker(struct server *s, uint64_t now_ms)
{
    pause_loop_writes(s, now_ms + ELASTIC_PAUSE_MS);
}

static bool loop_may_write(const struct io_loop *l)
{
    const struct server *s = l->server;
    if (!s->state_is_restored || !s->store->lazy || l == s->loops)
        return false;
    return !s->stopping && server_now_ms() >= s->loops_write_from_ms;
}

/* Releases the mutex during the write. */
static enum disk_news write_in_loop(struct io_loop *l, struct disk_task *task)
{
    struct server *s = l->server;
    uv_mutex_unlock(&s->mutex);
    const uint64_t start_ms = server_now_ms();
    atomic_store(&l->counters.write_began_ms, start_ms);
    disk_task_run(task);
    atomic_store(&l->counters.write_began_ms, 0);
    const uint64_t end_ms = server_now_ms();
    log_if_slow(s, end_ms - start_ms);
    uv_mutex_lock(&s->mutex);
    if (end_ms - start_ms >= LOOP_WRITE_MS)
        pause_loop_writes(s, end_ms + LOOP_PAUSE_MS);
    net_collect(l->net); /* so that later replies stay behind those that were posted meanwhile */
    return end_task(s, l->net, task);
}

struct sums_copy *writers_write_sums(struct io_loop *l)
{
    struct disk_task task;
    if (!loop_may_write(l))
        return NULL;
    while (disk_store_take_short_sums(l->server->store, &task))
        if (write_in_loop(l, &task) == DISK_SUMS_READY)
            return task.copy;
    return NULL;
}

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
    struct io_loop *l = loop;
    struct server *s = l->server;
    struct disk_task task;
    uv_mutex_lock(&s->mutex);
    if (loop_may_write(l)) {
        if (disk_store_take_short_batch(s->store, &task))
            write_in_loop(l, &task); /* on a full disk, the batch remains a task for the writers */
    }
    const bool has_task = s->state_is_restored && disk_store_has_task(s->store);
    const uint64_t batch = has_task ? s->store->progress->needed : 0;
    uv_mutex_unlock(&s->mutex);
    if (!has_task)
        return;
    uv_cond_signal(&s->writes);
    if (s->store->lazy)
        await_batch(l, batch);
}

/* The thread pool calls this function, too, but only for bodies that are not short. */
bool writers_keep_body(void *loop, struct peer *peer, bool drop)
{
    struct io_loop *l = loop;
    struct server *s = l->server;
    struct disk_task task;
    uv_mutex_lock(&s->mutex);
    bool written = disk_store_keep_body(s->store, peer, drop);
    if (!written && loop_may_write(l)) {
        if (disk_store_take_short_body(s->store, peer->intake.stored, &task)) {
            write_in_loop(l, &task);
            written = disk_store_keep_body(s->store, peer, drop);
        }
    }
    const bool has_task = disk_store_has_urgent_task(s->store);
    uv_mutex_unlock(&s->mutex);
    if (has_task)
        uv_cond_signal(&s->writes);
    return written;
}
