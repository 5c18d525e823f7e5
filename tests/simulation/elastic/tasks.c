#include "tasks.h"

#include <stdlib.h>

#include "agenda.h"
#include "base/must.h"

enum {
    STACK_BYTES = 512 << 10
};

/* The functions of libc that system_calls.c replaces have no argument for a context. */
static struct {
    uint64_t now;
    struct agenda agenda;
    struct task *running;
    ucontext_t context;
    unsigned n_processes;
} scheduler = {.now = 1000 * SECOND};

uint64_t virtual_now(void)
{
    return scheduler.now;
}

void timer_set(struct timer *timer, uint64_t due)
{
    due = due > scheduler.now ? due : scheduler.now;
    if (due == UINT64_MAX || (timer->due != 0 && timer->due <= due))
        return;
    timer->due = due;
    agenda_add(&scheduler.agenda, due, ITEM_WAKE, timer);
}

void timers_ring_next(void)
{
    struct item item;
    must(agenda_take(&scheduler.agenda, &item));
    struct timer *timer = item.what;
    if (timer->due != item.at_ms) /* it has rung at an earlier time */
        return;
    scheduler.now = timer->due;
    timer->due = 0;
    timer->ring(timer);
}

struct process *process_new(unsigned machine)
{
    struct process *process = malloc(sizeof *process);
    must(process != NULL);
    *process = (struct process){.number = scheduler.n_processes++, .machine = machine};
    list_init(&process->tasks);
    return process;
}

void process_thaw(struct process *process)
{
    process->is_frozen = false;
    list_each (link, &process->tasks) {
        struct task *task = list_entry(link, struct task, link);
        if (task->is_held)
            timer_set(&task->timer, scheduler.now);
    }
}

void process_wake(struct process *process, const void *awaited)
{
    list_each (link, &process->tasks) {
        struct task *task = list_entry(link, struct task, link);
        if (task->awaited == awaited)
            timer_set(&task->timer, scheduler.now);
    }
}

static void task_resume(struct timer *timer)
{
    struct task *task = list_entry(timer, struct task, timer);
    task->is_held = task->process->is_frozen;
    if (task->is_held || task->process->is_dead)
        return;
    task->awaited = NULL;
    scheduler.running = task;
    swapcontext(&scheduler.context, &task->context);
}

static void task_main(void)
{
    struct task *task = scheduler.running;
    task->run(task->data);
    task->has_ended = true;
    process_wake(task->process, task);
}

struct task *task_start(struct process *process, void *(*run)(void *), void *data)
{
    struct task *volatile task = malloc(sizeof *task + STACK_BYTES);
    must(task != NULL);
    *task = (struct task){.process = process, .timer.ring = task_resume, .run = run, .data = data};
    getcontext(&task->context);
    task->context.uc_stack = (stack_t){.ss_sp = task + 1, .ss_size = STACK_BYTES};
    task->context.uc_link = &scheduler.context;
    makecontext(&task->context, task_main, 0);
    list_append(&process->tasks, &task->link);
    timer_set(&task->timer, scheduler.now);
    return task;
}

struct process *running_process(void)
{
    return scheduler.running != NULL ? scheduler.running->process : NULL;
}

void task_wait(const void *awaited, uint64_t until)
{
    struct task *task = scheduler.running;
    task->awaited = awaited;
    timer_set(&task->timer, until);
    swapcontext(&task->context, &scheduler.context);
}

void task_sleep(uint64_t time)
{
    task_wait(NULL, scheduler.now + time);
}
