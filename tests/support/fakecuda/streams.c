/* The stand-in's streams and events. order.c has the order that they give to the work.
 *
 * Not real: a wait returns at once, and is only counted. An event is incomplete for FAKECUDA_LAG
 * seconds after it was recorded, unless the host waits for it. A stream cannot capture a graph, but
 * fakecuda_pretend_capture() restricts the waits as the runtime's header says of a capture. */
#include "runtime.h"

#include <stdlib.h>
#include <time.h>

struct CUevent_st {
    int device;
    bool is_blocking;   /* with a real GPU, a wait for any other event spins on a core */
    struct clock clock; /* the work that comes before the event */
    double recorded_seconds;
};

static _Atomic bool is_capturing; /* some thread captures in the global mode */
static __thread int capture_mode = cudaStreamCaptureModeGlobal;

void fakecuda_pretend_capture(bool captures)
{
    is_capturing = captures;
}

static int check_may_wait(void)
{
    const bool is_forbidden = is_capturing && capture_mode == cudaStreamCaptureModeGlobal;
    return device_fail(is_forbidden ? cudaErrorStreamCaptureUnsupported : cudaSuccess);
}

static double now_seconds(void)
{
    struct timespec now;
    clock_gettime(CLOCK_MONOTONIC, &now);
    return now.tv_sec + now.tv_nsec * 1e-9;
}

static void count_wait(long *counter, const char *kind)
{
    ++*counter;
    if (log_is_verbose())
        fakecuda_note("wait %s", kind);
}

int cudaDeviceSynchronize(void)
{
    BEGIN_CALL_IN_CONTEXT();
    count_wait(&counters.device_waits, "device");
    order_complete_device(device_current());
    return cudaSuccess;
}

/* -- Streams ---------------------------------------------------------------------------------- */

int cudaStreamCreateWithPriority(cudaStream_t *stream, unsigned flags, int priority)
{
    BEGIN_CALL_IN_CONTEXT();
    *stream = calloc(1, sizeof **stream);
    (*stream)->device = device_current();
    return cudaSuccess;
}

int cudaStreamCreateWithFlags(cudaStream_t *stream, unsigned flags)
{
    return cudaStreamCreateWithPriority(stream, flags, 0);
}

int cudaStreamGetPriority(cudaStream_t stream, int *priority)
{
    *priority = 0;
    return cudaSuccess;
}

/* The stream stays, because later accesses may race with its accesses. */
int cudaStreamDestroy(cudaStream_t stream)
{
    return cudaSuccess;
}

int cudaStreamSynchronize(cudaStream_t stream)
{
    BEGIN_CALL_IN_CONTEXT();
    RETURN_IF_ERROR(check_may_wait());
    count_wait(&counters.stream_waits, "stream");
    order_complete(&order_stream(stream)->clock);
    return cudaSuccess;
}

int cudaStreamQuery(cudaStream_t stream)
{
    BEGIN_CALL_IN_CONTEXT();
    order_complete(&order_stream(stream)->clock);
    return cudaSuccess;
}

int cudaStreamWaitEvent(cudaStream_t stream, cudaEvent_t event, unsigned flags)
{
    BEGIN_CALL_IN_CONTEXT();
    order_join(&order_stream(stream)->clock, &event->clock);
    return cudaSuccess;
}

int cudaStreamIsCapturing(cudaStream_t stream, int *status)
{
    BEGIN_CALL_IN_CONTEXT();
    *status = cudaStreamCaptureStatusNone;
    return cudaSuccess;
}

int cudaStreamGetCaptureInfo(cudaStream_t stream, int *status)
{
    return cudaStreamIsCapturing(stream, status);
}

int cudaThreadExchangeStreamCaptureMode(int *mode)
{
    const int before = capture_mode;
    capture_mode = *mode;
    *mode = before;
    return cudaSuccess;
}

int cudaStreamBeginCapture(void)
{
    return device_fail(cudaErrorNotSupported);
}

/* -- Events ----------------------------------------------------------------------------------- */

int cudaEventCreateWithFlags(cudaEvent_t *event, unsigned flags)
{
    BEGIN_CALL_IN_CONTEXT();
    *event = calloc(1, sizeof **event);
    (*event)->device = device_current();
    (*event)->is_blocking = flags & cudaEventBlockingSync;
    counters.events++;
    return cudaSuccess;
}

int cudaEventCreate(cudaEvent_t *event)
{
    return cudaEventCreateWithFlags(event, 0);
}

int cudaEventDestroy(cudaEvent_t event)
{
    BEGIN_CALL();
    free(event);
    counters.events--;
    return cudaSuccess;
}

int cudaEventRecord(cudaEvent_t event, cudaStream_t handle)
{
    BEGIN_CALL_IN_CONTEXT();
    cudaStream_t stream = order_stream(handle);
    if (stream->device != event->device)
        return device_fail(cudaErrorInvalidResourceHandle);
    event->clock = stream->clock;
    event->recorded_seconds = now_seconds();
    return cudaSuccess;
}

int cudaEventRecordWithFlags(cudaEvent_t event, cudaStream_t stream, unsigned flags)
{
    return cudaEventRecord(event, stream);
}

int cudaEventSynchronize(cudaEvent_t event)
{
    BEGIN_CALL_IN_CONTEXT();
    RETURN_IF_ERROR(check_may_wait());
    count_wait(&counters.event_waits, "event");
    if (!event->is_blocking)
        counters.spinning_waits++;
    order_complete(&event->clock);
    return cudaSuccess;
}

int cudaEventQuery(cudaEvent_t event)
{
    BEGIN_CALL();
    double complete_seconds = event->recorded_seconds + log_setting("FAKECUDA_LAG", 0.005);
    if (!order_is_complete(&event->clock) && now_seconds() < complete_seconds)
        return device_fail(cudaErrorNotReady);
    order_complete(&event->clock);
    return cudaSuccess;
}

int cudaEventElapsedTime(float *elapsed_ms, cudaEvent_t start, cudaEvent_t end)
{
    BEGIN_CALL_IN_CONTEXT();
    *elapsed_ms = 1000 * (end->recorded_seconds - start->recorded_seconds);
    return cudaSuccess;
}
