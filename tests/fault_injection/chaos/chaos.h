/* The state of one run of chaos.c. */
#pragma once

#include "board.h"
#include "gradfold/gradfold.h"
#include "gradfoldd.h"
#include "proxy.h"

enum {
    CALL_MS = 5000 /* timeout of the test's own requests */
};

struct tally {
    unsigned long accepted, refused, unknown_there, unknown_absent; /* numbers of contributions */
    unsigned long lost, doubled, wrong;
};

struct chaos {
    struct gradfoldd server;
    struct proxy proxy;
    struct board *board;
    int board_fd;
    const char *self;
    const char *program;
    bool tls;
    pid_t workers[BOARD_WORKERS];
    bool done[BOARD_WORKERS];
    uint64_t random;
    uint64_t seed;
    unsigned long contributions; /* accepted contributions that end the run */
    unsigned seconds_max;
    unsigned long kills;
    unsigned long failed_workers;
    int64_t next_kill_ms;
    int64_t started_ms;
    gf_client *client; /* connected without the proxy */
    unsigned pulled;   /* number of pulled rounds */
    float *sums;       /* the last BOARD_AHEAD + 1 rounds: [round][node][element] */
    struct tally tally;
    unsigned passed, failed;
};

/* Pulls the rounds that have closed. Compares those that all workers have left with the board. */
void chaos_audit(struct chaos *chaos);
