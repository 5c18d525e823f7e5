/* Lets owners take turns with the threads, because one job can have seconds of folds. An owner is a
 * token with a share, which can have thousands of jobs, or else a job. The tasks wait here, by
 * owner. The thread pool only gets one call of turns_run() for each task.
 *
 * 1. A thread takes the next task of the first owner. This owner goes to the end of the queue.
 * 2. While no other owner waits, the thread runs the task to its end.
 * 3. While another owner waits, a turn lasts TURN_NS. Then the thread puts its task back, and
 *    continues with step 1. No thread is woken for that.
 *
 * What can go wrong:
 *   3  a task can pause only between blocks, and a block can have a thousand contributions: the
 *      next turn is longer by the time that this turn was too long
 *   3  a block has so many contributions that it takes seconds: its owner gets a queue with other
 *      threads, and the kernel makes them take turns. Only if none is free, owners share one
 *   3  after a restart, a task waits for a disk: such tasks have a queue with other threads, too */
#include "turns.h"

#include "core/batch.h"

enum {
    TURN_NS = 1000000
};

struct turn {
    struct turns *turns;
    uint64_t owner;
    uint64_t end_ns; /* 0: the owner was alone, so the turn ends as soon as another one waits */
};

/* -- The queue. These functions need the mutex -- */

static void note_waiting(struct turns *t)
{
    const struct list *first = list_first(&t->owners);
    const uint64_t owner = first ? list_entry(first, struct fold_task, turn)->batch->owner : 0;
    atomic_store(&t->waiting, t->owners.next == t->owners.prev ? owner : 1);
}

/* Makes the task the last one of its owner. Returns the first one. */
static struct fold_task *enqueue_task(struct turns *t, struct fold_task *task)
{
    list_init(&task->turn);
    list_init(&task->same_owner);
    list_each (link, &t->owners) {
        struct fold_task *first = list_entry(link, struct fold_task, turn);
        if (first->batch->owner != task->batch->owner)
            continue;
        list_append(&first->same_owner, &task->same_owner);
        return first;
    }
    list_append(&t->owners, &task->turn);
    return task;
}

static struct fold_task *dequeue_task(struct turns *t)
{
    must(!list_empty(&t->owners));
    struct fold_task *task = list_entry(t->owners.next, struct fold_task, turn);
    list_remove(&task->turn);
    if (!list_empty(&task->same_owner))
        list_append(&t->owners,
                    &list_entry(task->same_owner.next, struct fold_task, same_owner)->turn);
    list_remove(&task->same_owner);
    return task;
}

/* -- Turns -- */

/* paused: the task of the turn before, which stays the first one of its owner. NULL: none. */
static struct fold_task *take_turn(struct turns *t, struct fold_task *paused)
{
    uv_mutex_lock(&t->mutex);
    if (paused) {
        list_remove(&enqueue_task(t, paused)->turn);
        list_append(&t->owners, &paused->turn);
    }
    struct fold_task *task = dequeue_task(t);
    note_waiting(t);
    uv_mutex_unlock(&t->mutex);
    return task;
}

static bool others_wait(const struct turn *turn)
{
    const uint64_t waiting = atomic_load(&turn->turns->waiting);
    return waiting != 0 && waiting != turn->owner;
}

static bool turn_is_over(void *ctx)
{
    struct turn *turn = ctx;
    if (others_wait(turn))
        return uv_hrtime() >= turn->end_ns;
    turn->end_ns = 0;
    return false;
}

struct fold_task *turns_run(struct turns *t)
{
    struct fold_task *task = NULL;
    for (bool is_complete = false; !is_complete;) {
        task = take_turn(t, task);
        struct turn turn = {.turns = t, .owner = task->batch->owner};
        const uint64_t length_ns = TURN_NS + atomic_exchange(&t->late_ns, 0);
        if (others_wait(&turn))
            turn.end_ns = uv_hrtime() + length_ns;
        is_complete = fold_task_continue(task, turn_is_over, &turn);
        const uint64_t now_ns = turn.end_ns > 0 ? uv_hrtime() : 0;
        if (now_ns > turn.end_ns)
            atomic_fetch_add(&t->late_ns, now_ns - turn.end_ns);
    }
    return task;
}

uint64_t turns_threads(unsigned index, uint64_t threads)
{
    return index == 0 ? threads : (threads + 1) / 2;
}

struct turns *turns_choose(struct turns queues[FOLD_QUEUES], const struct fold_task *task)
{
    const uint64_t owner = task->batch->owner;
    struct turns *const slow = queues + FILE_QUEUE + 1;
    struct turns *idle = NULL;
    if (!task->batch->has_slow_blocks)
        return task->batch->file == NULL ? queues : queues + FILE_QUEUE;
    for (struct turns *t = slow; t < queues + FOLD_QUEUES; t++) {
        if (t->owner == owner)
            return t;
        idle = t->calls + t->in_pool == 0 ? t : idle;
    }
    if (idle == NULL)
        return slow + (owner >> 2) % SLOW_QUEUES;
    idle->owner = owner;
    return idle;
}

void turns_add(struct turns *t, struct fold_task *task)
{
    uv_mutex_lock(&t->mutex);
    enqueue_task(t, task);
    note_waiting(t);
    uv_mutex_unlock(&t->mutex);
}

void turns_init(struct turns *t)
{
    *t = (struct turns){.waiting = 0};
    list_init(&t->owners);
    must(uv_mutex_init(&t->mutex) == 0); /* cannot fail on Linux */
}

void turns_free(struct turns *t)
{
    uv_mutex_destroy(&t->mutex);
}
