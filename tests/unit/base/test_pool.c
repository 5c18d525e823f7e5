#include <setjmp.h>
#include <stdarg.h>
#include <stddef.h>
#include <stdint.h>
#include <stdio.h>
#include <stdlib.h>
#include <string.h>
#include <sys/mman.h>
#include <unistd.h>

#include <cmocka.h>

#include "base/pool.h"

static void buffers_cost_what_pool_cost_says_and_come_back(void **state)
{
    (void)state;
    struct pool *pool = &(struct pool){.max = UINT64_C(64) << 20, .area = NULL};
    const uint64_t sizes[] = {0, 1, 64, 65, 1000, 65535, 65536, 65537, 3 << 20, (3 << 20) + 1};
    for (size_t i = 0; i < sizeof sizes / sizeof *sizes; i++) {
        unsigned char *b = pool_take(pool, sizes[i]);
        assert_non_null(b);
        assert_int_equal((uintptr_t)b % 64, 0);
        assert_int_equal(pool->used, pool_cost(sizes[i]));
        assert_true(pool_cost(sizes[i]) >= sizes[i]);
        memset(b, 0xa5, sizes[i]);
        pool_give(pool, b, sizes[i]);
        assert_int_equal(pool->used, 0);
    }
    pool_clear(pool);
}

static void at_most_a_quarter_is_wasted(void **state)
{
    (void)state;
    for (uint64_t n = 128 * 1024; n < UINT64_C(1) << 40; n += n / 7 + 1)
        assert_true(pool_cost(n) <= n + n / 4 + 4096);
    assert_true(pool_cost(UINT64_MAX) >= UINT64_MAX / 2); /* more than any budget */
}

static void the_budget_holds_for_used_and_kept_together(void **state)
{
    (void)state;
    const uint64_t max = UINT64_C(1) << 20;
    struct pool *pool = &(struct pool){.max = max, .area = NULL};
    for (uint64_t round = 0; round < 50; round++) {
        void *held[64];
        uint64_t size = 1000 + round * 3777;
        size_t n = 0;
        while (n < 64 && (held[n] = pool_take(pool, size)) != NULL) {
            n++;
            assert_true(pool->used + pool->kept <= max);
        }
        assert_true(n == 64 || !pool_fits(pool, size));
        assert_true(n > 0);
        while (n > 0)
            pool_give(pool, held[--n], size);
    }
    assert_null(pool_take(pool, max + 1));
    pool_clear(pool);
}

static void what_was_given_back_is_used_again(void **state)
{
    (void)state;
#if !defined(__SANITIZE_ADDRESS__)
    struct pool *pool = &(struct pool){.max = UINT64_C(8) << 20, .area = NULL};
    void *first = pool_take(pool, 1 << 20);
    pool_give(pool, first, 1 << 20);
    assert_true(pool->kept > 0);
    assert_ptr_equal(pool_take(pool, (1 << 20) - 5), first); /* the same size class */
    pool_give(pool, first, 1 << 20);
    pool_clear(pool);
#else
    skip();
#endif
}

static void only_blocks_that_nobody_uses_again_age(void **state)
{
    (void)state;
#if !defined(__SANITIZE_ADDRESS__)
    enum {
        LARGE = 1 << 20,
        SMALL = 1 << 10
    };
    struct pool *pool = &(struct pool){.max = UINT64_C(8) << 20, .area = NULL};
    void *once = pool_take(pool, LARGE);
    void *often = pool_take(pool, LARGE);
    pool_give(pool, once, LARGE);
    pool_give(pool, often, LARGE);
    pool_give(pool, pool_take(pool, SMALL), SMALL);
    pool_age(pool);
    assert_int_equal(pool->kept, 2 * pool_cost(LARGE) + pool_cost(SMALL));
    for (int i = 0; i < 6; i++) {
        assert_ptr_equal(pool_take(pool, LARGE), often);
        pool_give(pool, often, LARGE);
        if (i % 2 == 1)
            pool_age(pool);
    }
    assert_int_equal(pool->kept, pool_cost(LARGE));
    pool_clear(pool);
    assert_int_equal(pool->kept, 0);
#else
    skip();
#endif
}

static void a_charge_takes_from_the_budget(void **state)
{
    (void)state;
    struct pool *pool = &(struct pool){.max = 1000, .area = NULL};
    pool_charge(pool, 990);
    assert_false(pool_fits(pool, 64));
    assert_null(pool_take(pool, 64));
    pool_discharge(pool, 990);
    assert_true(pool_fits(pool, 64));
    pool_clear(pool);
}

