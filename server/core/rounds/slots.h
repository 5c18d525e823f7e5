/* The counts of a round's nodes, and how the contributions of a push change them.
 *
 * 1. slot_offer() counts a contribution in `offered` and finds out whether the node has room for
 * it.
 * 2. slots_forget_offered() sets these counts back to 0, whatever the answers were.
 * 3. slots_accept() counts the contributions of an accepted push. */
#pragma once

#include <stdbool.h>
#include <stdint.h>

#include "core/limits.h"
#include "fold/tape.h"

struct accumulator;
struct push;

/* One contribution that will be added. Its push owns it. */
struct term {
    struct push *push;
    struct term *next; /* the next eligible contribution to the same node */
    uint64_t offset;   /* where the tensor begins in the body */
    uint32_t node;
    enum dtype dtype;
    uint32_t packed_words; /* as in struct tensor */
    uint32_t length;       /* the rows for a table, or the elements of initial weights; else 0 */
};

struct slot {
    struct term *first; /* contributions that are eligible and not folded yet */
    struct term *last;
    struct accumulator *sum;  /* contributions that were folded early; NULL: none */
    uint64_t eligible;        /* number of contributions that are in the sum or will be */
    uint64_t weight;          /* sum of the weights of the eligible contributions */
    uint64_t folded;          /* eligible contributions that have left the list */
    uint32_t accepted;        /* contributions of accepted pushes, eligible or held */
    uint64_t accepted_weight; /* weight of the accepted contributions; at most UINT32_MAX */
    uint32_t offered;         /* contributions of pushes that are being checked; else 0 */
    bool complete;            /* the result can be read */
};

/* Counts one more contribution to node `id` in slot->offered, and checks that the node has room for
 * all that are accepted or offered. CODE_INVALID_ARGUMENT: the node has all that it expects.
 * CODE_RESOURCE_EXHAUSTED: it has as many as can be counted. */
enum code slot_offer(const struct node *node, struct slot *slot, uint64_t id, struct error *error);

/* Sets `offered` to 0 for the nodes of the terms. */
void slots_forget_offered(struct slot *slots, const struct term *terms, uint32_t n);

/* Adds the terms to `accepted` of their nodes. slot_offer() must have found room for them. */
void slots_accept(struct slot *slots, const struct term *terms, uint32_t n);
