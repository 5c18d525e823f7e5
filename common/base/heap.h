/* A heap of deadlines. The nodes are members of the caller's structs, so the heap allocates
 * nothing. Finding the earliest deadline takes constant time. Source: Fredman, Sedgewick,
 * Sleator, Tarjan, "The pairing heap" (1986). */
#pragma once

#include <stdbool.h>
#include <stdint.h>

struct heap_node {
    uint64_t key; /* the deadline */
    struct heap_node *child;
    struct heap_node *next;  /* sibling */
    struct heap_node **from; /* the pointer to this node; NULL: the node is in no heap */
};

struct heap {
    struct heap_node *root;
};

/* node must be zeroed before its first use, and must be in no heap. */
void heap_insert(struct heap *heap, struct heap_node *node, uint64_t key);

/* Does nothing if the node is in no heap. */
void heap_remove(struct heap *heap, struct heap_node *node);

/* The node with the smallest key. NULL: the heap is empty. */
struct heap_node *heap_first(const struct heap *heap);

bool heap_contains(const struct heap_node *node);
