/* A condition variable whose timed waits take times of CLOCK_MONOTONIC. The wheels cannot use
 * pthread_cond_clockwait(), because they run on glibc 2.28. */
#pragma once

#include <pthread.h>
#include <time.h>

static inline void monotonic_cond_init(pthread_cond_t *condition)
{
    pthread_condattr_t monotonic;
    pthread_condattr_init(&monotonic);
    pthread_condattr_setclock(&monotonic, CLOCK_MONOTONIC);
    pthread_cond_init(condition, &monotonic);
    pthread_condattr_destroy(&monotonic);
}
