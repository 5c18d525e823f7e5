/* A simulated disk for store/disk.h. There is one, because the linker takes these functions instead
 * of those in store/disk.c.
 *
 * A file has two contents: what a reader sees, and what is safe. A write changes the first one. Its
 * sectors of 512 bytes become safe with the next sync that begins later. When power is lost, any of
 * the other sectors can be written, left alone, torn, zero or garbage. A name that was not synced
 * can be there or not. */
#pragma once

#include "store/disk.h"

/* Forgets all files. */
void sim_disk_reset(uint64_t seed);

/* Power is lost at the n-th operation from now on. 0: never. */
void sim_disk_lose_at(uint64_t operations);

/* True after power was lost: all operations fail. */
bool sim_disk_is_lost(void);

/* Decides what is on the disk after the loss, and makes it usable again. */
void sim_disk_restart(void);

/* No file can grow while the disk is full. */
void sim_disk_set_full(bool full);

/* Called in the middle of each sync, when other threads can go on. NULL: nothing happens. */
void sim_disk_on_sync(void (*others)(void *ctx), void *ctx);
