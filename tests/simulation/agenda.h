/* Future events, ordered by virtual time. Events of the same millisecond happen in the order in
 * which they were added, so that a seed always gives the same history. */
#pragma once

#include <stdbool.h>
#include <stddef.h>
#include <stdint.h>

enum item_kind {
    ITEM_SEGMENT,  /* what: struct wire; the next segment reaches the server */
    ITEM_LOST,     /* what: struct wire; the server notices that the wire is cut */
    ITEM_REPLY,    /* what: struct request; the reply reaches the worker */
    ITEM_PATIENCE, /* what: struct request; the worker stops waiting and closes the connection */
    ITEM_SENT,     /* what: struct request; the sums of a pull were sent */
    ITEM_COPY,     /* what: struct wire; a thread copies a piece of a push in shared memory */
    ITEM_RUBBISH,  /* what: struct request; the worker changes its shared memory */
    ITEM_FOLD,     /* what: struct fold_task; a thread runs it */
    ITEM_FOLDED,   /* what: struct fold_task; the core gets EVENT_FOLDED */
    ITEM_STORED,   /* what: struct sums_copy; a store has copied it */
    ITEM_WAKE,     /* the core asked for a tick */
    ITEM_WORKER,   /* what: struct sim_worker; the worker goes on */
    ITEM_MISCHIEF, /* a fault, or a request outside the plan */
    ITEM_CALM,     /* no more faults from now on */
    ITEM_NOTHING,  /* the server was killed before that */
};

struct item {
    uint64_t at_ms;
    uint64_t order;
    enum item_kind kind;
    void *what;
};

struct agenda {
    struct item *items;
    size_t n;
    size_t capacity;
    uint64_t order;
};

void agenda_add(struct agenda *agenda, uint64_t at_ms, enum item_kind kind, void *what);

/* Takes the earliest event. Returns false if there is none. */
bool agenda_take(struct agenda *agenda, struct item *item);

void agenda_free(struct agenda *agenda);
