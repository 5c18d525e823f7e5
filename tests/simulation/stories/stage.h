/* Runs a core for the stories. They decide how slow the threads are, and when time passes.
 * Every event and every action is printed as a sentence. */
#pragma once

#include <stdio.h>

#include "core_rig.h"

enum {
    STAGE_ACTORS = 6,
    W = 0,      /* f32 [4] */
    B = 1,      /* i32 [2] */
    FROZEN = 2, /* f32 [3], without a gradient */
    BIG = 3,    /* f32 [12,1024] */
    BIG_BYTES = 12 * 1024 * 4,
    STAGE_NODES = 4,
};

struct actor {
    const char *name;
    int peer;                /* its index in the rig */
    struct push_offer offer; /* of the push that it is sending */
    struct contribution contribution;
    float value; /* of all its elements */
};

struct stage {
    struct rig rig; /* the first member; with rig.hold_folds, folds wait for stage_pool() */
    FILE *out;
    struct node_spec nodes[STAGE_NODES];
    struct part_spec spec; /* the job "train" of two workers; a story may change it first */
    struct actor actors[STAGE_ACTORS];
    unsigned n_actors;
};

void stage_open(struct stage *stage, FILE *out);

/* Starts again with so much memory for jobs. */
void stage_limit_memory(struct stage *stage, uint64_t bytes);

/* Starts again with a store, which stage_kill() needs. */
void stage_use_store(struct stage *stage);

/* Kills the server, and starts one that continues from the records. All connections are lost. */
void stage_kill(struct stage *stage);

/* Ends everything, and prints what is still staged. */
void stage_close(struct stage *stage);

struct actor *stage_actor(struct stage *stage, const char *name);

/* Prints a sentence of the story. */
void stage_tell(struct stage *stage, const char *sentence);

/* A push with one tensor, whose elements all have the value. node NONE: no tensor. */
enum {
    NONE = -1
};
struct line {
    uint64_t round;
    uint32_t worker;
    uint64_t sequence;
    bool final;
    int node;
    float value;
    bool wrong_shape;
};

void stage_create(struct stage *stage, struct actor *actor);
void stage_delete(struct stage *stage, struct actor *actor);
void stage_close_round(struct stage *stage, struct actor *actor, uint64_t round);
/* Sends the header, a part of the body, or a whole push. */
void stage_header(struct stage *stage, struct actor *actor, struct line line);
void stage_body(struct stage *stage, struct actor *actor, unsigned percent);
void stage_push(struct stage *stage, struct actor *actor, struct line line);
/* node NONE: all. */
void stage_pull(struct stage *stage, struct actor *actor, uint64_t round, int node,
                uint64_t wait_ms);
void stage_cut(struct stage *stage, struct actor *actor);
void stage_stop(struct stage *stage);

/* Lets time pass, with all ticks that the core asks for. */
void stage_wait(struct stage *stage, uint64_t ms);
void stage_pool(struct stage *stage);
