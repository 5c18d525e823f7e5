/* The stand-in's device memory, pinned memory and copies.
 *
 * As with CUDA, the host cannot read a device pointer: it lies in a range without access rights.
 * Its bytes are SPAN_BYTES further on. A fork inherits neither device memory nor pinned memory.
 * Not real: all devices of a process share one capacity, and pinned memory is not locked. */
#include "runtime.h"

#include <string.h>
#include <sys/mman.h>

#define SPAN_BYTES ((size_t)64 << 30)

enum {
    BLOCKS_MAX = 4096,
    PAGE_BYTES = 4096,
    GAP_BYTES = 2 << 20, /* between two blocks of the device */
    PINNED = -1,
};

struct block {
    char *begin;
    size_t size;
    int device; /* or PINNED */
};

static char *span;             /* the range of all device pointers */
static size_t span_used_bytes; /* no address is used twice */
static struct block blocks[BLOCKS_MAX];
static int block_count;

static bool is_on_device(const void *pointer)
{
    return span && (const char *)pointer >= span && (const char *)pointer < span + SPAN_BYTES;
}

static struct block *find_block(const void *pointer)
{
    const char *address = pointer;
    for (struct block *block = blocks; block < blocks + block_count; block++)
        if (address >= block->begin && address < block->begin + block->size)
            return block;
    return NULL;
}

void *fakecuda_access(cudaStream_t stream, const void *pointer, size_t size, bool writes,
                      const char *name)
{
    if (!is_on_device(pointer))
        return (void *)pointer;
    LOCK();
    order_record_access(order_stream(stream), pointer, size, writes, name);
    return (char *)pointer + SPAN_BYTES;
}

/* -- Allocation ------------------------------------------------------------------------------- */

static int add_block(char *begin, size_t size, int device)
{
    if (block_count == BLOCKS_MAX)
        return device_fail(cudaErrorMemoryAllocation);
    blocks[block_count++] = (struct block){begin, size, device};
    long *bytes = device == PINNED ? &counters.pinned_bytes : &counters.device_bytes;
    long *peak = device == PINNED ? &counters.pinned_peak : &counters.device_peak;
    *bytes += size;
    if (*bytes > *peak)
        *peak = *bytes;
    return cudaSuccess;
}

/* Waits for the device, as CUDA does. unmaps: the block is from cudaHostAlloc() */
static int remove_block(void *pointer, bool unmaps)
{
    struct block *block = find_block(pointer);
    if (!block)
        return pointer ? device_fail(cudaErrorInvalidValue) : cudaSuccess;
    order_complete_device(device_current());
    if (block->device == PINNED) {
        counters.pinned_bytes -= block->size;
        if (unmaps)
            munmap(block->begin, block->size);
    } else {
        counters.device_bytes -= block->size;
        madvise(block->begin + SPAN_BYTES, block->size, MADV_DONTNEED);
    }
    *block = blocks[--block_count];
    return cudaSuccess;
}

static void *map_without_forks(size_t size, int protection, int flags)
{
    void *memory = mmap(NULL, size, protection, MAP_PRIVATE | MAP_ANONYMOUS | flags, -1, 0);
    if (memory == MAP_FAILED)
        return NULL;
    madvise(memory, size, MADV_DONTFORK);
    return memory;
}

int cudaMalloc(void **pointer, size_t size)
{
    BEGIN_CALL_IN_CONTEXT();
    if (!span)
        span = map_without_forks(2 * SPAN_BYTES, PROT_NONE, MAP_NORESERVE);
    size = (size + PAGE_BYTES - 1) / PAGE_BYTES * PAGE_BYTES;
    if (!span || counters.device_bytes + size > device_capacity_bytes() ||
        span_used_bytes + size > SPAN_BYTES)
        return device_fail(cudaErrorMemoryAllocation);
    char *begin = span + span_used_bytes;
    mprotect(begin + SPAN_BYTES, size, PROT_READ | PROT_WRITE);
    span_used_bytes += size + GAP_BYTES;
    *pointer = begin;
    return add_block(begin, size, device_current());
}

int cudaFree(void *pointer)
{
    BEGIN_CALL_IN_CONTEXT();
    return remove_block(pointer, false);
}

