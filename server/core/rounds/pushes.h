/* A push and its memory, from its offer until its last contribution is folded. */
#pragma once

#include "base/body_hash.h"
#include "core/core.h"
#include "core/rounds/idempotency_keys.h"
#include "core/rounds/round.h"

/* Where the tensors of a push are in shared memory. */
struct pinned_sources {
    size_t n;
    struct mapping **mappings; /* of each tensor; the push has references to them */
    uint64_t *hashes;          /* of a lent push: the XXH3-64 of each tensor when it was accepted */
    struct iovec tensors[];
};

enum push_kind {
    PUSH_NEW,     /* the tensors are to be added */
    PUSH_REPEAT,  /* the idempotency key was used before: the tensors are only compared */
    PUSH_INITIAL, /* the tensors are initial weights */
};

/* Where a fold finds the tensors. */
enum body_place {
    BODY_IN_STAGING,
    BODY_LENT, /* in `sources`, so the push needs no staging */
    BODY_GONE  /* nowhere: they were folded in place, or only the store has them */
};

/* The way of a body that the in-place fold may read in its staging: see requests/in_place.c.
 *
 *     UNSTORED ──► ARRIVED ──► NONE, if the store has to copy the body after all */
enum body_hold {
    HOLD_NONE,
    HOLD_UNSTORED, /* the body arrives, and the store gets no copy */
    HOLD_ARRIVED   /* the push waits, and its whole body is in its staging */
};

struct push {
    struct list link;  /* entry in round.held[worker] or round.staged */
    struct part *part; /* the push holds a reference to its part */
    enum push_kind kind;
    /* The push's round: fixed at the offer, or with any_round when it is added. */
    uint64_t round_number;
    uint64_t request_id;
    uint32_t client;  /* peer_client() of the sender */
    uint32_t ignored; /* contributions to frozen nodes */

    /* As in struct push_offer. */
    uint64_t sequence;
    uint64_t earliest_round; /* UINT64_MAX: the offer has none */
    uint64_t first_element;
    uint32_t worker;
    bool any_round;
    bool final;
    bool lacks_weight;
    bool promises_goodbye;
    bool is_paired;

    bool is_hashed; /* digest.checksum is complete */
    struct request_digest digest;
    struct partial_sum partial; /* all zero if the push is of no assignment */
    struct in_place *in_place;  /* where the push waits or is being folded */
    uint64_t hold_until_ms;     /* from push_offer.hold_ms; 0: the push is not held */
    uint64_t arrived_ms;        /* when the push began to wait in place; 0: it has not */
    enum body_hold hold;
    enum body_place body_place;
    _Atomic uint64_t in_place_hash; /* body_hash() of what the in-place fold has read so far */
    struct pinned_sources *sources; /* where to copy the tensors from; NULL: they are the body */
    unsigned char *body;            /* the staging of the tensors */
    uint64_t body_bytes;
    uint64_t own_bytes; /* size of this structure, the terms and a small body */
    uint64_t n_rows;    /* of tables, whose fold takes memory for each */
    /* With raw ids: for each term where its rows are in this array, and then those numbers. */
    uint64_t *row_numbers;
    double *rates;               /* one for each term; nullptr: those of the creation */
    bool granted;                /* the push has staging, which is included in part.staged_bytes */
    struct kept_scalar *scalars; /* scalars of the offer, until the push is added; NULL: none */
    uint32_t n_scalars;
    uint32_t place;  /* index of the worker in the round's traces, once the push is added */
    uint32_t pusher; /* index of the worker in part.pushers at the offer, if it is there */
    bool has_pulled_version;
    uint64_t pulled_version;
    uint32_t n_terms;
    uint32_t unfolded; /* terms that still need the body */
    struct term terms[];
};

/* How often a term is added. */
static inline uint64_t term_factor(const struct term *term)
{
    const struct push *push = term->push;
    return term - push->terms < push->partial.high_components ? FOLD_HIGH_FACTOR
                                                              : push->digest.weight;
}

static inline struct tensor term_tensor(const struct term *term)
{
    const struct push *push = term->push;
    const void *data = push->body_place == BODY_LENT
                           ? push->sources->tensors[term - push->terms].iov_base
                           : push->body + term->offset;
    return (struct tensor){.data = data,
                           .dtype = term->dtype,
                           .packed_words = term->packed_words,
                           .weight = term_factor(term)};
}

enum {
    /* Bytes of staging for a repeated push, outside of any reservation. */
    REPEATED_BYTES = BODY_PIECE_BYTES
};

/* Makes a push like the other one, with room for terms and for a small body. NULL: no memory. */
struct push *push_new(const struct push *like, uint32_t n_terms, uint64_t body_bytes);

/* What the push takes of the staging. */
uint64_t push_cost(const struct push *push);

/* Counts the push in the staging, and takes memory for the body. False: the system has none. */
bool push_take_staging(struct core *core, struct push *push);

/* Counts the push in the staging. Takes over a large body, and copies a small one. */
void push_restore_staging(struct core *core, struct push *push, unsigned char *body);

/* Frees the staging of a body of more than PUSH_INLINE_BYTES. */
void push_free_body(struct core *core, struct push *push);

/* Frees the push and its staging; an in-place fold that reads its tensors delays that. */
void push_end(struct core *core, struct push *push);
