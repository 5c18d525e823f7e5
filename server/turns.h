/* Jobs take turns with the threads that fold. Any thread can call these functions. */
#pragma once

#include <stdatomic.h>
#include <uv.h>

#include "base/list.h"

struct fold_task;

/* The tasks of folds that wait for a thread. */
struct turns {
    uv_mutex_t mutex;
    struct list jobs;              /* struct fold_task.turn: the next task of each job */
    _Atomic(const void *) waiting; /* the job in `jobs`; NULL: none; this structure: several */
    atomic_uint_fast64_t late_ns;  /* how much too long the last turns were */
};

void turns_init(struct turns *turns);
void turns_free(struct turns *turns);

/* Borrows the task. Call turns_run() once for each task. */
void turns_add(struct turns *turns, struct fold_task *task);

/* Folds until a task is complete, and returns that task. */
struct fold_task *turns_run(struct turns *turns);
