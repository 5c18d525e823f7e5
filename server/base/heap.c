#include "base/heap.h"

#include <stddef.h>

static void heap_link(struct heap_node **slot, struct heap_node *node)
{
    *slot = node;
    if (node != NULL)
        node->from = slot;
}

/* Joins two heaps along a random path, and puts the result into the slot. */
static void merge(struct heap *heap, struct heap_node **slot, struct heap_node *a,
                  struct heap_node *b)
{
    while (a != NULL && b != NULL) {
        struct heap_node *first = b->key < a->key ? b : a;
        b = first == a ? b : a;
        heap_link(slot, first);
        heap->random = heap->random * UINT64_C(6364136223846793005) + 1; /* Knuth's multiplier */
        slot = &first->children[heap->random >> 63];
        a = *slot;
    }
    heap_link(slot, a != NULL ? a : b);
}

void heap_insert(struct heap *heap, struct heap_node *node, uint64_t key)
{
    *node = (struct heap_node){.key = key};
    merge(heap, &heap->root, heap->root, node);
}

void heap_remove(struct heap *heap, struct heap_node *node)
{
    if (!heap_contains(node))
        return;
    merge(heap, node->from, node->children[0], node->children[1]);
    *node = (struct heap_node){0};
}

struct heap_node *heap_first(const struct heap *heap)
{
    return heap->root;
}

bool heap_contains(const struct heap_node *node)
{
    return node->from != NULL;
}
