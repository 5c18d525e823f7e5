/* malloc() and the others are those of gradfoldd here. */
#include <errno.h>
#include <malloc.h>
#include <pthread.h>
#include <setjmp.h>
#include <stdarg.h>
#include <stdatomic.h>
#include <stddef.h>
#include <stdint.h>
#include <stdio.h>
#include <stdlib.h>
#include <string.h>
#include <sys/mman.h>
#include <sys/param.h>
#include <sys/resource.h>
#include <sys/syscall.h>
#include <time.h>
#include <unistd.h>

#include <cmocka.h>

#include "random.h"

enum {
    KIB = 1 << 10,
    MIB = 1 << 20,
    WARM_MIB = 16,
    SLOTS = 2000,
    THREADS = 4
};

#if defined(__SANITIZE_ADDRESS__) || defined(__SANITIZE_THREAD__)
#define NEEDS_PLAIN_MEMORY() skip() /* sanitizers take memory of their own */
#else
#define NEEDS_PLAIN_MEMORY()
#endif

int getpagesize(void)
{
    return MAX(PAGE_KIB * KIB, (int)sysconf(_SC_PAGESIZE));
}

static _Thread_local unsigned advised;

int madvise(void *address, size_t bytes, int advice)
{
    advised++;
    return (int)syscall(SYS_madvise, address, bytes, advice);
}

/* field 0: addresses, 1: memory */
static size_t process_mib(int field)
{
    size_t pages[2];
    FILE *file = fopen("/proc/self/statm", "re");
    assert_int_equal(fscanf(file, "%zu %zu", &pages[0], &pages[1]), 2);
    fclose(file);
    return pages[field] * (size_t)sysconf(_SC_PAGESIZE) / MIB;
}

static void until_memory_is_at_most(size_t mib)
{
    for (const time_t deadline = time(NULL) + 30; process_mib(1) > mib;)
        assert_true(time(NULL) < deadline);
}

static void *filled(size_t bytes)
{
    void *block = malloc(bytes);
    assert_non_null(block);
    return memset(block, 1, bytes);
}

static bool all_are(const unsigned char *bytes, size_t n, unsigned char value)
{
    return n == 0 || (bytes[0] == value && memcmp(bytes, bytes + 1, n - 1) == 0);
}

struct slot {
    atomic_flag is_taken;
    unsigned char *block;
    size_t bytes;
    unsigned char value;
};

struct player {
    pthread_t thread;
    struct random random;
    struct slot *slots;
};

/* Sizes lie near the borders of classes. Returns false if a block is wrong. */
static bool replace_block(struct slot *s, struct random *r)
{
    const int exponent = random_from(r, 0, random_one_in(r, 40) ? 22 : 14);
    const size_t bytes = (random_below(r, 16) + 1) * (UINT64_C(1) << exponent) / 4 +
                         random_below(r, 3) + (exponent < 2) - 1;
    const size_t alignment = (size_t)16 << random_below(r, 9);
    bool is_right = all_are(s->block, s->bytes, s->value);
    const uint64_t way = random_below(r, 4);
    if (way > 0)
        free(s->block);
    if (way == 0) {
        s->block = realloc(s->block, bytes);
        is_right &= all_are(s->block, MIN(bytes, s->bytes), s->value);
    } else if (way == 1) {
        s->block = calloc(bytes, 1);
        is_right &= all_are(s->block, bytes, 0);
    } else if (way == 2) {
        is_right &= posix_memalign((void **)&s->block, alignment, bytes) == 0 &&
                    (uintptr_t)s->block % alignment == 0;
    } else {
        s->block = malloc(bytes);
    }
    s->bytes = malloc_usable_size(s->block);
    s->value = (unsigned char)random_from(r, 1, 255);
    if (s->block != NULL)
        memset(s->block, s->value, s->bytes);
    return is_right && s->bytes >= bytes && (uintptr_t)s->block % 16 == 0;
}

/* Returns NULL if a block was wrong. */
static void *play(void *ctx)
{
    struct player *p = ctx;
    for (int i = 0; i < 15000; i++) {
        struct slot *s = &p->slots[random_below(&p->random, SLOTS)];
        if (atomic_flag_test_and_set(&s->is_taken))
            continue;
        if (!replace_block(s, &p->random))
            return NULL;
        atomic_flag_clear(&s->is_taken);
    }
    return p;
}

static void blocks_keep_their_bytes_while_threads_pass_them_on(void **state)
{
    (void)state;
    struct slot *slots = calloc(SLOTS, sizeof *slots);
    struct player players[THREADS];
    void *results[THREADS];
    const size_t before = process_mib(1);
    for (unsigned i = 0; i < THREADS; i++) {
        players[i] = (struct player){.random = random_seeded(i), .slots = slots};
        assert_int_equal(pthread_create(&players[i].thread, NULL, play, &players[i]), 0);
    }
    for (unsigned i = 0; i < THREADS; i++)
        pthread_join(players[i].thread, &results[i]);
    for (unsigned i = 0; i < THREADS; i++)
        assert_non_null(results[i]);
    for (unsigned i = 0; i < SLOTS; i++)
        free(slots[i].block);
    free(slots);
    NEEDS_PLAIN_MEMORY();
    until_memory_is_at_most(before + WARM_MIB + 8);
}

static void large_blocks_keep_their_bytes_when_their_size_changes(void **state)
{
    (void)state;
    const size_t sizes[] = {7 * MIB, 9 * MIB, 40 * MIB, 70 * MIB, 11 * MIB, MIB};
    unsigned char *block = NULL;
    for (unsigned char i = 0; i < sizeof sizes / sizeof *sizes; i++) {
        assert_non_null(block = realloc(block, sizes[i]));
        assert_in_range(malloc_usable_size(block), sizes[i], sizes[i] / 4 * 5);
        assert_true(i == 0 || all_are(block, MIN(sizes[i], sizes[i - 1]), i));
        memset(block, i + 1, malloc_usable_size(block));
    }
    free(block);
}

