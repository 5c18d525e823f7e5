#include "base/key_tree.h"

void key_tree_insert(struct key_tree *tree, struct key_node *node, uint64_t key)
{
    struct key_node **place = &tree->root;
    for (uint64_t path = key; *place != NULL && (*place)->key != key; path >>= 1)
        place = &(*place)->children[path & 1];
    *node = (struct key_node){.key = key};
    list_init(&node->equals);
    if (*place != NULL) {
        list_append(&(*place)->equals, &node->equals);
        return;
    }
    *place = node;
    node->from = place;
}

/* Takes a leaf from below the node. The path to the leaf leads through the node, so the leaf may
 * take the node's place. NULL: the node has no children. */
static struct key_node *detach_leaf_below(struct key_node *node)
{
    struct key_node *leaf = node;
    while (leaf->children[0] != NULL || leaf->children[1] != NULL)
        leaf = leaf->children[leaf->children[0] == NULL];
    if (leaf == node)
        return NULL;
    *leaf->from = NULL;
    return leaf;
}

static void give_place_to_heir(struct key_node *node)
{
    struct key_node *heir = list_empty(&node->equals)
                                ? detach_leaf_below(node)
                                : list_entry(node->equals.next, struct key_node, equals);
    *node->from = heir;
    if (heir == NULL)
        return;
    heir->from = node->from;
    for (int side = 0; side < 2; side++) {
        heir->children[side] = node->children[side];
        if (heir->children[side] != NULL)
            heir->children[side]->from = &heir->children[side];
    }
}

void key_tree_remove(struct key_node *node)
{
    if (node->equals.next == NULL)
        return;
    if (node->from != NULL)
        give_place_to_heir(node);
    list_remove(&node->equals);
    *node = (struct key_node){0};
}

struct key_node *key_tree_find(const struct key_tree *tree, uint64_t key)
{
    struct key_node *node = tree->root;
    for (uint64_t path = key; node != NULL && node->key != key; path >>= 1)
        node = node->children[path & 1];
    return node;
}
