/* A whole server: the core, its sockets and its threads. Several servers can run in one process,
 * even on one loop. The process must ignore SIGPIPE. */
#pragma once

#include <stdbool.h>
#include <uv.h>

#include "base/error.h"
#include "base/must.h"
#include "log/log.h"
#include "options/options.h"

struct server;

/* Makes a server that does not listen yet. Returns NULL if memory is exhausted.
 *
 * loop, options and log are borrowed until `stopped` is called. That happens once, from the loop,
 * after server_stop(); the server is freed by then. log: NULL for none. kernels: the result of
 * fold_kernels_choose(). Folds run on libuv's thread pool, which all servers of the
 * process share; options->threads is the number of tasks of a fold. */
struct server *server_new(uv_loop_t *loop, const struct server_options *options,
                          const char *kernels, struct log *log, void (*stopped)(void *ctx),
                          void *ctx);

/* Opens all listeners and writes the port file. Call server_stop() after an error, too.
 * CODE_INTERNAL: the state was damaged and is put aside. A new server can start. */
MUST_USE enum code server_start(struct server *server, struct error *error);

/* Reads certificates and tokens again, if their files have changed. Any thread can call this. */
void server_refresh(struct server *server);

/* Has each I/O loop made a turn since this function returned true? Call it from the first loop, at
 * most once a second. */
bool server_turns(struct server *server);

/* Is any client connected? */
bool server_has_clients(struct server *server);

/* Sets the ranks that answers to Hello report as dead. ranks: borrowed until the server has stopped.
 * The caller may only append to that list. */
void server_set_dead_ranks(struct server *server, uint32_t *ranks, size_t n);

/* Refuses new connections and waiting requests, sends the replies to accepted pushes, and closes
 * all connections. That takes about three seconds at most, unless a fold takes longer. A second
 * call does nothing. */
void server_stop(struct server *server);

/* Sets options->state_dir to a folder below the identity: see default_state.c. Leaves "" for a
 * throwaway server, which nobody finds again. Fails if the address is in use, or if the folder
 * cannot be used. */
MUST_USE enum code default_state_choose(struct server_options *options, struct log *log,
                                        struct error *error);

/* Starts libuv's thread pool, which would otherwise start at the first large fold, and abort the
 * process if it gets no threads. The threads inherit the caller's signal mask. Call it once, before
 * the first server starts. */
MUST_USE enum code thread_pool_start(unsigned n_threads, struct error *error);