/* With the C library, each small block keeps a page: 117 MiB. */
static void small_blocks_between_large_ones_share_their_pages(void **state)
{
    (void)state;
    NEEDS_PLAIN_MEMORY();
    enum {
        N = 30000
    };
    static void *small[N], *large[N];
    const size_t before = process_mib(1);
    for (size_t i = 0; i < N; i++) {
        large[i] = filled(6000);
        small[i] = filled(100);
    }
    for (size_t i = 0; i < N; i++)
        free(large[i]);
    until_memory_is_at_most(before + WARM_MIB + 8);
    for (size_t i = 0; i < N; i++)
        free(small[i]);
}

static void blocks_of_a_new_size_get_the_memory_of_freed_ones_at_once(void **state)
{
    (void)state;
    NEEDS_PLAIN_MEMORY();
    static void *blocks[32 * MIB / 256];
    const size_t before = process_mib(1);
    for (size_t bytes = 256; bytes <= 32 * MIB; bytes *= 2) {
        for (size_t i = 0; i < 32 * MIB / bytes; i++)
            blocks[i] = filled(bytes);
        assert_in_range(process_mib(1), 0, before + 32 + WARM_MIB + 8);
        for (size_t i = 0; i < 32 * MIB / bytes; i++)
            free(blocks[i]);
    }
}

/* The caller may hold a mutex, and each span is a system call. The thread does the rest. */
static void one_call_gives_few_spans_back(void **state)
{
    (void)state;
    NEEDS_PLAIN_MEMORY();
    static void *blocks[KIB];
    const size_t before = process_mib(1);
    for (size_t i = 0; i < KIB; i++)
        blocks[i] = filled(64 * KIB);
    for (size_t i = 0; i < KIB; i++)
        free(blocks[i]);
    advised = 0;
    free(malloc(64 * MIB));
    assert_in_range(advised, 0, 64);
    until_memory_is_at_most(before + WARM_MIB + 8);
}

static void freed_places_of_a_page_are_used_again(void **state)
{
    (void)state;
    NEEDS_PLAIN_MEMORY();
    static void *blocks[64 * KIB];
    for (size_t i = 0; i < 64 * KIB; i++)
        blocks[i] = filled(KIB);
    const size_t before = process_mib(1);
    for (size_t i = 0; i < 64 * KIB; i += 2)
        free(blocks[i]);
    for (size_t i = 0; i < 64 * KIB; i += 2)
        blocks[i] = filled(KIB);
    assert_in_range(process_mib(1), 0, before + 2);
    for (size_t i = 0; i < 64 * KIB; i++)
        free(blocks[i]);
}

/* The system does not take locked pages. Accumulators rely on the zeros. */
static void calloc_gives_zeros_in_locked_memory(void **state)
{
    (void)state;
    NEEDS_PLAIN_MEMORY();
    static unsigned char *blocks[KIB];
    for (size_t i = 0; i < KIB; i++)
        blocks[i] = filled(64 * KIB);
    assert_int_equal(mlock(blocks[0], 4096), 0);
    const size_t peak = process_mib(1);
    for (size_t i = 0; i < KIB; i++)
        free(blocks[i]);
    until_memory_is_at_most(peak - 32);
    for (size_t i = 0; i < KIB; i++)
        assert_true(all_are(blocks[i] = calloc(64, KIB), 64 * KIB, 0));
    for (size_t i = 0; i < KIB; i++)
        free(blocks[i]);
    munlockall();
}

static void without_memory_the_result_is_null_and_old_blocks_stay(void **state)
{
    (void)state;
    NEEDS_PLAIN_MEMORY();
    static void *blocks[KIB];
    volatile size_t huge = SIZE_MAX; /* the compiler would warn */
    unsigned char *volatile old = filled(100);
    struct rlimit limit;
    size_t n = 0;
    assert_null(malloc(huge));
    assert_null(malloc(huge / 4));
    assert_null(calloc(huge / 2 + 2, 2));
    assert_null(realloc(old, huge));
    assert_int_equal(posix_memalign(&blocks[0], MIB, 1), ENOMEM);
    getrlimit(RLIMIT_AS, &limit);
    setrlimit(RLIMIT_AS, &(struct rlimit){(process_mib(0) + 8) * MIB, limit.rlim_max});
    errno = 0;
    while (n < KIB && (blocks[n] = malloc(7 * MIB)) != NULL)
        n++;
    const int error = errno;
    setrlimit(RLIMIT_AS, &limit);
    assert_int_equal(error, ENOMEM);
    assert_true(all_are(old, 100, 1));
    free(filled(7 * MIB));
    while (n > 0)
        free(blocks[--n]);
    free(old);
}

int main(void)
{
    const struct CMUnitTest tests[] = {
        cmocka_unit_test(blocks_of_a_new_size_get_the_memory_of_freed_ones_at_once),
        cmocka_unit_test(blocks_keep_their_bytes_while_threads_pass_them_on),
        cmocka_unit_test(large_blocks_keep_their_bytes_when_their_size_changes),
        cmocka_unit_test(small_blocks_between_large_ones_share_their_pages),
        cmocka_unit_test(one_call_gives_few_spans_back),
        cmocka_unit_test(freed_places_of_a_page_are_used_again),
        cmocka_unit_test(calloc_gives_zeros_in_locked_memory),
        cmocka_unit_test(without_memory_the_result_is_null_and_old_blocks_stay),
    };
    return cmocka_run_group_tests(tests, NULL, NULL);
}
