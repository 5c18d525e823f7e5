/* Tests keys.c, pulls.c, staging.c. */
/* Clients that choose their requests to cost the server much time or memory. The tests count steps
 * and bytes, and never the time. */
#include <stdio.h>
#include <stdlib.h>
#include <xxhash.h>

#include "core/keys.h"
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

/* A sequence number of worker 0 whose hash is 0 if the seed is 0. */
static uint64_t sequence_with_hash_0(uint32_t i)
{
    uint64_t h = unshift(i * inverse(UINT64_C(0x94d049bb133111eb)), 27);
    return unshift(h * inverse(UINT64_C(0xbf58476d1ce4e5b9)), 30) - UINT64_C(0x9e3779b97f4a7c15);
}

/* The most keys that a search can read. */
static uint32_t longest_search(const struct keys *keys)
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
    struct keys keys = {.seed = seed};
    for (uint32_t i = 0; i < 2000; i++) {
        assert_true(keys_reserve(&keys, 1));
        keys_insert(&keys, 0, sequence_with_hash_0(i));
    }
    uint32_t longest = longest_search(&keys);
    keys_free(&keys);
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

/* -- Memory for everything but tensors -- */

static uint64_t overhead(struct fixture *f)
{
    struct core_stats stats;
    core_stats(f->rig.core, &stats);
    return stats.overhead_used;
}

static void restart_with(struct fixture *f, uint64_t job_bytes)
{
    struct core_config config = rig_config();
    config.job_bytes = job_bytes;
    rig_free(&f->rig);
    assert_true(rig_init(&f->rig, &config));
}

static void a_job_reserves_its_lists_until_it_is_deleted(void **state)
{
    struct fixture *f = *state;
    restart_with(f, 1 << 20);
    f->spec.rules.world_size = 1000;
    f->spec.rules.quorum = 1;
    rig_create(&f->rig, 0, &f->spec);
    assert_code(rig_last(&f->rig), CODE_OK);
    uint64_t used = overhead(f);
    assert_in_range(used, 1000 * sizeof(struct key), 1 << 20);
    for (uint64_t round = 0; round < 10; round++) {
        assert_code(push_w(f, (uint32_t)round, 1, 1, true), CODE_OK);
        rig_close(&f->rig, 0, "job", round);
        assert_int_equal(overhead(f), used);
    }
    f->spec.job = "larger";
    f->spec.rules.world_size = 10000;
    rig_create(&f->rig, 0, &f->spec);
    assert_code(rig_last(&f->rig), CODE_RESOURCE_EXHAUSTED);
    assert_non_null(strstr(rig_last(&f->rig)->error.message, "--memory"));
    rig_delete(&f->rig, 0, "job");
    rig_advance(&f->rig, 1);
    assert_int_equal(overhead(f), 0);
}

/* A worker that sends very many pushes is refused at last. Another job needs no more than it has
 * reserved, and still works. */
static void keys_of_one_job_leave_memory_for_others(void **state)
{
    struct fixture *f = *state;
    uint64_t sequence = 0;
    restart_with(f, 1 << 20);
    rig_create(&f->rig, 0, &f->spec);
    f->spec.job = "other";
    rig_create(&f->rig, 0, &f->spec);
    while (push_w(f, 0, sequence, 1, false)->error.code == CODE_OK)
        sequence++;
    assert_code(rig_last(&f->rig), CODE_RESOURCE_EXHAUSTED);
    assert_in_range(sequence, 1000, (1 << 20) / sizeof(struct key));
    assert_in_range(overhead(f), 1, 1 << 19);
    struct push_offer offer = *offer_empty(0, 1, true);
    offer.job = "other";
    rig_push(&f->rig, 0, &offer, NULL);
    assert_code(rig_last(&f->rig), CODE_OK);
    rig_close(&f->rig, 0, "job", 0);
    assert_code(push_w(f, 0, 1, 1, false), CODE_OK);
}

/* -- Memory that other jobs need -- */

enum {
    ELEMENTS = 30000
};

