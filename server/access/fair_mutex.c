#include "access/fair_mutex.h"

#include <stdbool.h>
#include <time.h>

enum {
    PATIENCE_NS = 100000,
    SECOND_NS = 1000000000
};

void fair_wait(struct fair_mutex *m)
{
    struct timespec end;
    if (m->is_closed) {
        pthread_mutex_lock(&m->gate);
        pthread_mutex_unlock(&m->gate);
    }
    clock_gettime(CLOCK_REALTIME, &end); /* if that clock is set back, one wait is unfair */
    end.tv_sec += (end.tv_nsec + PATIENCE_NS) / SECOND_NS;
    end.tv_nsec = (end.tv_nsec + PATIENCE_NS) % SECOND_NS;
    if (pthread_mutex_timedlock(&m->plain, &end) == 0)
        return;
    pthread_mutex_lock(&m->gate);
    m->is_closed = true;
    pthread_mutex_lock(&m->plain);
    m->is_closed = false;
    pthread_mutex_unlock(&m->gate);
}
