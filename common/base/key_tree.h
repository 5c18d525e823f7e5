/* Finds the caller's structs by a number, which several of them may share. The nodes are members
 * of these structs, so the tree allocates nothing. The bits of a key, from the lowest, choose its
 * path, so n consecutive keys give a depth of about log2(n), and no keys give more than 64.
 * Source: Knuth, "The Art of Computer Programming", section 6.3, digital tree search. */
#pragma once

#include <stdint.h>

#include "base/list.h"

struct key_node {
    uint64_t key;
    struct key_node *children[2];
    struct key_node **from; /* the pointer to this node; NULL: it is not the oldest with its key */
    struct list equals;     /* a ring of the nodes with this key; zeroed: the node is in no tree */
};

struct key_tree {
    struct key_node *root;
};

/* node must be in no tree. */
void key_tree_insert(struct key_tree *tree, struct key_node *node, uint64_t key);

/* Does nothing if the node is zeroed, or was removed before. */
void key_tree_remove(struct key_node *node);

/* The oldest node with this key. NULL: there is none. */
struct key_node *key_tree_find(const struct key_tree *tree, uint64_t key);
