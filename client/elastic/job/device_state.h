/* Supervises the reads of a state's arrays that lie on a device.
 *
 * The host has room for one such array at a time. So an array is read for the hash, and again for
 * an upload, a file or a load. If the device then gave other bytes, a file or the loaded state would
 * have bytes that no worker has voted for. So each read is compared with the first one. */
#pragma once

#include "elastic/job/loop_job.h"

struct device_state {
    struct loop_job *job;
    gf_array *arrays;           /* the program's list, with our read() in place of the program's */
    struct device_array *reads; /* the context of each of these arrays */
    const struct device_array *current; /* the array that is on the host; NULL: none */
    const void *current_data;
    bool has_failed; /* a read has failed, and has ended the loop */
};

/* Replaces the arrays of a state by a list that is valid until the next call. A read of one of them
 * that fails, or that gives other bytes than the first, ends the loop and returns NULL. */
bool device_state_supervise(struct device_state *device, struct loop_job *job, gf_state *state);

void device_state_free(struct device_state *device);
