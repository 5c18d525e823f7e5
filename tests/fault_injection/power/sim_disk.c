#include "sim_disk.h"

#include <errno.h>
#include <stdlib.h>
#include <string.h>

#include "base/must.h"
#include "gradfoldd.h"

enum {
    SECTOR = 512
};

struct sector_write {
    uint64_t sector;
    unsigned char data[SECTOR];
};

struct sim_file {
    unsigned char *seen, *safe;
    uint64_t seen_bytes, safe_bytes, capacity;
    struct sector_write *writes; /* that are not safe, in their order */
    size_t n_writes, writes_capacity;
    size_t n_syncing; /* the first writes, which the running sync makes safe */
};

struct disk {
    struct sim_file files[DISK_FILES];
    bool tensors_named;  /* the name of the file is safe */
    bool renamed;        /* the new log has its name, but that is not safe */
    struct sim_file old; /* the earlier log, while `renamed` */
    uint64_t operations_left;
    bool lost, full;
    uint64_t random;
    void (*others)(void *ctx);
    void *ctx;
};

static struct disk sim;

static void file_reset(struct sim_file *f)
{
    free(f->seen);
    free(f->safe);
    free(f->writes);
    *f = (struct sim_file){.capacity = 0};
}

void sim_disk_reset(uint64_t seed)
{
    for (int i = 0; i < DISK_FILES; i++)
        file_reset(&sim.files[i]);
    file_reset(&sim.old);
    sim = (struct disk){.random = seed};
}

void sim_disk_lose_at(uint64_t operations)
{
    sim.operations_left = operations;
}

bool sim_disk_is_lost(void)
{
    return sim.lost;
}

void sim_disk_set_full(bool full)
{
    sim.full = full;
}

void sim_disk_on_sync(void (*others)(void *ctx), void *ctx)
{
    sim.others = others;
    sim.ctx = ctx;
}

static bool one_in(uint64_t n)
{
    return random_below(&sim.random, n) == 0;
}

/* Counts an operation. Returns true if power is lost. */
static bool power_fails(void)
{
    sim.lost |= sim.operations_left > 0 && --sim.operations_left == 0;
    return sim.lost;
}

/* -- Files -- */

static void file_grow(struct sim_file *f, uint64_t bytes)
{
    if (bytes > f->capacity) {
        uint64_t capacity = 2 * bytes + SECTOR;
        f->seen = realloc(f->seen, capacity);
        f->safe = realloc(f->safe, capacity);
        must(f->seen != NULL && f->safe != NULL);
        memset(f->seen + f->capacity, 0, capacity - f->capacity);
        memset(f->safe + f->capacity, 0, capacity - f->capacity);
        f->capacity = capacity;
    }
}

static void remember_sector(struct sim_file *f, uint64_t sector)
{
    if (f->n_writes == f->writes_capacity) {
        f->writes_capacity = 2 * f->writes_capacity + 64;
        f->writes = realloc(f->writes, f->writes_capacity * sizeof *f->writes);
        must(f->writes != NULL);
    }
    struct sector_write *w = &f->writes[f->n_writes++];
    w->sector = sector;
    memcpy(w->data, f->seen + sector * SECTOR, SECTOR);
}

/* `n` bytes of the write reach the disk. */
static void make_safe(struct sim_file *f, const struct sector_write *w, size_t n)
{
    uint64_t end = (w->sector + 1) * SECTOR;
    memcpy(f->safe + w->sector * SECTOR, w->data, n);
    if (end > f->safe_bytes)
        f->safe_bytes = end < f->seen_bytes ? end : f->seen_bytes;
}

static void file_lose_power(struct sim_file *f)
{
    uint64_t kept_percent = one_in(3) ? 0 : one_in(2) ? 100 : random_below(&sim.random, 100);
    for (size_t i = 0; i < f->n_writes; i++) {
        struct sector_write *w = &f->writes[i];
        if (random_below(&sim.random, 100) >= kept_percent)
            continue;
        if (one_in(20))
            memset(w->data, 0, SECTOR);
        else if (one_in(20))
            memset(w->data + random_below(&sim.random, SECTOR / 2), (int)i | 1, SECTOR / 2);
        make_safe(f, w, one_in(20) ? random_below(&sim.random, SECTOR) : SECTOR);
    }
    f->n_writes = 0;
    f->seen_bytes = f->safe_bytes;
    if (f->capacity > 0)
        memcpy(f->seen, f->safe, f->capacity);
}

