/* The board: memory that all processes of a run share. Workers note on it what happened to each
 * push, because they can be killed at any time. */
#pragma once

#include <stdatomic.h>
#include <stdbool.h>
#include <stdint.h>

enum {
    BOARD_WORKERS = 4,
    BOARD_PUSHES = 8, /* pushes of a worker in each round */
    BOARD_ELEMENTS = BOARD_WORKERS * BOARD_PUSHES,
    BOARD_NODES_MAX = 512,
    BOARD_ROUNDS_MAX = 4096,
    BOARD_AHEAD = 20, /* number of rounds that workers may be ahead of the audit */
};

/* The fate of a push. It only moves down this list. */
enum fate {
    FATE_NONE,     /* not sent: the sums must not contain it */
    FATE_UNKNOWN,  /* sent without an answer: the sums may contain it */
    FATE_REFUSED,  /* refused: the sums must not contain it */
    FATE_ACCEPTED, /* accepted: the sums must contain it once */
};

struct board {
    char address[64]; /* the address of the proxy, for workers */
    char job[64];
    atomic_uint rounds; /* rounds of this run; reduced when enough contributions were accepted */
    unsigned nodes;
    atomic_uint audited;               /* number of audited rounds */
    atomic_uint cursor[BOARD_WORKERS]; /* the current round of each worker */
    atomic_ulong duplicates;           /* DUPLICATE verdicts that workers received */
    atomic_ulong surprises;            /* answers that break a promise of the server */
    atomic_uchar fates[BOARD_ROUNDS_MAX][BOARD_WORKERS][BOARD_PUSHES];
};

/* Runs a worker until all rounds are done. Returns its exit status. */
int worker_main(struct board *board, unsigned worker);
