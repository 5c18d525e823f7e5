/* The stand-in's devices, contexts and errors, with the few calls of the driver and of NVML that
 * PyTorch makes.
 *
 * As with CUDA: a thread without a context gets one on the first device, the fork of a process that
 * has started the driver cannot use it, and after a fault in a kernel each call fails.
 * Not real: these rules are from the documentation, not from a GPU. A context needs no memory. */
#include "runtime.h"

#include <dlfcn.h>
#include <limits.h>
#include <pthread.h>
#include <stdio.h>
#include <stdlib.h>
#include <string.h>
#include <unistd.h>

enum {
    CUDA_VERSION = 13020,
    CAPABILITY_MAJOR = 8,
    CAPABILITY_MINOR = 6,
    NO_CONTEXT = -1
};

static pthread_mutex_t lock = PTHREAD_RECURSIVE_MUTEX_INITIALIZER_NP;
static pid_t driver_process;           /* the process that has started the driver, or 0 */
static long last_good_call = LONG_MAX; /* later calls fail, as after a fault in a kernel */
static char contexts[DEVICES_MAX];     /* their addresses are the handles of the contexts */
static __thread int thread_device = NO_CONTEXT;
static __thread int last_error;

int device_lock(void)
{
    return pthread_mutex_lock(&lock);
}

void device_unlock(int *unused)
{
    pthread_mutex_unlock(&lock);
}

int device_fail(int error)
{
    if (error)
        last_error = error;
    return error;
}

int device_current(void)
{
    return thread_device == NO_CONTEXT ? 0 : thread_device;
}

size_t device_capacity_bytes(void)
{
    return log_setting("FAKECUDA_MEGABYTES", 24576) * (1 << 20);
}

bool device_has_contexts(void)
{
    return driver_process == getpid() && counters.contexts;
}

static int installed_devices(void)
{
    return log_setting("FAKECUDA_DEVICES", 2);
}

/* CUDA reads CUDA_VISIBLE_DEVICES up to the first entry that names no device. */
static int visible_devices(void)
{
    const char *entry = getenv("CUDA_VISIBLE_DEVICES");
    if (!entry)
        return installed_devices();
    int count = 0;
    while (*entry >= '0' && *entry <= '9' && strtol(entry, NULL, 10) < installed_devices()) {
        const char *comma = strchr(entry, ',');
        entry = comma ? comma + 1 : "";
        count++;
    }
    return count;
}

static int start_driver(void)
{
    if (!driver_process) {
        driver_process = getpid();
        fakecuda_note("driver");
    }
    if (driver_process != getpid())
        return cudaErrorInitializationError;
    return visible_devices() ? cudaSuccess : cudaErrorNoDevice;
}

static int enter_context(int device, const char *call)
{
    RETURN_IF_ERROR(start_driver());
    if (device < 0 || device >= visible_devices())
        return cudaErrorInvalidDevice;
    if (!(counters.contexts & 1 << device)) {
        counters.contexts |= 1 << device;
        fakecuda_note("context device=%d call=%s", device, call);
    }
    thread_device = device;
    return cudaSuccess;
}

int device_begin_call(void)
{
    RETURN_IF_ERROR(start_driver());
    return ++counters.calls > last_good_call ? cudaErrorIllegalAddress : cudaSuccess;
}

int device_begin_call_in_context(const char *call)
{
    RETURN_IF_ERROR(device_begin_call());
    return enter_context(device_current(), call);
}

/* After so many more calls, each call fails. With -1, none fails. */
void fakecuda_fault(long calls)
{
    last_good_call = calls < 0 ? LONG_MAX : counters.calls + calls;
}

/* -- Devices ---------------------------------------------------------------------------------- */

int cudaGetDeviceCount(int *count)
{
    LOCK();
    *count = 0;
    RETURN_IF_ERROR(start_driver());
    *count = visible_devices();
    return cudaSuccess;
}

int cudaGetDevice(int *device)
{
    LOCK();
    RETURN_IF_ERROR(start_driver());
    if (counters.calls > last_good_call && getenv("FAKECUDA_ALL_FAIL"))
        return device_fail(cudaErrorIllegalAddress);
    *device = device_current();
    return cudaSuccess;
}

int cudaSetDevice(int device)
{
    LOCK();
    return device_fail(enter_context(device, __func__));
}

int cudaGetLastError(void)
{
    int error = last_error;
    last_error = cudaSuccess;
    return error;
}

int cudaPeekAtLastError(void)
{
    return last_error;
}

int cudaDriverGetVersion(int *version)
{
    *version = CUDA_VERSION;
    return cudaSuccess;
}

int cudaRuntimeGetVersion(int *version)
{
    *version = CUDA_VERSION;
    return cudaSuccess;
}

