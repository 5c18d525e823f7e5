#include "allocated.h"

#include <malloc.h>
#include <sys/mman.h>

int64_t allocated;

static void *counted(void *block)
{
    allocated += (int64_t)malloc_usable_size(block);
    return block;
}

WRAP(void *, malloc, (size_t n))
{
    return counted(__real_malloc(n));
}

WRAP(void *, calloc, (size_t n, size_t size))
{
    return counted(__real_calloc(n, size));
}

WRAP(char *, strdup, (const char *text))
{
    return counted(__real_strdup(text));
}

WRAP(void *, realloc, (void *old, size_t n))
{
    allocated -= (int64_t)malloc_usable_size(old);
    return counted(__real_realloc(old, n));
}

WRAP(int, posix_memalign, (void **to, size_t align, size_t n))
{
    return __real_posix_memalign(to, align, n) != 0 || counted(*to) == NULL;
}

WRAP(void, free, (void *block))
{
    allocated -= (int64_t)malloc_usable_size(block);
    __real_free(block);
}

WRAP(void *, mmap, (void *at, size_t n, int rights, int flags, int fd, off_t offset))
{
    allocated += flags & MAP_FIXED ? 0 : (int64_t)n;
    return __real_mmap(at, n, rights, flags, fd, offset);
}

WRAP(int, munmap, (void *at, size_t n))
{
    allocated -= (int64_t)n;
    return __real_munmap(at, n);
}
