#include <setjmp.h>
#include <stdarg.h>
#include <stddef.h>
#include <stdint.h>
#include <string.h>

#include <cmocka.h>

#include "base/key_tree.h"

enum {
    NODES = 300,
    KEYS = 200
};

struct element {
    struct key_node node;
    uint64_t key;
    int inserted_at; /* 0: the element is in no tree */
};

/* The reference: a search through all elements. */
static struct key_node *oldest_with(struct element *elements, uint64_t key)
{
    struct element *oldest = NULL;
    for (struct element *element = elements; element < elements + NODES; element++) {
        const bool matches = element->inserted_at > 0 && element->key == key;
        if (matches && (oldest == NULL || element->inserted_at < oldest->inserted_at))
            oldest = element;
    }
    return oldest == NULL ? NULL : &oldest->node;
}

/* Half of the keys differ only in their highest bits. */
static uint64_t key_for(uint64_t random)
{
    const uint64_t number = random % KEYS;
    return number % 2 == 0 ? number / 2 : number << 56;
}

static void the_oldest_node_of_a_key_is_found_whatever_was_removed(void **state)
{
    (void)state;
    static struct element elements[NODES];
    struct key_tree tree = {NULL};
    uint64_t random = 1;
    for (int step = 1; step <= 20000; step++) {
        random = random * UINT64_C(6364136223846793005) + 1442695040888963407U;
        struct element *element = &elements[(random >> 33) % NODES];
        key_tree_remove(&element->node);
        element->inserted_at = element->inserted_at > 0 ? 0 : step;
        if (element->inserted_at > 0) {
            element->key = key_for(random >> 20);
            key_tree_insert(&tree, &element->node, element->key);
        }
        const uint64_t other = key_for(random >> 45);
        assert_ptr_equal(key_tree_find(&tree, element->key), oldest_with(elements, element->key));
        assert_ptr_equal(key_tree_find(&tree, other), oldest_with(elements, other));
    }
}

static void consecutive_keys_make_a_flat_tree(void **state)
{
    (void)state;
    enum {
        BITS = 12
    };
    static struct key_node nodes[1 << BITS];
    struct key_tree tree = {NULL};
    for (uint64_t key = 0; key < 1 << BITS; key++)
        key_tree_insert(&tree, &nodes[key], key);
    for (uint64_t key = 0; key < 1 << BITS; key++) {
        int depth = 0;
        for (const struct key_node *node = tree.root; node != &nodes[key]; depth++)
            node = node->children[key >> depth & 1];
        assert_in_range(depth, 0, BITS);
    }
}

int main(void)
{
    const struct CMUnitTest tests[] = {
        cmocka_unit_test(the_oldest_node_of_a_key_is_found_whatever_was_removed),
        cmocka_unit_test(consecutive_keys_make_a_flat_tree),
    };
    return cmocka_run_group_tests_name("base: key tree", tests, NULL, NULL);
}
