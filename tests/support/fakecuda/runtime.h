/* What the files of the stand-in for the CUDA runtime share. __init__.py describes the stand-in.
 *
 * One recursive lock guards all state. The exported functions have the names and the arguments of
 * CUDA's. They return an int, because some arguments have simpler types than in CUDA's headers. */
#pragma once

#include <driver_types.h>
#include <stdbool.h>
#include <stddef.h>
#include <stdint.h>

/* -- Exported for nccl.c, kernels.cpp and Python ---------------------------------------------- */

/* Appends a line to $FAKECUDA_LOG. With $FAKECUDA_TRACE=WORD, a line with WORD gets the stacks. */
void fakecuda_note(const char *format, ...) __attribute__((format(printf, 1, 2)));

/* Counts the launch of a kernel. Returns CUDA's error. */
int fakecuda_kernel(bool is_nccl);

/* Records that a stream reads or writes memory, and reports a race. Returns the address at which
 * the host can reach the bytes. `name` is borrowed until the process ends. */
void *fakecuda_access(cudaStream_t stream, const void *pointer, size_t size, bool writes,
                      const char *name);

int cudaGetDevice(int *device);
int cudaStreamSynchronize(cudaStream_t stream);

/* The library is preloaded, so its other names must not replace those of the program. */
#pragma GCC visibility push(hidden)

/* -- log.c ------------------------------------------------------------------------------------ */

/* fakecuda.counters() describes them. */
/* clang-format off */
#define COUNTERS(X) \
    X(calls) X(kernels) X(event_waits) X(spinning_waits) X(stream_waits) X(device_waits) \
    X(to_host) X(to_host_bytes) X(to_device) X(to_device_bytes) X(pageable) X(pageable_bytes) \
    X(pinned_allocations) X(pinned_bytes) X(pinned_peak) X(device_bytes) X(device_peak) \
    X(contexts) X(races) X(events) X(nccl_calls)
/* clang-format on */

#define COUNTER_FIELD(name) long name;
extern struct counters {
    COUNTERS(COUNTER_FIELD)
} counters;

/* The number in an environment variable. A fork may change the variable, so nobody caches it. */
double log_setting(const char *variable, double otherwise);
bool log_is_verbose(void);

/* -- device.c --------------------------------------------------------------------------------- */

enum {
    DEVICES_MAX = 8
};

int device_lock(void);
void device_unlock(int *unused);
/* Makes an error the last error of this thread, and returns it. */
int device_fail(int error);
/* Counts a call, and returns its error. */
int device_begin_call(void);
/* Like device_begin_call(). Makes a context on the first device if this thread has none. */
int device_begin_call_in_context(const char *call);
/* The device of this thread. */
int device_current(void);
size_t device_capacity_bytes(void);
/* True if this process has made a context. False in its forks. */
bool device_has_contexts(void);

/* Holds the lock until the function returns. */
#define LOCK() __attribute__((cleanup(device_unlock))) int lock_guard = device_lock()

#define RETURN_IF_ERROR(expression)     \
    do {                                \
        int error_ = (expression);      \
        if (error_)                     \
            return device_fail(error_); \
    } while (0)

/* Begins a call that needs no context in this thread. Calls on a handle are taken to be such. */
#define BEGIN_CALL() \
    LOCK();          \
    RETURN_IF_ERROR(device_begin_call())

#define BEGIN_CALL_IN_CONTEXT() \
    LOCK();                     \
    RETURN_IF_ERROR(device_begin_call_in_context(__func__))

/* -- order.c ---------------------------------------------------------------------------------- */

enum {
    STREAMS_MAX = 80
};

/* A vector clock: for the slot of each stream, the number of its accesses that come before. */
struct clock {
    uint32_t ticks[STREAMS_MAX];
};

struct CUstream_st {
    int device;
    int slot;                /* the index in each clock, or 0 before the first use */
    struct clock clock;      /* all work that comes before the next work of this stream */
    struct access *accesses; /* a ring of the latest accesses */
    unsigned access_count;
};

/* Returns the stream for a handle, which may stand for the default stream of the current device. */
cudaStream_t order_stream(cudaStream_t handle);
void order_join(struct clock *into, const struct clock *other);
void order_record_access(cudaStream_t stream, const char *begin, size_t size, bool writes,
                         const char *name);
/* True if the host has waited for all work of the clock. */
bool order_is_complete(const struct clock *clock);
/* The host has waited for the work of the clock. The late copies of that work arrive. */
void order_complete(const struct clock *clock);
void order_complete_device(int device);
/* Returns a buffer whose bytes reach `target` when the host has waited for the stream. */
void *order_delay_copy(cudaStream_t stream, void *target, size_t size);
/* Delivers the late copies into this host memory that come before the next work of the stream. */
void order_deliver_copies(cudaStream_t stream, const char *begin, size_t size);

#pragma GCC visibility pop
