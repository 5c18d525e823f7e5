/* Keeps shared memory from the children of fork().
 *
 * A child gets a copy of ordinary memory, but it would keep sharing the memory of a view, a buffer
 * or a mailbox. It would read the sums of later rounds, and could change its parent's next push.
 *
 *   1. The owner of shared memory lists the addresses with no_inherit_add().
 *   2. In the child, before fork() returns, pages without any access replace all listed memory.
 *      A child that uses the memory gets SIGSEGV.
 *
 * A copy for the child would take seconds for each worker of a DataLoader. MADV_DONTFORK would
 * leave a hole, and an old pointer would silently show whatever the child maps there next. */
#pragma once

#include <stddef.h>

#include "base/list.h"

struct no_inherit {
    struct list entry;
    void *data;
    size_t bytes;
};

/* data, bytes: a whole mapping, which may be listed more than once. region: must stay at its
 * address until no_inherit_remove(). */
void no_inherit_add(struct no_inherit *region, const void *data, size_t bytes);

/* Call this before the memory is unmapped, because other memory may then get its addresses. */
void no_inherit_remove(struct no_inherit *region);
