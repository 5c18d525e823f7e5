/* Servers in this process. One thread runs their loop, and the test connects to real sockets. */
#pragma once

#include <pthread.h>
#include <stdatomic.h>
#include <uv.h>

#include "core/core.h"
#include "net/net.h"
#include "server.h"

enum {
    SERVERS_MAX = 2
};

struct served {
    uv_loop_t loop;
    uv_async_t call; /* runs `function` in the loop's thread */
    /* atomic: orders the memory accesses of both threads */
    _Atomic(void (*)(struct served *)) function;
    uv_sem_t called;
    int which;               /* the index of the server that `function` uses */
    struct core_stats stats; /* of server 0, as served_wait() saw them last */
    uint64_t accept_pauses;  /* of the same server */
    uv_prepare_t turn;
    uint64_t bytes_received;
    uint64_t turn_bytes_max; /* that server 0 read between two polls */
    pthread_t thread;
    struct server_options options;
    unsigned n;
    struct server *server[SERVERS_MAX];
    struct ip_address address[SERVERS_MAX];
    unsigned running; /* of the loop's thread */
    char port_file[64];
};

/* Options as gradfoldd would have them, with a free port of 127.0.0.1 and without admin. */
void served_options(struct served *served);

/* Starts n servers with served->options. */
void served_start(struct served *served, unsigned n);

/* Runs the function in the loop's thread, with served->which set, and waits until it returns. */
void served_call(struct served *served, int which, void (*function)(struct served *));

/* Waits until server 0 has this number of bodies on their way, waiting pushes and waiting pulls. */
void served_wait(struct served *served, uint64_t receiving, uint64_t pushes, uint64_t pulls);

/* Asks server i to stop. */
void served_stop(struct served *served, int i);

/* Waits until all servers have stopped. */
void served_join(struct served *served);

/* Stops all servers and waits. */
void served_end(struct served *served);
