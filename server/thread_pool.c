/* Starts libuv's thread pool, on which the servers of a process fold. See server.h. */
#include <stdio.h>
#include <stdlib.h>

#include "server.h"

static void probe_thread(void *end)
{
    uv_sem_wait(end);
}

/* libuv aborts without a message if it cannot create a thread. So this function first creates as
 * many threads of its own. Returns 0 or an error of libuv. */
static int probe_threads(unsigned n_threads)
{
    uv_thread_t *threads = calloc(n_threads, sizeof *threads);
    uv_sem_t end;
    unsigned n_created = 0;
    int failure = 0;
    if (threads == NULL)
        return UV_ENOMEM;
    must(uv_sem_init(&end, 0) == 0); /* cannot fail on Linux */
    while (n_created < n_threads && failure == 0) {
        failure = uv_thread_create(&threads[n_created], probe_thread, &end);
        n_created += failure == 0;
    }
    for (unsigned i = 0; i < n_created; i++)
        uv_sem_post(&end);
    for (unsigned i = 0; i < n_created; i++)
        uv_thread_join(&threads[i]);
    uv_sem_destroy(&end);
    free(threads);
    return failure;
}

static void first_work_on_pool(uv_work_t *work)
{
    (void)work;
}

/* libuv creates all threads of its pool for the first work, and reads their number only then. */
static int run_first_work(unsigned n_threads)
{
    char number[16];
    uv_loop_t loop;
    uv_work_t work;
    snprintf(number, sizeof number, "%u", n_threads);
    setenv("UV_THREADPOOL_SIZE", number, 1);
    int failure = uv_loop_init(&loop);
    if (failure != 0)
        return failure;
    failure = uv_queue_work(&loop, &work, first_work_on_pool, NULL);
    uv_run(&loop, UV_RUN_DEFAULT);
    uv_loop_close(&loop);
    return failure;
}

enum code thread_pool_start(unsigned n_threads, struct error *error)
{
    int failure = probe_threads(n_threads);
    if (failure != 0)
        return error_set(
            error, CODE_UNAVAILABLE,
            "cannot start %u threads for folding: %s. Raise the limit of processes, or "
            "lower --threads",
            n_threads, uv_strerror(failure));
    failure = run_first_work(n_threads);
    if (failure != 0)
        return error_set(error, CODE_UNAVAILABLE, "%s", uv_strerror(failure));
    return CODE_OK;
}
