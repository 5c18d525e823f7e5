/* Measures rounds in the same way for gradfold, for a bare server and for MPI.
 *
 * 1. Each worker is a process. It fills its gradient with values of very different magnitudes.
 * 2. The workers make rounds without a barrier, as in a training. The first rounds do not count.
 * 3. Element 0 carries the number of the round, so that an old sum is noticed. When the time is
 *    over, worker 0 adds a signal to that element, and so all workers stop after the same round.
 * 4. In each round, a worker reads each page of the sums. Otherwise a view would cost nothing.
 * 5. After the last round, the workers compare all other elements with the exact sums.
 * 6. Each worker prints one line of JSON with its CPU time for a round. Worker 0 adds the CPU time
 *    of the server, and the median time of a round. */
#pragma once

#include <stdbool.h>
#include <stddef.h>

#include "words.h"

/* Keys for words_read(), and their text for usage lines. */
#define ROUND_KEYS  "path", "workers", "pushes", "nodes", "bytes", "ms"
#define ROUND_USAGE "path=shm|local|tcp|tls workers=N pushes=N nodes=N bytes=N ms=N"

enum {
    ROUND_WORKERS_MAX = 256
};

enum round_path {
    ROUND_SHM,   /* the gradient and the sums are in shared memory */
    ROUND_LOCAL, /* ordinary memory, and a Unix socket */
    ROUND_TCP    /* also for TLS, which gradfold uses if the environment has a token */
};

struct round_plan {
    enum round_path path;
    int workers;
    int pushes;          /* pushes of one worker in one round */
    size_t nodes;        /* tensors in one push */
    size_t elements;     /* elements of one node */
    size_t stride;       /* elements from the start of one node to the start of the next */
    size_t memory_bytes; /* size of the memory that holds all pushes of one worker */
    double seconds;      /* duration of the measured rounds */
    int server_pid;      /* 0: there is no server */
};

struct round_worker {
    const struct round_plan *plan;
    int number;
    float *memory; /* has plan->memory_bytes */
    float **sums;  /* for each node, the sum of the last round */
};

/* The functions of a variant. After a failure, each function ends the process. */
struct round_variant {
    /* Runs in the worker's process, and sets worker->memory. */
    void (*join)(void *state, struct round_worker *worker);

    /* Pushes all nodes. The last push of a round also waits for the sums, and sets worker->sums. */
    void (*push)(void *state, struct round_worker *worker, long round, int sequence,
                 const float *gradient);

    /* The allowed error of a sum, as a share of the sum of the magnitudes. 0: the sum is exact. */
    double tolerance;
};

struct round_plan round_read_plan(const struct words *words);

/* Returns the start of a push in a worker's memory, in elements. The pushes overlap, so that many
 * pushes differ but need little memory. */
size_t round_push_offset(int sequence);

/* Runs one worker in this process. */
void round_work(const struct round_plan *plan, const struct round_variant *variant, void *state,
                int number);

/* Runs each worker in a child process, and waits for all workers. */
void round_run(const struct round_plan *plan, const struct round_variant *variant, void *state);
