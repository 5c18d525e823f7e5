/* What the kernel has counted about the cores that the calling thread may use. */
#pragma once

#include <stdint.h>

/* Sums since the boot, or since the start of the thread. A sum that cannot be read is 0. */
struct core_times {
    /* Idle time of all allowed cores; 0 under a CPU quota, which may forbid their use. */
    uint64_t idle_ns;
    uint64_t running_ns; /* time for which the thread has run */
    uint64_t delayed_ns; /* time in which the thread could run, but had no core */
};

/* Reads some files of /proc, so call it only a few times a second. */
struct core_times cores_read_times(void);
