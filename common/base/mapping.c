#include "base/mapping.h"

#include <errno.h>
#include <fcntl.h>
#include <inttypes.h>
#include <linux/magic.h>
#include <stdlib.h>
#include <sys/mman.h>
#include <sys/stat.h>
#include <sys/vfs.h>
#include <unistd.h>

/* Seals cannot be removed. So once the seal is seen, the memory cannot become smaller than the
 * size that is read after it. */
enum code mapping_check(int fd, uint64_t bytes, struct error *error)
{
    struct statfs fs;
    struct stat file;
    int seals = fcntl(fd, F_GET_SEALS);
    if (bytes == 0)
        return error_set(error, CODE_INVALID_ARGUMENT, "the size must be at least 1 byte");
    /* hugetlbfs is refused: without free huge pages, reading would raise SIGBUS. */
    if (seals < 0 || fstatfs(fd, &fs) != 0 || fs.f_type != TMPFS_MAGIC)
        return error_set(error, CODE_INVALID_ARGUMENT,
                         "the descriptor must be a memfd without MFD_HUGETLB");
    if ((seals & F_SEAL_SHRINK) == 0 && (fcntl(fd, F_GETFL) & O_ACCMODE) != O_RDONLY)
        return error_set(error, CODE_INVALID_ARGUMENT,
                         "the memfd must have the seal F_SEAL_SHRINK");
    if (fstat(fd, &file) != 0 || file.st_size < 0 || (uint64_t)file.st_size < bytes)
        return error_set(error, CODE_INVALID_ARGUMENT, "the memfd has fewer than %" PRIu64 " bytes",
                         bytes);
    return CODE_OK;
}

/* Without MAP_POPULATE, which takes seconds for gigabytes and blocks all other mmap() calls. NULL:
 * see errno. */
static struct mapping *mapping_of(int fd, uint64_t bytes, int flags)
{
    void *data = mmap(NULL, bytes, PROT_READ, flags, fd, 0);
    if (data == MAP_FAILED)
        return NULL;
    struct mapping *m = calloc(1, sizeof *m);
    if (m == NULL) {
        munmap(data, bytes);
        return NULL;
    }
    m->data = data;
    m->bytes = bytes;
    atomic_init(&m->refs, 1);
    return m;
}

struct mapping *mapping_make(uint64_t bytes, int *fd)
{
    struct mapping *mapping = NULL;
    int made = memfd_create("gradfold-buffer", MFD_CLOEXEC | MFD_ALLOW_SEALING);
    if (made < 0)
        return NULL;
    if (ftruncate(made, (off_t)bytes) == 0 &&
        fcntl(made, F_ADD_SEALS, F_SEAL_SHRINK | F_SEAL_GROW | F_SEAL_SEAL) == 0)
        mapping = mapping_of(made, bytes, MAP_SHARED);
    if (mapping != NULL)
        *fd = made;
    else
        close(made);
    return mapping;
}

enum code mapping_of_file(int fd, uint64_t bytes, struct mapping **mapping, struct error *error)
{
    enum code code = mapping_check(fd, bytes, error);
    if (code != CODE_OK)
        return code;
    *mapping = mapping_of(fd, bytes, MAP_PRIVATE);
    if (*mapping != NULL)
        return CODE_OK;
    bool forbidden = errno == EACCES || errno == EPERM;
    return error_set(error, forbidden ? CODE_INVALID_ARGUMENT : CODE_RESOURCE_EXHAUSTED,
                     forbidden ? "the memfd cannot be read"
                               : "there is no memory to map %" PRIu64 " bytes",
                     bytes);
}

void mapping_ref(struct mapping *mapping)
{
    atomic_fetch_add_explicit(&mapping->refs, 1, memory_order_relaxed);
}

void mapping_unref(struct mapping *mapping)
{
    /* acq_rel: the reads of other threads are over before the memory is unmapped. */
    if (mapping == NULL || atomic_fetch_sub_explicit(&mapping->refs, 1, memory_order_acq_rel) > 1)
        return;
    munmap((void *)(uintptr_t)mapping->data, mapping->bytes);
    if (mapping->all_bytes != NULL)
        atomic_fetch_sub(mapping->all_bytes, mapping->bytes);
    if (mapping->all_mappings != NULL)
        atomic_fetch_sub(mapping->all_mappings, 1);
    free(mapping);
}

bool mapping_holds(const struct mapping *mapping, uint64_t offset, uint64_t bytes)
{
    return offset <= mapping->bytes && bytes <= mapping->bytes - offset;
}
