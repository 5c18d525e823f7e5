/* A state directory for a test, and records to write to it. */
#pragma once

#include <setjmp.h>
#include <stdarg.h>
#include <stddef.h>
#include <stdint.h>

#include <cmocka.h>

#include "core/core.h"
#include "core/rounds/slots.h"
#include "store/state_log.h"

struct folder {
    char path[64];
    int fd;
};

int folder_setup(void **state);
int folder_teardown(void **state);

enum {
    SAMPLES = 6,
    SAMPLE_ROUND_BYTES = 2400,
    SAMPLE_ELEMENTS = 300 /* of the job's only node */
};

/* Makes the records of a job: a final push, a round that closes with sums, and a push to the next
 * round. They are valid until the next call. retain_rounds is 1. */
void sample_records(struct record records[SAMPLES], struct list *all, uint64_t job);
