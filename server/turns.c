/* Lets jobs take turns with the threads, because one job can have seconds of folds. The tasks wait
 * here, by job. The thread pool only gets one call of turns_run() for each task.
 *
 * 1. A thread takes the next task of the first job. This job goes to the end of the queue.
 * 2. While no other job waits, the thread runs the task to its end.
 * 3. While another job waits, a turn lasts TURN_NS. Then the thread puts its task back, and
 *    continues with step 1. No thread is woken for that.
 *
 * What can go wrong:
 *   3  a task can pause only between blocks, and a block can have thousands of contributions: the
 *      next turn is longer by the time that this turn was too long */
#include "turns.h"

#include "core/batch.h"

enum {
    TURN_NS = 1000000
};

struct turn {
    struct turns *turns;
    const struct job *job;
    uint64_t end_ns; /* 0: the job was alone, so the turn ends as soon as another job waits */
};

static const struct job *job_of_task(const struct fold_task *task)
{
    return task->batch->round->part->job;
}

/* -- The queue. These functions need the mutex -- */

static void note_waiting(struct turns *t)
{
    const struct list *first = list_first(&t->jobs);
    const void *job = first ? job_of_task(list_entry(first, struct fold_task, turn)) : NULL;
    atomic_store(&t->waiting, t->jobs.next == t->jobs.prev ? job : (const void *)t);
}

/* Makes the task the last one of its job. Returns the first one. */
static struct fold_task *enqueue_task(struct turns *t, struct fold_task *task)
{
    list_init(&task->turn);
    list_init(&task->same_job);
    list_each (link, &t->jobs) {
        struct fold_task *first = list_entry(link, struct fold_task, turn);
        if (job_of_task(first) != job_of_task(task))
            continue;
        list_append(&first->same_job, &task->same_job);
        return first;
    }
    list_append(&t->jobs, &task->turn);
    return task;
}

static struct fold_task *dequeue_task(struct turns *t)
{
    must(!list_empty(&t->jobs));
    struct fold_task *task = list_entry(t->jobs.next, struct fold_task, turn);
    list_remove(&task->turn);
    if (!list_empty(&task->same_job))
        list_append(&t->jobs, &list_entry(task->same_job.next, struct fold_task, same_job)->turn);
    list_remove(&task->same_job);
    return task;
}

/* -- Turns -- */

/* paused: the task of the turn before, which stays the first one of its job. NULL: none. */
static struct fold_task *take_turn(struct turns *t, struct fold_task *paused)
{
    uv_mutex_lock(&t->mutex);
    if (paused) {
        list_remove(&enqueue_task(t, paused)->turn);
        list_append(&t->jobs, &paused->turn);
    }
    struct fold_task *task = dequeue_task(t);
    note_waiting(t);
    uv_mutex_unlock(&t->mutex);
    return task;
}

static bool others_wait(const struct turn *turn)
{
    const void *waiting = atomic_load(&turn->turns->waiting);
    return waiting != NULL && waiting != turn->job;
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
        struct turn turn = {.turns = t, .job = job_of_task(task)};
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

void turns_add(struct turns *t, struct fold_task *task)
{
    uv_mutex_lock(&t->mutex);
    enqueue_task(t, task);
    note_waiting(t);
    uv_mutex_unlock(&t->mutex);
}

void turns_init(struct turns *t)
{
    *t = (struct turns){.waiting = NULL};
    list_init(&t->jobs);
    must(uv_mutex_init(&t->mutex) == 0); /* cannot fail on Linux */
}

void turns_free(struct turns *t)
{
    uv_mutex_destroy(&t->mutex);
}
