/* A pull: a request for the sums of a round. It waits until they are final, and is then sent. */
#pragma once

#include "base/heap.h"
#include "base/key_tree.h"
#include "core/core.h"
#include "memory/segment.h"

struct pull {
    struct list link;          /* entry in round.pulls, core.ready_pulls or peer.blob_pulls */
    struct list peer_link;     /* entry in peer.pulls while waiting */
    struct heap_node deadline; /* entry in core.pull_deadlines while waiting */
    struct key_node awaited;   /* entry in round.awaited while `round` is set */
    struct part *part;         /* the pull holds a reference to its part */
    struct round *round;       /* the round that the pull waits for; NULL: none */
    /* The sums, with a reference; NULL: not answered, or all sums are zero. */
    struct results *results;
    struct blob *blob;        /* the answer in place of sums, with a reference; NULL: none */
    struct pulled_copy *copy; /* the answer in place of `results`; NULL: none */
    uint64_t number;          /* number of the round whose sums are the answer */
    enum round_state state;   /* CLOSED; OPEN: the nodes were complete before the round closed */
    bool all;                 /* the pull asks for all nodes, ascending */
    bool view;                /* the client can map a segment; once answered: it has a view */
    bool as_list;             /* the client reads a TensorList: a copy of pull_offer.as_list */
    size_t n_nodes;
    size_t ready;            /* number of leading nodes that have a final sum */
    uint64_t skip;           /* bytes at the beginning of the sums that are not sent */
    uint64_t numbers;        /* nodes and dimensions that a waiting pull adds to its job */
    struct blob_fetch fetch; /* data NULL: no read of a blob has begun */
    struct action action;
    struct reply reply;
    uint32_t nodes[]; /* the nodes that the pull asks for, unless `all` is set */
};

/* The sum of one node. */
struct gradient {
    const struct node *node;
    uint64_t id;
    uint32_t contributions;
    uint32_t weight;           /* sum of the weights of the contributions */
    const unsigned char *data; /* node->bytes bytes; NULL: all zero */
    uint64_t offset;           /* where `data` begins in the segment, if there is one */
};

/* The i-th of the n_nodes nodes that the pull asks for. */
const struct node *pull_node(const struct pull *pull, size_t i);

/* Reads the i-th of the n_nodes sums of an answered pull. */
void pull_gradient(const struct pull *pull, size_t i, struct gradient *gradient);

/* The segment that holds the sums. NULL: send them as a body. */
const struct segment *pull_segment(const struct pull *pull);

/* A number for all pulls of a part. A part that was deleted and made again has a different one. So
 * the server can tell whether a client has the first bytes of the same sums. */
uint64_t pull_origin(const struct pull *pull);

/* -- For the core's own files -- */

/* The arguments are the job's name, the reason, and the text of job_advise_new_run(). */
#define NAME_IN_USE          "the job name '%.60s' is in use: %.200s. %s"
#define RUN_HAS_OTHER_PUSHES "a finished run has made different pushes in round 0"

void pull_ask(struct core *core, const struct event *event, struct update *update);

/* Answers the waiting pulls of the round whose nodes all have final sums. Beyond STEP_NUMBERS, they
 * keep their sums and wait for pull_answer_more(). */
void pull_answer_ready(struct core *core, struct update *update, struct round *round);
void pull_answer_more(struct core *core, struct update *update);

/* After a fold, pull_answer_woken() does what pull_answer_ready() does, but skips the pulls that
 * wait for other nodes than those given to pull_wake(). A round can have a fold for each node. */
void pull_wake(struct round *round, uint64_t awaited);
void pull_answer_woken(struct core *core, struct update *update, struct round *round);

/* Call it when an absent worker may have returned. If it was the last, the open round goes on. */
void pull_resume_round(struct core *core, struct update *update, struct part *part);

void pull_refuse_all(struct core *core, struct update *update, struct round *round, enum code code,
                     const char *why);

/* Refuses the pulls that have waited for their whole wait_ms. */
void pull_expire(struct core *core, struct update *update, uint64_t now_ms);

void pull_on_fetched(struct core *core, struct update *update, struct blob_fetch *fetch);
void pull_on_sent(struct core *core, struct update *update, struct pull *pull);

/* Ends the waiting pulls of a lost peer. One whose blob is being read ends with EVENT_FETCHED. */
void pull_forget_peer(struct core *core, struct peer *peer);

/* Frees a waiting or answered pull. view_lost: the client may read the segment forever. */
void pull_end(struct core *core, struct pull *pull, bool view_lost);

/* True if the reply reads the sums of a retired round, whose memory a fold or a new job needs. */
bool pull_is_overdue(const struct core *core, const struct pull *pull);
