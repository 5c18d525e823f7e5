#include <setjmp.h>
#include <stdarg.h>
#include <stddef.h>
#include <stdint.h>
#include <string.h>

#include <cmocka.h>

#include "memory/pool.h"

static void blocks_are_aligned_and_as_long_as_asked(void **state)
{
    (void)state;
    struct pool *pool = &(struct pool){.kept = 0};
    const uint64_t sizes[] = {
        0,     1,     64,      65,           1000, POOL_SMALL_BYTES, POOL_SMALL_BYTES + 1,
        65536, 65537, 3 << 20, (3 << 20) + 1};
    for (size_t i = 0; i < sizeof sizes / sizeof *sizes; i++) {
        unsigned char *blocks[] = {pool_take(pool, sizes[i]), pool_take(pool, sizes[i]),
                                   pool_new_block(sizes[i])};
        for (size_t k = 0; k < 3; k++) {
            assert_non_null(blocks[k]);
            assert_int_equal((uintptr_t)blocks[k] % (sizes[i] > POOL_SMALL_BYTES ? 512 : 64), 0);
            memset(blocks[k], 0xa5, sizes[i]);
        }
        pool_give(pool, blocks[0], sizes[i]);
        pool_free_block(blocks[1], sizes[i]);
        pool_give(pool, blocks[2], sizes[i]);
    }
    assert_null(pool_take(pool, UINT64_MAX));
    pool_trim(pool, 0);
    assert_int_equal(pool->kept, 0);
}

/* With AddressSanitizer, a pool keeps nothing. */
static struct pool *keeping_pool(void)
{
    static struct pool pool;
#if defined(__SANITIZE_ADDRESS__)
    skip();
#endif
    pool_trim(&pool, 0);
    return &pool;
}

static void at_most_a_sixteenth_is_wasted(void **state)
{
    (void)state;
    struct pool *pool = keeping_pool();
    for (uint64_t n = 64; n < 64 << 20; n += n / 7 + 1) {
        pool_give(pool, pool_take(pool, n), n);
        assert_in_range(pool->kept, n, n + n / 16 + (n > POOL_SMALL_BYTES ? 4096 : 0));
        pool_trim(pool, 0);
    }
}

static void what_was_given_back_is_used_again(void **state)
{
    (void)state;
    struct pool *pool = keeping_pool();
    void *first = pool_take(pool, 1 << 20);
    pool_give(pool, first, 1 << 20);
    assert_ptr_equal(pool_take(pool, (1 << 20) - 5), first); /* the same size class */
    assert_int_equal(pool->kept, 0);
    pool_free_block(first, 1 << 20);
}

static void a_trim_frees_no_more_blocks_than_it_must(void **state)
{
    (void)state;
    struct pool *pool = keeping_pool();
    for (int i = 0; i < 8; i++)
        pool_give(pool, pool_new_block(4096), 4096);
    pool_trim(pool, 8 * 4096);
    assert_int_equal(pool->kept, 8 * 4096);
    pool_trim(pool, 4 * 4096 - 1);
    assert_int_equal(pool->kept, 3 * 4096);
}

static void a_block_that_nobody_uses_goes_back_to_the_system(void **state)
{
    (void)state;
    struct pool *pool = keeping_pool();
    pool_give(pool, pool_take(pool, 1024), 1024);
    pool_give(pool, pool_take(pool, 4096), 4096);
    pool_age(pool);
    assert_int_equal(pool->kept, 1024 + 4096);
    pool_give(pool, pool_take(pool, 1024), 1024);
    pool_age(pool);
    assert_int_equal(pool->kept, 1024);
    pool_age(pool);
    assert_int_equal(pool->kept, 0);
}

int main(void)
{
    const struct CMUnitTest tests[] = {
        cmocka_unit_test(blocks_are_aligned_and_as_long_as_asked),
        cmocka_unit_test(at_most_a_sixteenth_is_wasted),
        cmocka_unit_test(what_was_given_back_is_used_again),
        cmocka_unit_test(a_trim_frees_no_more_blocks_than_it_must),
        cmocka_unit_test(a_block_that_nobody_uses_goes_back_to_the_system),
    };
    return cmocka_run_group_tests_name("base: pool", tests, NULL, NULL);
}
