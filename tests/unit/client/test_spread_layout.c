/* Tests lib/spread_layout.c. Stored jobs depend on the cut, so the pinned numbers never change. */
#include <setjmp.h>
#include <stdarg.h>
#include <stddef.h>
#include <stdint.h>
#include <stdlib.h>

#include <cmocka.h>

#include "base/body_hash.h"
#include "base/servers.h"
#include "lib/spread_layout.h"

enum {
    NODES = 40
};

static void a_small_model_is_cut_as_ever(void **state)
{
    const uint64_t sizes[] = {10000, 5, 0, 9000, 3000};
    const gf_node nodes[] = {{.name = "a", .dtype = GF_F32, .shape = &sizes[0], .ndim = 1},
                             {.dtype = GF_F64, .shape = &sizes[1], .ndim = 1, .frozen = true},
                             {.dtype = GF_F32, .shape = &sizes[2], .ndim = 1},
                             {.dtype = GF_I8_BLOCK, .shape = &sizes[3], .ndim = 1},
                             {.dtype = GF_I64, .shape = &sizes[4], .ndim = 1}};
    const struct spread_slice slices[] = {{{0, 0, 4096}, 7},    {{0, 4096, 4096}, 7},
                                          {{0, 8192, 1808}, 8}, {{2, 0, 0}, 9},
                                          {{3, 0, 9000}, 10},   {{4, 0, 3000}, 8}};
    const uint32_t begins[] = {0, 1, 2, 5, 6};
    struct spread_layout layout;
    size_t n = 0;
    (void)state;
    assert_int_equal(spread_layout_init(&layout, nodes, 5, 2, NULL), GF_OK);
    assert_int_equal(layout.n_pieces, 4);
    assert_memory_equal(layout.piece_begins, begins, sizeof begins);
    for (size_t i = 0; i < 6; i++) {
        assert_memory_equal(&layout.slices[i].cut, &slices[i].cut, sizeof slices[i].cut);
        assert_int_equal(layout.slices[i].node, slices[i].node);
    }
    gf_node *share = spread_layout_nodes(&layout, 0, 3, &n);
    assert_int_equal(n, 11);
    assert_true(share[0].frozen && share[0].expected == 1 && share[1].expected == 0);
    assert_true(share[6].dtype == GF_F64 && share[6].shape[0] == 5 && share[6].expected == 0);
    assert_string_equal(share[8].name, "a..slice-8");
    assert_true(share[8].shape[0] == 1808 && share[8].expected == 3);
    free(share);
    spread_layout_free(&layout);
}

static uint64_t next_random(uint64_t *seed)
{
    return *seed = xxh3(seed, sizeof *seed, 0);
}

/* Returns a hash of the cut. */
static uint64_t check_layout(const struct spread_layout *layout, uint64_t hash)
{
    uint64_t covered[NODES] = {0}, bytes[SERVERS_MAX] = {0}, total = 0;
    for (uint32_t piece = 0; piece < layout->n_pieces; piece++) {
        spread_slice_each (slice, layout, piece) {
            const struct cut cut = slice->cut;
            const uint64_t words[] = {piece, cut.array, cut.first, cut.elements, slice->node};
            const uint64_t size = dtype_size(layout->model.nodes[cut.array].dtype);
            assert_int_equal(cut.first, covered[cut.array]);
            assert_int_equal(cut.first % SCALE_ELEMENTS_MAX, 0);
            covered[cut.array] += cut.elements;
            bytes[piece % layout->n_shares] += cut.elements * size;
            total += cut.elements * size;
            hash = xxh3(words, sizeof words, hash);
        }
    }
    for (size_t i = 0; i < layout->model.size; i++)
        assert_int_equal(covered[i], layout->model.nodes[i].elements);
    for (uint32_t share = 0; share + 1 < layout->n_shares; share++)
        assert_in_range(bytes[share], 0, total / layout->n_shares + 8193);
    return hash;
}

static void random_models_are_covered_evenly_and_as_ever(void **state)
{
    uint64_t seed = 1, hash = 0;
    (void)state;
    for (int run = 0; run < 300; run++) {
        uint64_t sizes[NODES];
        gf_node nodes[NODES];
        struct spread_layout layout;
        const size_t n = next_random(&seed) % NODES;
        const uint64_t bits = 1 + next_random(&seed) % 32;
        for (size_t i = 0; i < n; i++) {
            const uint64_t own_bits = next_random(&seed) % bits;
            sizes[i] = next_random(&seed) % (UINT64_C(2) << own_bits);
            nodes[i] = (gf_node){
                .dtype = (gf_dtype)(1 + next_random(&seed) % 6), .shape = &sizes[i], .ndim = 1};
        }
        const uint32_t servers = 1 + (uint32_t)(next_random(&seed) % (run % 2 ? 4 : SERVERS_MAX));
        assert_int_equal(spread_layout_init(&layout, nodes, n, servers, NULL), GF_OK);
        hash = check_layout(&layout, hash);
        spread_layout_free(&layout);
    }
    assert_int_equal(hash, UINT64_C(0xa97212ad0880e65));
}

int main(void)
{
    const struct CMUnitTest tests[] = {
        cmocka_unit_test(a_small_model_is_cut_as_ever),
        cmocka_unit_test(random_models_are_covered_evenly_and_as_ever),
    };
    return cmocka_run_group_tests(tests, NULL, NULL);
}
