#include "base/host_memory.h"

#include <limits.h>
#include <stdio.h>
#include <stdlib.h>
#include <string.h>
#include <sys/stat.h>
#include <unistd.h>

/* The names that differ between the two versions of control groups. */
struct group_version {
    const char *mount; /* below /sys/fs/cgroup */
    const char *limit_file;
    const char *private_field, *shared_field; /* in memory.stat */
};

static const struct group_version version_1 = {"/memory", "memory.limit_in_bytes", "total_rss ",
                                               "total_shmem "};
static const struct group_version version_2 = {"", "memory.max", "anon ", "shmem "};

/* Returns the number behind `field` at the beginning of a line, or 0 if there is none. */
static uint64_t number_in_file(const char *path, const char *field)
{
    char line[256];
    uint64_t number = 0;
    FILE *file = fopen(path, "re");
    if (file == NULL)
        return 0;
    while (number == 0 && fgets(line, sizeof line, file) != NULL)
        if (strncmp(line, field, strlen(field)) == 0)
            number = strtoull(line + strlen(field), NULL, 10);
    fclose(file);
    return number;
}

/* Replaces `least` if the group in this folder has a smaller limit. */
static void consider_group(const char *folder, const struct group_version *version,
                           struct host_memory *least)
{
    char path[3 * PATH_MAX];
    struct stat status;
    snprintf(path, sizeof path, "%s/%s", folder, version->limit_file);
    const uint64_t limit = number_in_file(path, ""); /* "max" gives 0 */
    if (limit == 0 || limit >= least->limit_bytes)
        return;
    least->limit_bytes = limit;
    least->group_id = stat(path, &status) == 0 ? status.st_ino : 1;
    snprintf(path, sizeof path, "%s/memory.stat", folder);
    least->used_bytes = number_in_file(path, version->private_field);
    least->used_bytes += number_in_file(path, version->shared_field);
}

/* Walks from the group up to the root. Inside a container, the root is the container's group. */
static void consider_ancestors(const char *root, char *group, const struct group_version *version,
                               struct host_memory *least)
{
    char folder[2 * PATH_MAX];
    for (char *end = group + strcspn(group, "\n"); end != NULL; end = strrchr(group, '/')) {
        *end = '\0';
        snprintf(folder, sizeof folder, "%s%s%s", root, version->mount, group);
        consider_group(folder, version, least);
    }
}

struct host_memory control_group_memory(const char *groups, const char *root)
{
    char line[PATH_MAX];
    struct host_memory least = {.limit_bytes = UINT64_MAX};
    FILE *file = fopen(groups, "re");
    if (file == NULL)
        return least;
    while (fgets(line, sizeof line, file) != NULL) {
        if (strncmp(line, "0::/", 4) == 0)
            consider_ancestors(root, strchr(line, '/'), &version_2, &least);
        else if (strstr(line, ":memory:/") != NULL)
            consider_ancestors(root, strchr(line, '/'), &version_1, &least);
    }
    fclose(file);
    return least;
}

struct host_memory host_memory_read(void)
{
    const struct host_memory group = control_group_memory("/proc/self/cgroup", "/sys/fs/cgroup");
    const long pages = sysconf(_SC_PHYS_PAGES), page = sysconf(_SC_PAGESIZE);
    const uint64_t total =
        pages > 0 && page > 0 ? (uint64_t)pages * (uint64_t)page : UINT64_C(1) << 30;
    if (group.limit_bytes < total)
        return group;
    const uint64_t available = number_in_file("/proc/meminfo", "MemAvailable:") << 10;
    const bool is_known = available > 0 && available <= total;
    return (struct host_memory){.limit_bytes = total,
                                .used_bytes = is_known ? total - available : 0};
}

uint64_t process_private_bytes(void)
{
    return number_in_file("/proc/self/status", "RssAnon:") << 10;
}
