/* Helpers of all benchmark programs. After a failure, each function ends the process. */
#pragma once

#include <stddef.h>

#include "words.h"

/* Returns memory with huge pages that is never freed. */
float *bench_floats(size_t bytes);

/* Like calloc(). */
void *bench_array(size_t count, size_t size);

/* Like fork(), but the child is killed when the parent ends. */
int bench_fork(void);

double bench_seconds(void);

_Noreturn void bench_fail(const char *what, const char *why);
