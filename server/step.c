/* Steps of the core. One loop at a time does this, under the server's mutex.
 *
 * 1. The loop collects what other loops have posted to its connections, so that no connection tells
 *    the core something outdated.
 * 2. The core is stepped. A store writes the records of the step. Then the actions are carried out.
 *    Actions for a connection of another loop are posted to that loop.
 * 3. Some actions lead to an event at once, such as the reply to a connection that is closed. The
 *    event must wait until all actions of the step are carried out. The action itself is queued, so
 *    that no memory is needed. The writers of a store queue the sums that they have copied, and
 *    the blobs that they have read, in the same way.
 * 4. The loop releases the mutex, and runs the small folds itself. The thread pool gets the others,
 *    if it can take them. After a fold, the loop may write short sums itself: see writers.c. */
#include <stdlib.h>

#include "core/requests/pull.h"
#include "core/rounds/batch.h"
#include "root.h"
#include "store/disk_store.h"

struct fold_work {
    uv_work_t work;
    struct io_loop *loop;
    struct fold_task *task;
};

static void action_done(struct server *s, struct action *action)
{
    list_remove(&action->link);
    list_append(&s->done_actions, &action->link);
}

static struct event event_after(const struct action *action)
{
    switch (action->kind) {
    case ACTION_STORE:
        return (struct event){.kind = EVENT_STORED, .copy = action->copy};
    case ACTION_FETCH:
        return (struct event){.kind = EVENT_FETCHED, .fetch = action->fetch};
    default: /* the answer to a pull that could not be sent */
        must(action->kind == ACTION_REPLY && action->reply->pull);
        return (struct event){.kind = EVENT_SENT, .pull = action->reply->pull};
    }
}

/* -- Folds -- */

static void fold_on_pool(uv_work_t *work)
{
    struct fold_work *fold = work->data;
    fold_task_run(fold->task);
}

static void fold_on_done(uv_work_t *work, int status)
{
    struct fold_work *fold = work->data;
    struct io_loop *l = fold->loop;
    struct event event = {.kind = EVENT_FOLDED, .task = fold->task};
    (void)status; /* folds are never cancelled */
    free(fold);
    l->folds--;
    server_submit(l, &event);
}

/* Returns false if the thread pool cannot take the task. */
static bool start_fold(struct io_loop *l, struct fold_task *task)
{
    struct fold_work *fold = malloc(sizeof *fold);
    if (!fold)
        return false;
    *fold = (struct fold_work){.loop = l, .task = task};
    fold->work.data = fold;
    if (uv_queue_work(l->uv, &fold->work, fold_on_pool, fold_on_done) != 0) {
        free(fold);
        return false;
    }
    l->folds++;
    return true;
}

/* -- Actions -- */

static void carry_out_action(struct io_loop *l, const struct event *event, struct action *action)
{
    struct server *s = l->server;
    switch (action->kind) {
    case ACTION_REPLY:
        logging_reply(s, action->reply);
        if (!net_reply(l->net, action->reply))
            action_done(s, action);
        break;
    case ACTION_GRANT:
        logging_intake(s, action->peer, "staging granted");
        if (action->peer != event->peer) /* server_submit() notifies that one */
            net_notify(l->net, action->peer);
        break;
    case ACTION_ABANDON:
        net_abandon(l->net, action->peer);
        break;
    case ACTION_PROBE:
        net_probe(action->peer);
        break;
    case ACTION_FOLD:
        logging_fold(s, action->task);
        if (action->task->batch->is_small || !start_fold(l, action->task)) {
            list_remove(&action->link);
            list_append(&l->own_folds, &action->link);
        }
        break;
    case ACTION_STORE:
        s->storing++;
        list_remove(&action->link);
        if (disk_store_keep_sums(s->store, action->copy))
            action_done(s, action);
        break;
    case ACTION_STORE_AHEAD:
        disk_store_begin_sums(s->store, action->copy);
        break;
    case ACTION_FETCH:
        s->storing++;
        list_remove(&action->link);
        disk_store_fetch(s->store, action->fetch);
        break;
    case ACTION_PART_TAKEN:
        logging_part_taken(s, action->part);
        break;
    case ACTION_LACKS_MEMORY:
        logging_lack_of_memory(s, action->part);
        break;
    case ACTION_ROUND_CLOSED:
        logging_round(s, action->round);
        if (s->store && !s->store->lazy && disk_waits_note_round(&s->disk_waits, action->round))
            logging_disk_waits(s, action->round->part);
        if (s->history)
            history_add_round(s->history, action->round);
        break;
    }
}

/* No reply may reveal a step that is not logged. So a failed write ends the process, and the next
 * server recovers all earlier steps. */
static void write_records(struct server *s)
{
    bool written = disk_store_write(s->store, &s->update.records);
    if (!written)
        log_error(s->log, LOG_GROUP_SERVER,
                  "cannot write the state: the write-ahead log is too long",
                  LOG_TEXT("dir", s->options->state_dir));
    must(written);
}

