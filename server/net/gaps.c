#include "net/gaps.h"

#include <fcntl.h>
#include <inttypes.h>
#include <malloc.h>
#include <stdbool.h>
#include <stdio.h>
#include <unistd.h>
#include <uv.h>

enum {
    CHECK_MS = 20,
    REST_FACTOR = 10, /* many gaps take long, and all threads can wait for that */
    GROWTH_BYTES = 16 << 20
};

void gaps_init(struct gaps *gaps)
{
    *gaps = (struct gaps){.statm = open("/proc/self/statm", O_RDONLY | O_CLOEXEC)};
}

void gaps_free(struct gaps *gaps)
{
    if (gaps->statm >= 0)
        close(gaps->statm);
}

/* Without /proc, returns a size that makes each check release the gaps. */
static uint64_t private_bytes(const struct gaps *gaps)
{
    char text[128] = "";
    uint64_t resident, shared;
    if (pread(gaps->statm, text, sizeof text - 1, 0) <= 0 ||
        sscanf(text, "%*u %" SCNu64 " %" SCNu64, &resident, &shared) != 2)
        return gaps->least_bytes + GROWTH_BYTES;
    return (resident - shared) * (uint64_t)getpagesize();
}

void gaps_release(struct gaps *gaps, uint64_t now_ms)
{
    uint64_t due_ms = gaps == NULL ? UINT64_MAX : atomic_load(&gaps->due_ms);
    if (now_ms < due_ms || !atomic_compare_exchange_strong(&gaps->due_ms, &due_ms, UINT64_MAX))
        return;
    const uint64_t bytes = private_bytes(gaps), began_ns = uv_hrtime();
    const bool has_grown = bytes >= gaps->least_bytes + GROWTH_BYTES;
    if (has_grown)
        malloc_trim(0);
    if (has_grown || bytes < gaps->least_bytes)
        gaps->least_bytes = has_grown ? private_bytes(gaps) : bytes;
    const uint64_t took_ms = (uv_hrtime() - began_ns) / 1000000;
    atomic_store(&gaps->due_ms, now_ms + CHECK_MS + REST_FACTOR * took_ms);
}
