#include "link/no_inherit.h"

#include <pthread.h>
#include <stdint.h>
#include <sys/mman.h>

/* The list of regions and its lock are global, because the handlers of fork() get no argument. */
static pthread_mutex_t regions_lock = PTHREAD_MUTEX_INITIALIZER;
static struct list regions = {&regions, &regions};

static void regions_acquire(void)
{
    pthread_mutex_lock(&regions_lock);
}

static void regions_release(void)
{
    pthread_mutex_unlock(&regions_lock);
}

/* Unlike mprotect(), a new mapping does not keep the memory alive after the parent has freed it. */
static void regions_replace_in_child(void)
{
    list_each (entry, &regions) {
        const struct no_inherit *region = list_entry(entry, struct no_inherit, entry);
        const int flags = MAP_FIXED | MAP_PRIVATE | MAP_ANONYMOUS | MAP_NORESERVE;
        if (mmap(region->data, region->bytes, PROT_NONE, flags, -1, 0) == MAP_FAILED)
            mprotect(region->data, region->bytes, PROT_NONE);
    }
    regions_release();
}

/* Runs when the library is loaded. Later, another thread could be within fork() already, and its
 * child would inherit a lock that nobody releases. */
__attribute__((constructor)) static void regions_watch_forks(void)
{
    pthread_atfork(regions_acquire, regions_release, regions_replace_in_child);
}

void no_inherit_add(struct no_inherit *region, const void *data, size_t bytes)
{
    *region = (struct no_inherit){.data = (void *)(uintptr_t)data, .bytes = bytes};
    regions_acquire();
    list_append(&regions, &region->entry);
    regions_release();
}

void no_inherit_remove(struct no_inherit *region)
{
    regions_acquire();
    list_remove(&region->entry);
    regions_release();
}