int cudaHostAlloc(void **pointer, size_t size, unsigned flags)
{
    BEGIN_CALL_IN_CONTEXT();
    if (counters.pinned_bytes + size > log_setting("FAKECUDA_PINNED_MEGABYTES", 1e9) * (1 << 20))
        return device_fail(cudaErrorMemoryAllocation);
    *pointer = map_without_forks(size, PROT_READ | PROT_WRITE, MAP_POPULATE);
    if (!*pointer)
        return device_fail(cudaErrorMemoryAllocation);
    counters.pinned_allocations++;
    fakecuda_note("pinned bytes=%zu", size);
    return add_block(*pointer, size, PINNED);
}

int cudaMallocHost(void **pointer, size_t size)
{
    return cudaHostAlloc(pointer, size, 0);
}

int cudaFreeHost(void *pointer)
{
    BEGIN_CALL_IN_CONTEXT();
    return remove_block(pointer, true);
}

int cudaHostRegister(void *pointer, size_t size, unsigned flags)
{
    BEGIN_CALL_IN_CONTEXT();
    return add_block(pointer, size, PINNED);
}

int cudaHostUnregister(void *pointer)
{
    BEGIN_CALL_IN_CONTEXT();
    return remove_block(pointer, false);
}

int cudaMemGetInfo(size_t *free_bytes, size_t *total_bytes)
{
    BEGIN_CALL_IN_CONTEXT();
    *total_bytes = device_capacity_bytes();
    *free_bytes = *total_bytes - counters.device_bytes;
    return cudaSuccess;
}

int cudaPointerGetAttributes(struct cudaPointerAttributes *attributes, const void *pointer)
{
    BEGIN_CALL();
    struct block *block = find_block(pointer);
    *attributes = (struct cudaPointerAttributes){.type = cudaMemoryTypeUnregistered};
    if (block && block->device == PINNED) {
        attributes->type = cudaMemoryTypeHost;
    } else if (block) {
        attributes->type = cudaMemoryTypeDevice;
        attributes->device = block->device;
    }
    return cudaSuccess;
}

/* -- Copies ----------------------------------------------------------------------------------- */

static void count_pageable_copy(const char *direction, size_t size)
{
    counters.pageable++;
    counters.pageable_bytes += size;
    if (log_is_verbose())
        fakecuda_note("pageable %s bytes=%zu", direction, size);
}

static void copy_to_host(void *target, const void *source, size_t size, cudaStream_t stream)
{
    const void *bytes = fakecuda_access(stream, source, size, false, "a copy to the host");
    counters.to_host++;
    counters.to_host_bytes += size;
    if (find_block(target)) {
        memcpy(order_delay_copy(stream, target, size), bytes, size);
        return;
    }
    count_pageable_copy("down", size);
    order_complete(&stream->clock); /* such a copy blocks the host */
    memcpy(target, bytes, size);
}

static void copy_to_device(void *target, const void *source, size_t size, cudaStream_t stream)
{
    void *bytes = fakecuda_access(stream, target, size, true, "a copy to the device");
    counters.to_device++;
    counters.to_device_bytes += size;
    if (find_block(source))
        order_deliver_copies(stream, source, size); /* an earlier copy may fill the source */
    else
        count_pageable_copy("up", size);
    memcpy(bytes, source, size);
}

int cudaMemcpyAsync(void *target, const void *source, size_t size, int kind, cudaStream_t handle)
{
    BEGIN_CALL_IN_CONTEXT();
    cudaStream_t stream = order_stream(handle);
    if (is_on_device(source) == is_on_device(target)) {
        const void *bytes = fakecuda_access(stream, source, size, false, "a copy");
        memmove(fakecuda_access(stream, target, size, true, "a copy"), bytes, size);
    } else if (is_on_device(source)) {
        copy_to_host(target, source, size, stream);
    } else {
        copy_to_device(target, source, size, stream);
    }
    return cudaSuccess;
}

int cudaMemcpy(void *target, const void *source, size_t size, int kind)
{
    RETURN_IF_ERROR(cudaMemcpyAsync(target, source, size, kind, NULL));
    return cudaStreamSynchronize(NULL);
}

int cudaMemcpyPeerAsync(void *target, int target_device, const void *source, int source_device,
                        size_t size, cudaStream_t stream)
{
    return cudaMemcpyAsync(target, source, size, cudaMemcpyDefault, stream);
}

int cudaMemsetAsync(void *pointer, int value, size_t size, cudaStream_t stream)
{
    BEGIN_CALL_IN_CONTEXT();
    memset(fakecuda_access(stream, pointer, size, true, "a memset"), value, size);
    return cudaSuccess;
}
