/* The client's event loop. It runs in whichever thread waits for an operation, so that a blocking
 * call need not wake another thread.
 *
 *   1. The first thread that waits becomes the *driver*. It sends and receives on all connections
 *      (link/link.h), for the operations of all threads, until its own operation has ended.
 *   2. Other waiting threads sleep. When the driver returns, one of them takes over.
 *   3. If operations are in flight and no thread waits, a background thread is the driver. The
 *      first asynchronous operation starts that thread.
 *
 * A connection can instead be given to an *I/O thread*, which serves it until the client is
 * closed, because a single thread can encrypt and send only a few Gbit/s.
 *
 * All these threads hold the client's lock, except during poll(), reads and writes. A read or a
 * write may use the caller's memory. So a thread that ends a request must first wait for them, by
 * calling event_loop_quiesce(). */
#pragma once

#include <poll.h>
#include <pthread.h>
#include <stdbool.h>
#include <stdint.h>

#include "gradfold/types.h"

struct gf_client;

struct link;

enum {
    LINK_THREADS_MAX = 8
};

/* Makes the turns of the links whose `poller` is `number`. */
struct poller {
    struct gf_client *client;
    unsigned number; /* 0: the driver's; else that of an I/O thread */
    bool polling;    /* the thread sleeps in poll(): wake_fd wakes it */
    int wake_fd;     /* an eventfd */
    pthread_t thread;
};

struct driver {
    struct poller poller;
    bool driving;       /* a thread is the driver at the moment */
    unsigned moving;    /* threads in a read or a write, without the lock */
    bool news;          /* operations have ended, and waiting threads are not woken yet */
    unsigned waiters;   /* threads in event_loop_until() */
    unsigned quiescing; /* threads in event_loop_quiesce() */

    struct poller io_threads[LINK_THREADS_MAX];
    unsigned n_io_threads;
    unsigned yielding; /* I/O threads that wait for the end of event_loop_quiesce() */

    /* The server sends heartbeats to an elastic worker also while it has no request. Unread, they
     * would fill the socket in a very long micro-batch, and the server would close the connection. */
    bool reads_while_idle;
    bool background_started;
    bool background_stop;
    pthread_t background;
    pthread_cond_t background_wanted;
};

/* Returns false if there is no descriptor. Call driver_free() in any case. */
bool driver_init(struct gf_client *client);
void driver_free(struct driver *driver);

/* One turn of n handles with one link each, which only the calling thread uses. Do not hold their
 * locks. fds: n for these handles, and then n_other of the caller, which are polled, too.
 * timeout_ms: as for poll(). */
void event_loop_together(struct gf_client *const *clients, size_t n, struct pollfd *fds,
                         size_t n_other, int timeout_ms);

/* Starts a thread that blocks all signals: they are for the threads of the program. The thread has
 * the default floating-point mode. */
gf_code thread_start_quiet(pthread_t *thread, void *(*run)(void *), void *data, gf_error *error);

/* Hold the lock to call the functions below, except background_stop(). */

/* Drives, or waits for the driver, until ready(what) is true. Returns false if that is not so at
 * until_ms. */
bool event_loop_until(struct gf_client *client, bool (*ready)(const void *what), const void *what,
                      uint64_t until_ms);

/* Call it after queueing a request: wakes the thread that sends it. */
void event_loop_attend(struct gf_client *client);

/* Like event_loop_attend(), but this thread sends the request if there is no driver. Never
 * blocks. */
void event_loop_nudge(struct gf_client *client);

/* Waits until no thread reads or writes. */
void event_loop_quiesce(struct gf_client *client);

/* Call it after a thread that does not drive has ended requests. */
void event_loop_ended(struct gf_client *client);

/* Starts the background thread if it does not run. */
gf_code background_start(struct gf_client *client, gf_error *error);

/* Gives a link without requests to an I/O thread, which is started if it is new. The background
 * thread must run. number: 1 to one more than the I/O threads so far, and at most LINK_THREADS_MAX */
gf_code io_thread_take_link(struct gf_client *client, unsigned number, struct link *link,
                            gf_error *error);

/* Ends the background thread and the I/O threads. Do not hold the lock. */
void background_stop(struct gf_client *client);