void sim_disk_restart(void)
{
    if (sim.renamed && one_in(2)) { /* the rename is lost */
        struct sim_file new = sim.files[DISK_LOG];
        sim.files[DISK_LOG] = sim.old;
        sim.old = new;
    }
    file_reset(&sim.old);
    file_reset(&sim.files[DISK_NEW_LOG]);
    if (!sim.tensors_named && one_in(2))
        file_reset(&sim.files[DISK_TENSORS]);
    for (int i = 0; i < DISK_FILES; i++)
        file_lose_power(&sim.files[i]);
    sim.lost = sim.renamed = sim.full = false;
    sim.operations_left = 0;
}

/* -- store/disk.h -- */

int disk_open(int folder, bool lazy, struct disk **disk)
{
    (void)lazy;
    (void)folder;
    *disk = &sim;
    return 0;
}

void disk_close(struct disk *disk)
{
    (void)disk;
}

uint64_t disk_bytes(const struct disk *d, enum disk_file file)
{
    return d->files[file].seen_bytes;
}

uint64_t disk_free_bytes(const struct disk *d)
{
    return d->full ? 0 : UINT64_MAX;
}

int disk_read(struct disk *d, enum disk_file file, uint64_t at, void *to, uint64_t bytes)
{
    const struct sim_file *f = &d->files[file];
    if (power_fails())
        return EIO;
    if (at > f->seen_bytes || bytes > f->seen_bytes - at)
        return ENODATA;
    memcpy(to, f->seen + at, bytes);
    return 0;
}

int disk_write(struct disk *d, enum disk_file file, uint64_t at, const void *from, uint64_t bytes)
{
    struct sim_file *f = &d->files[file];
    if (d->lost || (power_fails() && one_in(2)))
        return EIO;
    if (at + bytes > f->seen_bytes && d->full)
        return ENOSPC;
    if (bytes == 0)
        return 0;
    file_grow(f, (at + bytes + SECTOR - 1) / SECTOR * SECTOR);
    memcpy(f->seen + at, from, bytes);
    if (at + bytes > f->seen_bytes)
        f->seen_bytes = at + bytes;
    for (uint64_t sector = at / SECTOR; sector * SECTOR < at + bytes; sector++)
        remember_sector(f, sector);
    return d->lost ? EIO : 0;
}

int disk_sync(struct disk *d, enum disk_file file)
{
    struct sim_file *f = &d->files[file];
    f->n_syncing = f->n_writes;
    void (*others)(void *ctx) = d->others;
    if (power_fails())
        return EIO;
    d->others = NULL;
    if (others != NULL)
        others(d->ctx);
    d->others = others;
    if (d->lost)
        return EIO;
    const size_t n = f->n_syncing;
    for (size_t i = 0; i < n; i++)
        make_safe(f, &f->writes[i], SECTOR);
    f->n_writes -= n;
    f->n_syncing = 0; /* this sync may have run in the middle of another one */
    if (n > 0)
        memmove(f->writes, f->writes + n, f->n_writes * sizeof *f->writes);
    return 0;
}

int disk_create_log(struct disk *d)
{
    if (power_fails())
        return EIO;
    file_reset(&d->files[DISK_NEW_LOG]);
    return 0;
}

int disk_replace_log(struct disk *d)
{
    if (power_fails())
        return EIO;
    d->old = d->files[DISK_LOG];
    d->files[DISK_LOG] = d->files[DISK_NEW_LOG];
    d->files[DISK_NEW_LOG] = (struct sim_file){.capacity = 0};
    d->renamed = true;
    if (power_fails())
        return EIO;
    d->renamed = false;
    d->tensors_named = true;
    file_reset(&d->old);
    return 0;
}

void disk_punch(struct disk *d, enum disk_file file, uint64_t at, uint64_t bytes)
{
    struct sim_file *f = &d->files[file];
    for (uint64_t i = at; !d->lost && i < at + bytes && i < f->seen_bytes; i++)
        f->seen[i] = f->safe[i] = 0;
}

void disk_allocate(struct disk *, enum disk_file, uint64_t, uint64_t)
{
    /* As on a file system that copies on write, later writes can still lack space. */
}

bool disk_log_is_replaced(const struct disk *)
{
    return false;
}

void disk_trim(struct disk *d, enum disk_file file, uint64_t bytes)
{
    struct sim_file *f = &d->files[file];
    if (d->lost || bytes >= f->seen_bytes)
        return;
    memset(f->seen + bytes, 0, f->seen_bytes - bytes);
    if (bytes < f->safe_bytes) {
        memset(f->safe + bytes, 0, f->safe_bytes - bytes);
        f->safe_bytes = bytes;
    }
    f->seen_bytes = bytes;
    size_t n = 0;
    const size_t n_syncing = f->n_syncing;
    for (size_t i = 0; i < f->n_writes; i++)
        if (f->writes[i].sector * SECTOR < bytes)
            f->writes[n++] = f->writes[i];
        else
            f->n_syncing -= i < n_syncing;
    f->n_writes = n;
}
