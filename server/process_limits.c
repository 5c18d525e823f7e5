#include "process_limits.h"

#include <inttypes.h>
#include <stdio.h>
#include <stdlib.h>
#include <sys/param.h>
#include <sys/resource.h>
#include <unistd.h>

#include "core/limits.h"
#include "root.h"
#include "store/state_log.h"

enum {
    SPARE_DESCRIPTORS = 416, /* descriptors kept for unknown and refused clients, HTTP and files */
    OWN_DESCRIPTORS = 24,    /* the files and listeners of a server without clients */
    LOOP_DESCRIPTORS = 4,    /* what libuv opens for each loop */
    DEFAULT_STACK_BYTES = 8 << 20, /* libuv's threads have at most this without a limit of stacks */
    HEAP_BYTES = 16 << 20          /* for libraries, the log and the admin interface */
};

/* Gives half of the free descriptors to connections. */
static uint64_t connections_with_few_descriptors(const struct server_options *o, uint64_t usable)
{
    const uint64_t own = OWN_DESCRIPTORS + o->n_listen + LOOP_DESCRIPTORS * o->io_threads;
    return usable > own + 2 ? MIN((usable - own) / 2, SPARE_DESCRIPTORS) : 1;
}

void process_limits_fit_descriptors(struct server_options *options, struct log *log)
{
    struct rlimit limit;
    uint64_t wanted = options->max_connections + SPARE_DESCRIPTORS;
    wanted += wanted / (DESCRIPTORS_PER_SEGMENT - 1);
    /* Clients can open the maximum number of connections at once. */
    const uint64_t ample = wanted + UINT64_C(4) * SPARE_DESCRIPTORS + options->answered_places;
    if (getrlimit(RLIMIT_NOFILE, &limit) != 0 || limit.rlim_cur >= ample)
        return;
    limit.rlim_cur = limit.rlim_max < ample ? limit.rlim_max : ample;
    setrlimit(RLIMIT_NOFILE, &limit);
    if (getrlimit(RLIMIT_NOFILE, &limit) != 0 || limit.rlim_cur >= ample)
        return;
    /* Handshakes keep their minimum of descriptors, unless that is half of all descriptors. */
    const uint64_t usable = limit.rlim_cur - limit.rlim_cur / DESCRIPTORS_PER_SEGMENT;
    const uint64_t with_places = 2 * SPARE_DESCRIPTORS + LIMIT_ANSWERED / 2;
    options->answered_places = usable > 2 * with_places ? LIMIT_ANSWERED / 2 : 0;
    const uint64_t spare = options->answered_places > 0 ? with_places : SPARE_DESCRIPTORS;
    const uint64_t possible =
        usable > 2 * spare ? usable - spare : connections_with_few_descriptors(options, usable);
    if (possible >= options->max_connections)
        return;
    log_warn(log, LOG_GROUP_SERVER,
             "the hard limit of file descriptors allows fewer connections than wanted: raise "
             "'ulimit -Hn', or LimitNOFILE of systemd",
             LOG_UINT("limit", limit.rlim_cur), LOG_UINT("wanted", options->max_connections),
             LOG_UINT("possible", possible));
    options->lacks_descriptors = true;
    options->max_connections = possible;
}

/* RLIM_INFINITY: there is none. */
static uint64_t soft_limit(int resource)
{
    struct rlimit limit = {.rlim_cur = RLIM_INFINITY};
    getrlimit(resource, &limit);
    return limit.rlim_cur;
}

/* The address space that the process has now. */
static uint64_t mapped_bytes(void)
{
    char pages[32] = "";
    FILE *file = fopen("/proc/self/statm", "re");
    if (file != NULL) {
        (void)!fgets(pages, sizeof pages, file);
        fclose(file);
    }
    return strtoull(pages, NULL, 10) * (uint64_t)sysconf(_SC_PAGESIZE);
}

enum code process_limits_fit_memory(struct server_options *o, struct error *error)
{
    const uint64_t limit = MIN(soft_limit(RLIMIT_AS), soft_limit(RLIMIT_DATA));
    if (limit == RLIM_INFINITY)
        return CODE_OK;
    const bool has_state = o->state_is_default || o->state_dir[0] != '\0';
    const uint64_t stack_limit = soft_limit(RLIMIT_STACK);
    const uint64_t stack = stack_limit == RLIM_INFINITY ? DEFAULT_STACK_BYTES : stack_limit;
    const uint64_t threads = o->threads + o->io_threads + (has_state ? WRITERS : 0);
    const uint64_t own = mapped_bytes() + threads * MAX(stack, DEFAULT_STACK_BYTES) + HEAP_BYTES;
    const uint64_t needed = own + 2 * MEMORY_BYTES_MIN;
    if (limit < needed)
        return error_set(error, CODE_RESOURCE_EXHAUSTED,
                         "%" PRIu64 " threads and the smallest --memory need %" PRIu64
                         " MiB of address space, and the limit is %" PRIu64
                         " MiB. Raise 'ulimit -v' and 'ulimit -d', or lower --threads",
                         threads, needed >> 20, limit >> 20);
    /* One eighth is for shared buffers, and one for blocks that are rounded up or kept. */
    const uint64_t eighth = (limit - own) / 8;
    o->log_address_bytes = has_state ? MIN(2 * eighth, 2 * STATE_LOG_BYTES_MAX) : 0;
    const uint64_t possible = 6 * eighth - o->log_address_bytes;
    o->lacks_addresses = o->job_bytes + o->connection_bytes > possible;
    if (o->lacks_addresses)
        options_divide_memory(o, possible);
    o->shared_bytes = MIN(o->shared_bytes, eighth + possible - MIN(o->job_bytes, possible));
    return CODE_OK;
}
