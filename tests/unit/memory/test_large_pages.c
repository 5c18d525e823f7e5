/* The pool on a kernel with pages of 64 KiB, which wrappers of the system calls imitate. */
#include <setjmp.h>
#include <stdarg.h>
#include <stddef.h>
#include <stdint.h>
#include <sys/param.h>
#include <sys/types.h>
#include <unistd.h>

#include <cmocka.h>

#include "memory/pool.h"

#define LARGE_PAGE ((size_t)65536)

long __real_sysconf(int name);
long __wrap_sysconf(int name);
void *__wrap_mmap(void *at, size_t bytes, int protection, int flags, int fd, off_t offset);
int __wrap_munmap(void *at, size_t bytes);
int __wrap_madvise(void *at, size_t bytes, int advice);

static uintptr_t next_address = 7 * LARGE_PAGE; /* the test touches no block */
static size_t mapped_bytes;

long __wrap_sysconf(int name)
{
    return name == _SC_PAGESIZE ? (long)LARGE_PAGE : __real_sysconf(name);
}

void *__wrap_mmap(void *at, size_t bytes, int protection, int flags, int fd, off_t offset)
{
    (void)at, (void)protection, (void)flags, (void)fd, (void)offset;
    const uintptr_t address = next_address;
    next_address += roundup(bytes, LARGE_PAGE);
    mapped_bytes += roundup(bytes, LARGE_PAGE);
    return (void *)address;
}

int __wrap_munmap(void *at, size_t bytes)
{
    assert_int_equal((uintptr_t)at % LARGE_PAGE, 0);
    mapped_bytes -= roundup(bytes, LARGE_PAGE);
    return 0;
}

int __wrap_madvise(void *at, size_t bytes, int advice)
{
    (void)bytes, (void)advice;
    assert_int_equal((uintptr_t)at % LARGE_PAGE, 0);
    return 0;
}

static void a_freed_block_leaves_no_page_mapped(void **state)
{
    (void)state;
    struct pool *pool = &(struct pool){.kept = 0};
    for (uint64_t bytes = POOL_SMALL_BYTES + 1; bytes < 64 << 20; bytes += bytes / 7) {
        void *block = pool_take(pool, bytes);
        assert_true(mapped_bytes >= bytes);
        pool_free_block(block, bytes);
        assert_int_equal(mapped_bytes, 0);
    }
}

int main(void)
{
    const struct CMUnitTest tests[] = {cmocka_unit_test(a_freed_block_leaves_no_page_mapped)};
    return cmocka_run_group_tests_name("base: pool with large pages", tests, NULL, NULL);
}
