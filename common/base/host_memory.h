/* How much memory the machine, or the container of this process, has and uses. */
#pragma once

#include <stdbool.h>
#include <stdint.h>

struct host_memory {
    uint64_t limit_bytes;
    uint64_t used_bytes; /* by all processes under the limit, without what the kernel can reclaim */
    /* The control group that sets the limit, as a number that is equal for all its processes.
     * 0: the limit is the machine's memory. */
    uint64_t group_id;
};

struct host_memory host_memory_read(void);

/* The smallest limit of the process's control group and of those around it, such as MemoryMax= of a
 * service. groups: /proc/self/cgroup. root: /sys/fs/cgroup. The limit UINT64_MAX: there is none. */
struct host_memory control_group_memory(const char *groups, const char *root);

/* The resident memory of this process that no file backs, and that it does not share. */
uint64_t process_private_bytes(void);
