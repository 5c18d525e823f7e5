/* The owners of jobs take turns with the threads that fold. Any thread can call these functions. */
#pragma once

#include <stdatomic.h>
#include <uv.h>

#include "base/list.h"

struct fold_task;

enum {
    FILE_QUEUE = 1,  /* for folds that wait for a disk; queue 0 is for ordinary folds */
    SLOW_QUEUES = 4, /* for slow blocks; they follow FILE_QUEUE */
    FOLD_QUEUES = FILE_QUEUE + 1 + SLOW_QUEUES
};

/* A queue: the tasks of folds that wait for one of its threads. */
struct turns {
    uv_mutex_t mutex;
    struct list owners;           /* struct fold_task.turn: the next task of each owner */
    _Atomic uint64_t waiting;     /* the batch.owner in `owners`; 0: none; 1: several */
    atomic_uint_fast64_t late_ns; /* how much too long the last turns were */
    /* For the caller, under the mutex of the server: */
    unsigned calls;      /* calls of turns_run() that the pool has not got yet */
    atomic_uint in_pool; /* calls of turns_run() that the pool has got */
    uint64_t owner;      /* who has taken this queue for slow blocks */
};

void turns_init(struct turns *turns);
void turns_free(struct turns *turns);

/* The number of threads of the queue with this index. threads: of the first queue. */
uint64_t turns_threads(unsigned index, uint64_t threads);

/* Returns the queue for a task. Needs the mutex of the server. */
struct turns *turns_choose(struct turns queues[FOLD_QUEUES], const struct fold_task *task);

/* Borrows the task. Call turns_run() once for each task. */
void turns_add(struct turns *turns, struct fold_task *task);

/* Folds until a task is complete, and returns that task. */
struct fold_task *turns_run(struct turns *turns);
