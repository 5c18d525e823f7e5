#include "elastic/job/device_state.h"

#include <stdlib.h>

#include "base/body_hash.h"
#include "elastic/job/packed_state.h"

struct device_array {
    struct device_state *device;
    const gf_array *given; /* the program's array */
    bool was_read;
    uint64_t hash; /* of the bytes of the first read */
};

static bool copy_to_host(struct device_array *array, const void **data)
{
    struct loop_job *job = array->device->job;
    uint64_t bytes = 0;
    gf_error error;
    if (!array_read(array->given, data)) {
        const gf_code code = report_unreadable(array->given, &error);
        return loop_fail(job, code, "%s", error.message);
    }
    array_bytes(array->given, &bytes);
    const uint64_t hash = body_hash(*data, 0, bytes);
    if (array->was_read && hash != array->hash)
        return loop_fail(job, GF_INVALID_ARGUMENT,
                         "cannot use '%.100s' of the state: two copies from its device differ. "
                         "Either the device is faulty, or another thread or stream changes the "
                         "state during a call on the loop",
                         array->given->name);
    array->was_read = true;
    array->hash = hash;
    return true;
}

/* Asks the program only if a different array is on the host, because callers read blob by blob. */
static const void *device_array_read(void *context)
{
    struct device_array *array = context;
    struct device_state *device = array->device;
    if (device->current != array && !device->has_failed) {
        device->has_failed = !copy_to_host(array, &device->current_data);
        device->current = array;
    }
    return device->has_failed ? NULL : device->current_data;
}

bool device_state_supervise(struct device_state *device, struct loop_job *job, gf_state *state)
{
    const size_t n = state->n_arrays;
    device_state_free(device);
    device->job = job;
    device->arrays = calloc(n + 1, sizeof *device->arrays);
    device->reads = calloc(n + 1, sizeof *device->reads);
    if (device->arrays == NULL || device->reads == NULL)
        return loop_fail(job, GF_CLIENT_NO_MEMORY, "no memory for %zu arrays", n);
    for (size_t i = 0; i < n; i++) {
        device->arrays[i] = state->arrays[i];
        if (!array_is_on_device(&state->arrays[i]))
            continue;
        device->reads[i] = (struct device_array){.device = device, .given = &state->arrays[i]};
        device->arrays[i].read = device_array_read;
        device->arrays[i].context = &device->reads[i];
    }
    state->arrays = device->arrays;
    return true;
}

void device_state_free(struct device_state *device)
{
    free(device->arrays);
    free(device->reads);
    *device = (struct device_state){0};
}
