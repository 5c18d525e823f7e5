/* Measures rounds in the same way for all variants. A variant is a program with another way
 * to add gradients.
 *
 * Each worker is a process. All workers meet at a barrier before the round, after their pushes and
 * after their pulls. A phase lasts from the moment when the last worker reaches one barrier to the
 * moment when the last worker reaches the next.
 *
 * A push ends when the worker knows that the gradient was accepted. If the server adds later, that
 * time belongs to the pull. The first rounds warm up and do not count.
 *
 * Workers write their gradients before the first and the last round, and check all sums after these
 * rounds. That takes no measured time. With touch=1, workers write before each round, and read all
 * sums before the pull ends. This includes the time to bring sums into the cache. */
#pragma once

#include <stdbool.h>
#include <stddef.h>

#include "words.h"

struct bench {
    const char *name;
    int workers;
    int rounds; /* number of measured rounds */
    int warm_up;
    size_t bytes;   /* size of the gradient of a worker */
    size_t tensors; /* number of equal tensors in the gradient */
    bool touch;
};

/* Keys for words_read(), and their text for usage lines. */
#define BENCH_KEYS  "workers", "bytes", "rounds", "warm-up", "tensors", "touch"
#define BENCH_USAGE "workers=N bytes=N rounds=N [warm-up=N] [tensors=N] [touch=1]"

/* The functions of a variant for one worker. `state` is the result of open(). After a failure,
 * each function ends the process. */
struct bench_peer {
    void *(*open)(const void *contest, int worker);

    /* Returns memory for the gradient. NULL: ordinary memory is used. */
    float *(*gradient)(void *state);

    void (*push)(void *state, long round, const float *gradient);

    /* Writes the sums to sums[0], sums[1] and so on, one for each tensor. With `views`, it sets
     * these pointers instead; the sums stay valid until the next push. */
    void (*pull)(void *state, long round, float **sums);
    bool views;
};

struct bench bench_read(const char *name, const struct words *words);

/* Starts the workers, runs all rounds, checks the sums and prints the report. */
void bench_run(const struct bench *bench, const struct bench_peer *peer, const void *contest);

enum {
    BENCH_MEETINGS = 3 /* before the round, after the pushes, after the pulls */
};

/* Prints one line of JSON with medians. last[BENCH_MEETINGS * round + meeting]: the time at which
 * the last worker reached the barrier, for all rounds. */
void bench_report(const struct bench *bench, const double *last);

/* bench_before() writes the gradient before a round. The other two functions read and check the
 * sums. */
void bench_before(const struct bench *bench, int worker, long round, float *gradient);
void bench_touch(const struct bench *bench, long round, float *const *sums);
void bench_after(const struct bench *bench, long round, float *const *sums);

/* Returns memory with huge pages that is never freed. */
float *bench_floats(size_t bytes);

/* Returns an array with a pointer for each tensor. memory: the pointers point to memory for the
 * sums. */
float **bench_sums(const struct bench *bench, bool memory);

/* Like fork(), but the child is killed when the parent ends. */
int bench_fork(void);

double bench_seconds(void);

/* Sorts the values. part: 0.5 returns the median. */
double bench_quantile(double *values, size_t n, double part);

_Noreturn void bench_fail(const char *what, const char *why);
