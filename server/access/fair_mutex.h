/* A mutex that no thread can keep from the others by taking it again and again.
 *
 * A thread that unlocks a plain mutex can lock it again before a waiter has woken up. That is fast,
 * but the waiter can lose for milliseconds. So a thread that has waited for 0.1 ms closes a
 * gate, and all others stop there until it has the mutex. Go's sync.Mutex has a similar mode. */
#pragma once

#include <pthread.h>
#include <stdatomic.h>

struct fair_mutex {
    pthread_mutex_t plain; /* condition variables use this one */
    pthread_mutex_t gate;
    atomic_bool is_closed; /* a thread holds the gate, and waits for `plain` */
};

#define FAIR_MUTEX_INIT \
    ((struct fair_mutex){.plain = PTHREAD_MUTEX_INITIALIZER, .gate = PTHREAD_MUTEX_INITIALIZER})

/* The slow path of fair_lock(). */
void fair_wait(struct fair_mutex *m);

static inline void fair_lock(struct fair_mutex *m)
{
    if (atomic_load_explicit(&m->is_closed, memory_order_relaxed) ||
        pthread_mutex_trylock(&m->plain) != 0)
        fair_wait(m);
}

static inline void fair_unlock(struct fair_mutex *m)
{
    pthread_mutex_unlock(&m->plain);
}
