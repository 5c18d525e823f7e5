/* The owners of jobs take turns with the threads that fold. Any thread can call these functions. */
#pragma once

#include <stdatomic.h>
#include <uv.h>

#include "base/list.h"

struct fold_task;

/* The tasks of folds that wait for a thread. */
struct turns {
    uv_mutex_t mutex;
    struct list owners;           /* struct fold_task.turn: the next task of each owner */
    _Atomic uint64_t waiting;     /* the batch.owner in `owners`; 0: none; 1: several */
    atomic_uint_fast64_t late_ns; /* how much too long the last turns were */
};

void turns_init(struct turns *turns);
void turns_free(struct turns *turns);

/* Borrows the task. Call turns_run() once for each task. */
void turns_add(struct turns *turns, struct fold_task *task);

/* Folds until a task is complete, and returns that task. */
struct fold_task *turns_run(struct turns *turns);
