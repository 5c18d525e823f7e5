/* A proxy on the loopback interface that damages connections: it cuts them, stalls them, splits
 * data into single bytes and replays requests on new connections. A seed decides all of that. */
#pragma once

#include <stdatomic.h>
#include <stdbool.h>
#include <stdint.h>

struct proxy {
    char address[32]; /* the address of the proxy */
    atomic_ulong connections, cuts, stalls, splits, replays;
    /* private: the members below */
    char server[64];
    uint64_t seed;
    int listener;
    atomic_int threads;
    atomic_bool stopping;
};

/* Returns false if the socket or the thread cannot be created. */
bool proxy_start(struct proxy *proxy, const char *server, uint64_t seed);

/* Closes all connections and waits for the threads. */
void proxy_stop(struct proxy *proxy);
