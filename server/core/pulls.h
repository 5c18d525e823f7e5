/* A pull: a request for the sums of a round. It waits until they are final, and is then sent. */
#pragma once

#include "base/heap.h"
#include "base/segment.h"
#include "core/core.h"

struct pull {
    struct list link;          /* round.pulls, then core.ready_pulls or .dropped_pulls */
    struct list awaits;        /* round.awaiting while waiting */
    struct list same_token;    /* ring of the token's pulls that wait for their turn */
    struct list peer_link;     /* peer.pulls while waiting */
    struct heap_node deadline; /* in core.pull_deadlines while waiting */
    struct part *part;         /* referenced */
    struct round *round;       /* the round that the pull waits for; not valid if it is dropped */
    struct results *results;   /* referenced; NULL: not answered, or all sums are zero */
    uint64_t number;           /* number of the round whose sums are the answer */
    enum round_state state;    /* CLOSED; OPEN: the nodes were complete before the round closed */
    bool all;                  /* the pull asks for all nodes, ascending */
    bool view;                 /* the client can map a segment; once answered: it has a view */
    bool is_readers; /* the answer is a reader's, and no view: the server can cut it off */
    size_t n_nodes;
    size_t ready;     /* number of leading nodes that have a final sum */
    uint64_t skip;    /* bytes at the beginning of the sums that are not sent */
    uint64_t numbers; /* how many nodes and dimensions the answer names */
    uint64_t charged; /* bytes that the pull uses of core.overhead */
    struct action action;
    struct reply reply;
    uint32_t nodes[]; /* the nodes that the pull asks for, unless `all` is set */
};

/* The memory of pulls that name so many nodes together. */
static inline uint64_t pull_bytes(uint64_t pulls, uint64_t nodes)
{
    return pulls * sizeof(struct pull) + nodes * sizeof(uint32_t);
}

/* The memory of one pull. 0: pull is NULL. */
static inline uint64_t pull_size(const struct pull *pull)
{
    return pull == NULL ? 0 : pull_bytes(1, pull->all ? 0 : pull->n_nodes);
}

/* The sum of one node. */
struct gradient {
    const struct node *node;
    uint64_t id;
    uint32_t contributions;
    uint32_t weight;           /* sum of the weights of the contributions */
    const unsigned char *data; /* node->bytes bytes; NULL: all zero */
    uint64_t offset;           /* where `data` begins in the segment, if there is one */
};

/* Reads the i-th of the n_nodes sums of an answered pull. */
void pull_gradient(const struct pull *pull, size_t i, struct gradient *gradient);

/* The segment that holds the sums. NULL: send them as a body. */
const struct segment *pull_segment(const struct pull *pull);

/* A number for all pulls of a part. A part that was deleted and made again has another one. So the
 * server can tell whether a client has the first bytes of the same sums. */
uint64_t pull_origin(const struct pull *pull);

/* True if the round of an answered pull is retired. Only such a pull keeps memory from others. */
bool pull_has_old_sums(const struct pull *pull);

/* True if an answered pull keeps memory that it has no right to: its connection must end. */
bool pull_is_overdue(const struct pull *pull);

/* -- For the core's own files -- */

void pull_ask(struct core *core, const struct event *event, struct update *update);

/* Answers all waiting pulls of a round that has closed. Beyond STEP_NUMBERS, they wait for
 * pull_answer_more(), where rounds and tokens take turns. The next round of the part cannot close
 * until all of them have taken their sums. */
void pull_answer_all(struct core *core, struct update *update, struct round *round);

/* After a fold: answers the waiting pulls whose nodes all have final sums. Checks only the woken
 * pulls of round.awaiting, workers first. Checks beyond STEP_NUMBERS wait for pull_answer_more(),
 * where rounds take turns. */
void pull_answer_ready(struct core *core, struct update *update, struct round *round);
void pull_answer_more(struct core *core, struct update *update);

/* The server stops, or else the part is being deleted. Refusals beyond STEP_NUMBERS wait for
 * pull_answer_more(), and do not need the round. */
void pull_refuse_all(struct core *core, struct update *update, struct round *round);

/* Refuses up to STEP_TIMEOUTS pulls that have waited for their whole wait_ms. */
void pull_expire(struct core *core, struct update *update, uint64_t now_ms);

/* Frees a waiting or answered pull. view_lost: the client may read the segment for ever. */
void pull_end(struct core *core, struct pull *pull, bool view_lost);