/* Returns the time when the core needs a tick. */
static uint64_t step_core(struct io_loop *l, struct event *event)
{
    struct server *s = l->server;
    struct stored_sums sums =
        event->kind == EVENT_STORED ? event->copy->stored : (struct stored_sums){0};
    const uint64_t room = s->store ? core_room_needed(s->core, event) : 0;
    const bool lacks_room = room > 0 && !disk_store_has_room(s->store, room);
    if (lacks_room)
        writers_note_full(s, disk_store_why_full(s->store));
    event->store_is_deleted = room > 0 && writers_check_directory(s);
    event->store_is_full = lacks_room || event->store_is_deleted;
    const bool creates = event->kind == EVENT_CREATE_JOB && room > 0;
    event->store_room = s->store ? disk_store_room(s->store, creates) : 0;
    event->store_room_in_doubt = s->store ? disk_store_room_in_doubt(s->store) : 0;
    event->store_has_unknown_damage = creates && store_has_unknown_damage(s->store);
    core_step(s->core, event, &s->update);
    if (log_wants(s->log, LOG_LEVEL_DEBUG))
        logging_push_event(s, event);
    if (s->store)
        write_records(s);
    if (event->kind == EVENT_CLAIM || event->kind == EVENT_HEALTH_CHECK)
        writers_note_elastic_worker(s, event->now_ms);
    if (event->kind == EVENT_FETCHED)
        s->storing--;
    if (event->kind == EVENT_STORED) {
        s->storing--;
        disk_store_forget_sums(s->store, sums);
    }
    list_each (link, &s->update.actions)
        carry_out_action(l, event, list_entry(link, struct action, link));
    const bool ends_body = event->kind == EVENT_BODY_COMPLETE ||
                           event->kind == EVENT_BODY_DROPPED || event->kind == EVENT_PEER_LOST;
    if (ends_body && s->store)
        disk_store_forget_body(s->store, event->peer);
    if (event->kind == EVENT_PEER_LOST)
        net_forget(event->peer);
    return s->update.wake_at_ms;
}

static uint64_t step_until_done(struct io_loop *l, const struct event *first)
{
    struct server *s = l->server;
    struct list *link;
    struct event event = *first;
    uint64_t now_ms = event.now_ms = server_now_ms();
    uint64_t wake_at_ms = step_core(l, &event);
    while ((link = list_first(&s->done_actions))) {
        list_remove(link);
        event = event_after(list_entry(link, struct action, link));
        event.now_ms = now_ms;
        wake_at_ms = step_core(l, &event);
    }
    return wake_at_ms;
}

/* -- Ticks: one too many does no harm, so the timer is only ever set to an earlier time -- */

static void server_on_tick(uv_timer_t *timer)
{
    struct server *s = timer->data;
    uv_mutex_lock(&s->mutex);
    s->wake_at_ms = NO_WAKE;
    uv_mutex_unlock(&s->mutex);
    server_submit(s->loops, &(struct event){.kind = EVENT_TICK});
}

static void set_tick(struct server *s)
{
    uint64_t now_ms = uv_now(s->loops[0].uv);
    if (s->wake_at_ms != NO_WAKE)
        uv_timer_start(&s->tick, server_on_tick,
                       s->wake_at_ms > now_ms ? s->wake_at_ms - now_ms : 0, 0);
}

void server_on_wakeup(uv_async_t *wakeup)
{
    struct server *s = wakeup->data;
    uv_mutex_lock(&s->mutex);
    set_tick(s);
    uv_mutex_unlock(&s->mutex);
}

static void need_tick(struct io_loop *l, uint64_t at_ms)
{
    struct server *s = l->server;
    if (at_ms >= s->wake_at_ms)
        return;
    s->wake_at_ms = at_ms;
    if (l == s->loops)
        set_tick(s);
    else
        uv_async_send(&s->wakeup);
}

/* -- Events -- */

static void step_locked(struct io_loop *l, const struct event *event)
{
    struct server *s = l->server;
    uv_mutex_lock(&s->mutex);
    if (l->net)
        net_collect(l->net);
    need_tick(l, step_until_done(l, event));
    struct sums_copy *written = event->kind == EVENT_FOLDED ? writers_write_sums(l) : NULL;
    if (written)
        need_tick(l, step_until_done(l, &(struct event){.kind = EVENT_STORED, .copy = written}));
    const bool wakes_writer = s->state_is_restored && disk_store_has_urgent_task(s->store);
    if (event->peer)
        net_notify(l->net, event->peer);
    if (s->stopping && l != s->loops)
        uv_async_send(&s->wakeup);
    uv_mutex_unlock(&s->mutex);
    if (wakes_writer) /* after the unlock, or else it would wake only to wait for the mutex */
        uv_cond_signal(&s->writes);
}

void server_submit(void *loop, const struct event *event)
{
    struct io_loop *l = loop;
    struct list *link;
    step_locked(l, event);
    while ((link = list_first(&l->own_folds))) {
        struct fold_task *task = list_entry(link, struct action, link)->task;
        list_remove(link);
        fold_task_run(task);
        step_locked(l, &(struct event){.kind = EVENT_FOLDED, .task = task});
    }
}