static unsigned count_mappings(void)
{
    unsigned n = 0;
    FILE *maps = fopen("/proc/self/maps", "r");
    assert_non_null(maps);
    for (int c; (c = getc(maps)) != EOF;)
        n += c == '\n';
    fclose(maps);
    return n;
}

/* A process can have only 65,530 mappings. */
static void gaps_between_blocks_need_no_mappings(void **state)
{
    enum {
        BLOCKS = 1000,
        BYTES = 64 << 10
    };
    (void)state;
    struct pool pool = {.max = 1 << 30, .dense = area_new_anonymous(1 << 30, 2 * BYTES)};
    void *blocks[BLOCKS];
    const unsigned before = count_mappings();
    for (size_t i = 0; i < BLOCKS; i++)
        assert_non_null(blocks[i] = pool_take(&pool, BYTES));
    for (size_t first = 0; first < 2; first++) {
        for (size_t i = first; i < BLOCKS; i += 2)
            pool_give(&pool, blocks[i], BYTES);
        pool_trim(&pool, 0);
        area_reuse(pool.dense, NULL);
        assert_in_range(count_mappings(), 0, before + BLOCKS / 10);
    }
    pool_give(&pool, pool_take(&pool, 4 * BYTES), 4 * BYTES); /* has a mapping of its own */
    pool_clear(&pool);
    area_free(pool.dense);
}

static void few_small_blocks_are_kept(void **state)
{
    (void)state;
    enum {
        BLOCKS = 1024,
        BYTES = 32 << 10
    };
    struct pool pool = {.max = 1 << 30};
    void *blocks[BLOCKS];
    for (int round = 0; round < 2; round++) {
        for (size_t i = 0; i < BLOCKS; i++)
            assert_non_null(blocks[i] = pool_take(&pool, BYTES));
        for (size_t i = 0; i < BLOCKS; i++)
            pool_give(&pool, blocks[i], BYTES);
        assert_in_range(pool.kept, 0, 8 << 20);
        assert_int_equal(pool.kept_small, pool.kept);
    }
    pool_clear(&pool);
    assert_int_equal(pool.kept_small, 0);
}

static void ranges_of_a_file_can_be_claimed_once_in_any_order(void **state)
{
    (void)state;
    enum {
        PAGE = 4096,
        PAGES = 20000
    };
    static bool is_taken[PAGES];
    struct area *area = area_new();
    struct error error;
    const int fd = memfd_create("area", 0);
    unsigned seed = 1;
    assert_int_equal(ftruncate(fd, (off_t)PAGES * PAGE), 0);
    assert_int_equal(area_open(area, fd, 0, &error), CODE_OK);
    for (int i = 0; i < 4 * PAGES; i++) {
        const size_t n = 1 + (size_t)rand_r(&seed) % 3, first = (size_t)rand_r(&seed) % (PAGES - 2);
        const bool is_free = memchr(is_taken + first, true, n) == NULL;
        void *range = area_claim(area, first * PAGE, n * PAGE);
        assert_int_equal(area_offset(area, range), is_free ? first * PAGE : AREA_NONE);
        if (is_free && i % 100 == 0) {
            area_give(area, range, n * PAGE);
            area_reuse(area, NULL);
        } else if (is_free) {
            memset(is_taken + first, true, n);
        }
    }
    area_free(area);
    close(fd);
}

int main(void)
{
    const struct CMUnitTest tests[] = {
        cmocka_unit_test(gaps_between_blocks_need_no_mappings),
        cmocka_unit_test(buffers_cost_what_pool_cost_says_and_come_back),
        cmocka_unit_test(ranges_of_a_file_can_be_claimed_once_in_any_order),
        cmocka_unit_test(few_small_blocks_are_kept),
        cmocka_unit_test(at_most_a_quarter_is_wasted),
        cmocka_unit_test(the_budget_holds_for_used_and_kept_together),
        cmocka_unit_test(what_was_given_back_is_used_again),
        cmocka_unit_test(only_blocks_that_nobody_uses_again_age),
        cmocka_unit_test(a_charge_takes_from_the_budget),
    };
    return cmocka_run_group_tests_name("base: pool", tests, NULL, NULL);
}
