#include "base/heap.h"

#include <stddef.h>

static void heap_link(struct heap_node **slot, struct heap_node *node)
{
    *slot = node;
    if (node != NULL)
        node->from = slot;
}

/* Joins two heaps: the root with the greater key becomes a child of the other. */
static struct heap_node *merge(struct heap_node *a, struct heap_node *b)
{
    if (a == NULL)
        return b;
    if (b == NULL)
        return a;
    if (b->key < a->key) {
        struct heap_node *t = a;
        a = b;
        b = t;
    }
    heap_link(&b->next, a->child);
    heap_link(&a->child, b);
    return a;
}

/* Joins siblings in pairs from left to right, then the pairs from right to left. */
static struct heap_node *merge_siblings(struct heap_node *first)
{
    struct heap_node *pairs = NULL;
    while (first != NULL) {
        struct heap_node *a = first;
        struct heap_node *b = a->next;
        first = b != NULL ? b->next : NULL;
        a->next = NULL;
        if (b != NULL)
            b->next = NULL;
        struct heap_node *merged = merge(a, b);
        merged->next = pairs;
        pairs = merged;
    }
    struct heap_node *root = NULL;
    while (pairs != NULL) {
        struct heap_node *rest = pairs->next;
        pairs->next = NULL;
        root = merge(root, pairs);
        pairs = rest;
    }
    return root;
}

void heap_insert(struct heap *heap, struct heap_node *node, uint64_t key)
{
    *node = (struct heap_node){.key = key};
    heap_link(&heap->root, merge(heap->root, node));
}

void heap_remove(struct heap *heap, struct heap_node *node)
{
    if (!heap_contains(node))
        return;
    struct heap_node *children = merge_siblings(node->child);
    if (heap->root == node) {
        heap_link(&heap->root, children);
    } else {
        heap_link(node->from, node->next);
        heap_link(&heap->root, merge(heap->root, children));
    }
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
