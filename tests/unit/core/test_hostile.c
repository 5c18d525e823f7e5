/* Tests idempotency_keys.c, requests/pull.c, staging.c. */
/* Clients that choose their requests to cost the server much time or memory. The tests count steps
 * and bytes, and never the time. */
#include <stdio.h>
#include <stdlib.h>
#include <xxhash.h>

#include "core/rounds/idempotency_keys.h"
#include "fixture.h"

/* -- Names -- */

int __real_strcmp(const char *a, const char *b);
int __wrap_strcmp(const char *a, const char *b);

static uint64_t comparisons;

int __wrap_strcmp(const char *a, const char *b)
{
    comparisons++;
    return __real_strcmp(a, b);
}

/* Each name has a hash that ends in the same bits, so a hash table would be one long row. */
static void names_with_similar_hashes_need_few_comparisons(void **state)
{
    enum {
        NAMES = 4096,
        MASK = 8192 - 64
    };
    static char names[NAMES][12];
    static struct node_spec nodes[NAMES];
    struct fixture *f = *state;
    size_t n = 0;
    for (unsigned i = 0; n < NAMES; i++) {
        int length = snprintf(names[n], sizeof names[n], "%u", i);
        if ((XXH3_64bits(names[n], (size_t)length) & MASK) == 0) {
            nodes[n] = (struct node_spec){.name = names[n], .dtype = DTYPE_F32};
            n++;
        }
    }
    f->spec.nodes = nodes;
    f->spec.n_nodes = NAMES;
    comparisons = 0;
    rig_create(&f->rig, 0, &f->spec);
    assert_code(rig_last(&f->rig), CODE_OK);
    assert_in_range(comparisons, 0, 32 * NAMES);
}

/* -- Keys -- */

/* The number that is turned into h by h ^ (h >> shift). */
static uint64_t unshift(uint64_t h, unsigned shift)
{
    uint64_t from = h;
    for (unsigned i = 0; i < 64 / shift; i++)
        from = h ^ (from >> shift);
    return from;
}

/* 1 / odd, modulo 2^64. */
static uint64_t inverse(uint64_t odd)
{
    uint64_t x = odd;
    for (int i = 0; i < 6; i++)
        x *= 2 - odd * x;
    return x;
}

/* The number of a run of 64 sequence numbers of worker 0 whose hash is 0 if the seed is 0. */
static uint64_t run_with_hash_0(uint32_t i)
{
    uint64_t h = unshift(i * inverse(UINT64_C(0x94d049bb133111eb)), 27);
    return unshift(h * inverse(UINT64_C(0xbf58476d1ce4e5b9)), 30) - UINT64_C(0x9e3779b97f4a7c15);
}

/* The most keys that a search can read. */
static uint32_t longest_search(const struct idempotency_keys *keys)
{
    uint32_t longest = 0;
    for (uint32_t b = 0; b < keys->n_buckets; b++) {
        uint32_t n = 0;
        for (int32_t at = keys->newest[b]; at > 0; at = keys->table[at - 1].older)
            n++;
        longest = n > longest ? n : longest;
    }
    return longest;
}

static uint32_t longest_search_with(uint64_t seed)
{
    struct idempotency_keys keys = {.seed = seed};
    for (uint32_t i = 0; keys.count < 2000; i++) {
        assert_true(idempotency_keys_reserve(&keys, 1));
        if (run_with_hash_0(i) <= UINT64_MAX / 64)
            idempotency_keys_insert(&keys, 0, run_with_hash_0(i) * 64);
    }
    uint32_t longest = longest_search(&keys);
    idempotency_keys_free(&keys);
    return longest;
}

static void chosen_sequence_numbers_do_not_collide(void **state)
{
    (void)state;
    assert_int_equal(longest_search_with(0), 2000); /* the attack works if the seed is known */
    assert_in_range(longest_search_with(UINT64_C(0x123456789abcdef1)), 1, 20);
}

static void the_seed_of_the_config_is_used(void **state)
{
    struct fixture *f = *state;
    struct core_config config = rig_config();
    config.hash_seed = 99;
    rig_free(&f->rig);
    assert_true(rig_init(&f->rig, &config));
    rig_create(&f->rig, 0, &f->spec);
    for (uint64_t round = 0; round < 3; round++) {
        const struct part *job = job_main_part(core_find_job(f->rig.core, "job"));
        assert_int_equal(round_open(job)->keys.seed, 99);
        rig_close(&f->rig, 0, "job", round);
    }
}

#define TEST(f) cmocka_unit_test_setup_teardown(f, setup, teardown)

int main(void)
{
    const struct CMUnitTest tests[] = {
        TEST(names_with_similar_hashes_need_few_comparisons),
        TEST(chosen_sequence_numbers_do_not_collide),
        TEST(the_seed_of_the_config_is_used),
    };
    return cmocka_run_group_tests_name("core: hostile clients", tests, NULL, NULL);
}
