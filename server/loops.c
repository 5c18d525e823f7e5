/* The I/O loops of a server and their threads.
 *
 * 1. Each loop has a net, which serves connections. The caller of server_new() runs the first loop.
 * 2. loops_start() starts a thread for each other loop.
 * 3. loops_close() asks each net to close. Its loop then has nothing left to wait for and ends.
 * 4. The thread ends and wakes the first loop, which checks whether all loops are closed.
 *
 * What can go wrong:
 *   2  a thread cannot be started: the server stops. Step 3 runs the loop without a thread. */
#include <stdlib.h>

#include "root.h"

enum {
    GRACEFUL_CLOSE_MS = 1000 /* time that a stop allows for replies that are still being sent */
};

/* -- New -- */

static bool make_loop(struct server *s, struct io_loop *l)
{
    struct net_config config = {
        .core = s->core,
        .mutex = &s->mutex,
        .counters = &l->counters,
        .nets = s->nets,
        .all_counters = s->net_counters,
        .n_nets = s->n_loops,
        .preferred_net = writers_preferred_loop(s),
        .max_body_bytes = s->options->max_body_bytes,
        .unix_path = s->unix_path[0] != '\0' ? s->unix_path : NULL,
        .survives = !s->store        ? GRADFOLD__V1__SURVIVES__SURVIVES_NOTHING
                    : s->store->lazy ? GRADFOLD__V1__SURVIVES__SURVIVES_SERVER
                                     : GRADFOLD__V1__SURVIVES__SURVIVES_MACHINE,
        .started_us = s->started_us,
        .dead_ranks = &s->dead_ranks,
        .server_id = &s->id,
        .max_connections = (unsigned)s->options->max_connections,
        .lacks_descriptors = s->options->lacks_descriptors,
        .idle_ms = s->options->idle_ms,
        .min_rate = s->options->min_rate,
        .headers = &s->headers,
        .buffers = &s->buffers,
        .sharing_limits = &s->sharing_limits,
        .handshakes = &s->handshakes,
        .progress = s->store ? s->store->progress : NULL,
        .store_full_until_ms = &s->store_full_until_ms,
        .held = &s->held,
        .tickets = &s->tickets,
        .submit = server_submit,
        .keep_body = s->store ? writers_keep_body : NULL,
        .write_records = writers_write_records,
        .log = s->log,
        .ctx = l,
    };
    l->server = s;
    list_init(&l->own_folds);
    s->net_counters[l - s->loops] = &l->counters;
    l->net = s->nets[l - s->loops] = net_new(&config);
    if (!l->uv && uv_loop_init(&l->own) == 0)
        l->uv = &l->own;
    return l->net && l->uv;
}

bool loops_new(struct server *s, uv_loop_t *first)
{
    s->n_loops = (unsigned)s->options->io_threads;
    s->loops = calloc(s->n_loops, sizeof *s->loops);
    s->nets = calloc(s->n_loops, sizeof *s->nets);
    s->net_counters = calloc(s->n_loops, sizeof *s->net_counters);
    if (!s->loops || !s->nets || !s->net_counters)
        return false;
    s->loops[0].uv = first;
    for (unsigned i = 0; i < s->n_loops; i++)
        if (!make_loop(s, &s->loops[i]))
            return false;
    for (unsigned i = 0; i < s->n_loops; i++)
        net_start(s->loops[i].net, s->loops[i].uv);
    return true;
}

/* -- Threads -- */

static void loop_thread(void *arg)
{
    struct io_loop *l = arg;
    struct server *s = l->server;
    uv_run(l->uv, UV_RUN_DEFAULT);
    uv_mutex_lock(&s->mutex);
    s->threads--;
    uv_async_send(&s->wakeup); /* under the mutex: the handle is closed once threads is 0 */
    uv_mutex_unlock(&s->mutex);
}

enum code loops_start(struct server *s, struct error *error)
{
    for (unsigned i = 1; i < s->n_loops; i++) {
        struct io_loop *l = &s->loops[i];
        int err = uv_thread_create(&l->thread, loop_thread, l);
        if (err)
            return error_set(error, CODE_UNAVAILABLE, "cannot start I/O thread %u of %u: %s", i + 1,
                             s->n_loops, uv_strerror(err));
        l->threaded = true;
        s->threads++;
    }
    return CODE_OK;
}

/* -- The end -- */

static void loop_on_net_closed(void *ctx)
{
    struct io_loop *l = ctx;
    l->net = NULL;
}

void loops_close(struct server *s)
{
    for (unsigned i = 0; i < s->n_loops; i++) {
        struct io_loop *l = &s->loops[i];
        net_close(l->net, GRACEFUL_CLOSE_MS, loop_on_net_closed, l);
        if (i > 0 && !l->threaded)
            uv_run(l->uv, UV_RUN_DEFAULT);
    }
}

bool loops_closed(struct server *s)
{
    uv_mutex_lock(&s->mutex);
    bool closed = s->threads == 0 && s->storing == 0;
    uv_mutex_unlock(&s->mutex);
    return closed && !s->loops[0].net && s->loops[0].folds == 0;
}

void loops_free(struct server *s)
{
    for (unsigned i = 0; s->loops && i < s->n_loops; i++) {
        struct io_loop *l = &s->loops[i];
        if (l->threaded)
            uv_thread_join(&l->thread);
        if (l->uv == &l->own)
            must(uv_loop_close(&l->own) == 0);
        net_free(l->net);
    }
    free(s->loops);
    free(s->nets);
    free(s->net_counters);
}
