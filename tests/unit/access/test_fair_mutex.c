/* A thread that takes the mutex again and again lets others in. */
#include <setjmp.h>
#include <stdarg.h>
#include <stdbool.h>
#include <stddef.h>
#include <stdint.h>

#include <cmocka.h>

#include <sched.h>

#include "access/fair_mutex.h"

enum {
    THREADS = 4,
    ADDITIONS = 20000
};

static struct fair_mutex mutex;
static unsigned count;

static void *add(void *times)
{
    for (uintptr_t i = 0; i < (uintptr_t)times; i++) {
        fair_lock(&mutex);
        const unsigned before = count;
        if (i % 100 == 99)
            sched_yield();
        count = before + 1;
        fair_unlock(&mutex);
    }
    return NULL;
}

static int reset(void **state)
{
    (void)state;
    mutex = FAIR_MUTEX_INIT;
    count = 0;
    return 0;
}

static void only_one_thread_has_the_mutex(void **state)
{
    pthread_t threads[THREADS];
    (void)state;
    for (int i = 0; i < THREADS; i++)
        assert_int_equal(pthread_create(&threads[i], NULL, add, (void *)ADDITIONS), 0);
    for (int i = 0; i < THREADS; i++)
        pthread_join(threads[i], NULL);
    assert_int_equal(count, THREADS * ADDITIONS);
}

static void a_thread_that_has_waited_comes_before_the_last_holder(void **state)
{
    (void)state;
    for (unsigned i = 1; i <= 20; i++) {
        pthread_t waiter;
        fair_lock(&mutex);
        assert_int_equal(pthread_create(&waiter, NULL, add, (void *)1), 0);
        while (!mutex.is_closed)
            sched_yield();
        fair_unlock(&mutex);
        fair_lock(&mutex);
        assert_int_equal(count, i);
        fair_unlock(&mutex);
        pthread_join(waiter, NULL);
    }
}

int main(void)
{
    const struct CMUnitTest tests[] = {
        cmocka_unit_test_setup(only_one_thread_has_the_mutex, reset),
        cmocka_unit_test_setup(a_thread_that_has_waited_comes_before_the_last_holder, reset),
    };
    return cmocka_run_group_tests(tests, NULL, NULL);
}