static void create_large(struct fixture *f, const char *name)
{
    static const uint64_t shape[] = {ELEMENTS};
    f->nodes[W].shape = shape;
    f->spec.job = name;
    f->spec.rules.world_size = 1;
    f->spec.rules.retain_rounds = 1;
    rig_create(&f->rig, 0, &f->spec);
    assert_code(rig_last(&f->rig), CODE_OK);
}

static struct push_offer large_push(const char *job, uint64_t sequence)
{
    static const uint64_t shape[] = {ELEMENTS};
    static const struct contribution w = {.node = W, .dtype = DTYPE_F32, .shape = shape, .ndim = 1};
    return (struct push_offer){.job = job,
                               .sequence = sequence,
                               .weight = 1,
                               .final = true,
                               .contributions = &w,
                               .n_contributions = 1,
                               .body_bytes = ELEMENTS * sizeof(float)};
}

static enum code play_round(struct fixture *f, const char *job, uint64_t round)
{
    static const float ones[ELEMENTS] = {1};
    struct push_offer offer = large_push(job, round);
    struct pull_offer ask = {.job = job, .has_round = true, .round = round};
    rig_forget(&f->rig);
    rig_push(&f->rig, 0, &offer, ones);
    assert_code(rig_last(&f->rig), CODE_OK);
    rig_pull(&f->rig, 0, &ask);
    return rig_last(&f->rig)->error.code;
}

/* A client that pulls and does not read keeps the sums of rounds that are over. */
static void unread_pulls_stall_no_round(void **state)
{
    struct fixture *f = *state;
    create_large(f, "unread");
    create_large(f, "other");
    f->rig.hold_bodies = true;
    for (uint64_t round = 0; round < 7; round++)
        assert_int_equal(play_round(f, "unread", round), CODE_OK);
    assert_int_equal(play_round(f, "other", 0), CODE_OK);
    assert_true(core_readers_hurry(f->rig.core));
    for (size_t i = 0; i < f->rig.n_viewed; i++)
        rig_end_view(&f->rig, i, EVENT_SENT);
    assert_false(core_readers_hurry(f->rig.core));
}

/* One job has many pushes in front of the other job's only one. */
static void jobs_take_turns_for_staging(void **state)
{
    enum {
        PUSHES = 12
    };
    struct fixture *f = *state;
    create_large(f, "many");
    create_large(f, "one");
    int granted = 0;
    for (int p = 0; p < PUSHES; p++) {
        struct push_offer offer = large_push("many", (uint64_t)p);
        offer.final = false;
        rig_offer(&f->rig, p, &offer);
        granted += f->rig.peers[p].intake.state == INTAKE_GRANTED;
    }
    assert_in_range(granted, 1, PUSHES - 3);
    struct push_offer offer = large_push("one", 0);
    rig_offer(&f->rig, PUSHES, &offer);
    assert_int_equal(f->rig.peers[PUSHES].intake.state, INTAKE_GRANTED);
    offer = large_push("one", 1);
    rig_offer(&f->rig, PUSHES + 1, &offer);
    assert_int_equal(f->rig.peers[PUSHES + 1].intake.state, INTAKE_WAITING);
    for (int p = 0; p < 3; p++) /* the one that is in the eighth for others must fit, too */
        rig_lose(&f->rig, p);
    assert_int_equal(f->rig.peers[PUSHES + 1].intake.state, INTAKE_GRANTED);
}

#define TEST(f) cmocka_unit_test_setup_teardown(f, setup, teardown)

int main(void)
{
    const struct CMUnitTest tests[] = {
        TEST(names_with_similar_hashes_need_few_comparisons),
        TEST(chosen_sequence_numbers_do_not_collide),
        TEST(the_seed_of_the_config_is_used),
        TEST(a_job_reserves_its_lists_until_it_is_deleted),
        TEST(unread_pulls_stall_no_round),
        TEST(jobs_take_turns_for_staging),
        TEST(keys_of_one_job_leave_memory_for_others),
    };
    return cmocka_run_group_tests_name("core: hostile clients", tests, NULL, NULL);
}
