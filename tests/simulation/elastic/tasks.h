/* Virtual time, and processes whose threads are coroutines. Computing takes no time, and only one
 * task runs at once, so a seed always gives the same history. */
#pragma once

#include <stdbool.h>
#include <stdint.h>
#include <ucontext.h>

#include "base/list.h"

#define MS     UINT64_C(1000) /* all times are in microseconds */
#define SECOND (1000 * MS)

struct timer {
    uint64_t due; /* 0: the timer is not set */
    void (*ring)(struct timer *timer);
};

struct process {
    unsigned number;
    unsigned machine;
    bool is_frozen;
    bool is_dead;
    struct list tasks; /* struct task.link */
};

struct task {
    struct list link;
    struct process *process;
    struct timer timer;
    const void *awaited; /* see task_wait(); NULL: the task waits only for its timer */
    bool is_held;        /* the task was due while its process was frozen */
    bool has_ended;
    void *(*run)(void *);
    void *data;
    ucontext_t context;
};

uint64_t virtual_now(void);

/* Does nothing if the timer is set to an earlier time. */
void timer_set(struct timer *timer, uint64_t due);

/* Rings the next timer. */
void timers_ring_next(void);

struct process *process_new(unsigned machine);
void process_thaw(struct process *process);

/* Ends the waits of the process's tasks for `awaited`. */
void process_wake(struct process *process, const void *awaited);

struct task *task_start(struct process *process, void *(*run)(void *), void *data);

/* NULL: no task has run yet. */
struct process *running_process(void);

/* Waits for process_wake(), or until that time. UINT64_MAX: without a limit. */
void task_wait(const void *awaited, uint64_t until);
void task_sleep(uint64_t time);
