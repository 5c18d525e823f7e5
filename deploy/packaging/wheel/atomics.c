/* Debian's libuv for aarch64 calls a helper of GCC's runtime library, which Zig's does not have. */
#include <stdint.h>

uint32_t __aarch64_cas4_sync(uint32_t expected, uint32_t desired, uint32_t *at)
{
    __atomic_compare_exchange_n(at, &expected, desired, 0, __ATOMIC_SEQ_CST, __ATOMIC_SEQ_CST);
    __atomic_thread_fence(__ATOMIC_SEQ_CST); /* "sync" promises a full barrier */
    return expected;
}