int cudaDeviceCanAccessPeer(int *can_access, int device, int peer)
{
    *can_access = 0;
    return cudaSuccess;
}

int cudaDeviceGetPCIBusId(char *text, int size, int device)
{
    snprintf(text, size, "0000:%02x:00.0", device + 1);
    return cudaSuccess;
}

int cudaDeviceGetStreamPriorityRange(int *least, int *greatest)
{
    *least = 0;
    *greatest = -5;
    return cudaSuccess;
}

int cudaDeviceGetAttribute(int *value, int attribute, int device)
{
    *value = 0;
    if (attribute == cudaDevAttrComputeCapabilityMajor)
        *value = CAPABILITY_MAJOR;
    if (attribute == cudaDevAttrComputeCapabilityMinor)
        *value = CAPABILITY_MINOR;
    return cudaSuccess;
}

int cudaGetDeviceProperties(struct cudaDeviceProp *properties, int device)
{
    *properties = (struct cudaDeviceProp){
        .name = "Stand-in GPU",
        .uuid.bytes = {device + 1},
        .pciBusID = device + 1,
        .major = CAPABILITY_MAJOR,
        .minor = CAPABILITY_MINOR,
        .totalGlobalMem = device_capacity_bytes(),
        .warpSize = 32,
        .multiProcessorCount = 82,
        .maxThreadsPerBlock = 1024,
        .maxThreadsPerMultiProcessor = 1536,
        .unifiedAddressing = 1,
        .integrated = log_setting("FAKECUDA_INTEGRATED", 0),
    };
    return cudaSuccess;
}

/* -- Kernels ---------------------------------------------------------------------------------- */

int fakecuda_kernel(bool is_nccl)
{
    BEGIN_CALL_IN_CONTEXT();
    if (is_nccl)
        counters.nccl_calls++;
    else
        counters.kernels++;
    return cudaSuccess;
}

/* For a kernel that kernels.cpp has not replaced. PyTorch raises an error. */
static int refuse_kernel(void)
{
    fakecuda_note("kernel without a replacement");
    return device_fail(cudaErrorNoKernelImageForDevice);
}

int __cudaPushCallConfiguration(void)
{
    return refuse_kernel();
}

int cudaLaunchKernel(void)
{
    return refuse_kernel();
}

int cudaLaunchKernelExC(void)
{
    return refuse_kernel();
}

/* -- The driver and NVML. Their success and their errors have the runtime's numbers. ---------- */

int cuInit(unsigned flags)
{
    LOCK();
    return start_driver();
}

int cuDeviceGet(int *device, int index)
{
    *device = index;
    return cudaSuccess;
}

int cuDeviceGetAttribute(int *value, int attribute, int device)
{
    return cudaDeviceGetAttribute(value, attribute, device);
}

int cuCtxGetCurrent(void **context)
{
    *context = thread_device == NO_CONTEXT ? NULL : &contexts[thread_device];
    return cudaSuccess;
}

int cuGetErrorString(int error, const char **text)
{
    *text = "an error of the stand-in";
    return cudaSuccess;
}

int cuDevicePrimaryCtxGetState(int device, unsigned *flags, int *is_active)
{
    *flags = 0;
    *is_active = device_has_contexts() && (counters.contexts & 1 << device);
    return cudaSuccess;
}

static int unsupported_function(void)
{
    return cudaErrorNotSupported;
}

int cudaGetDriverEntryPointByVersion(const char *name, void **function, unsigned version,
                                     uint64_t flags, int *status)
{
    *function = dlsym(RTLD_DEFAULT, name);
    if (!*function)
        *function = unsupported_function;
    if (status)
        *status = cudaDriverEntryPointSuccess;
    return cudaSuccess;
}

int nvmlInit(void)
{
    return cudaSuccess;
}

int nvmlInit_v2(void)
{
    return cudaSuccess;
}

int nvmlDeviceGetCount_v2(unsigned *count)
{
    *count = installed_devices();
    return cudaSuccess;
}

/* PyTorch asks for the processes on a device when its memory is full, and requires that the other
 * functions here exist. */

int nvmlDeviceGetHandleByPciBusId_v2(const char *id, void **handle)
{
    (void)id;
    *handle = NULL;
    return cudaSuccess;
}

int nvmlDeviceGetComputeRunningProcesses(void *handle, unsigned *count, void *processes)
{
    (void)handle, (void)processes;
    *count = 0;
    return cudaSuccess;
}

int nvmlDeviceGetNvLinkRemoteDeviceType(void)
{
    return cudaErrorNotSupported;
}

int nvmlDeviceGetNvLinkRemotePciInfo_v2(void)
{
    return cudaErrorNotSupported;
}

int nvmlSystemGetCudaDriverVersion_v2(int *version)
{
    return cudaDriverGetVersion(version);
}
