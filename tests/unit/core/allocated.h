/* Counts the memory that a test and the core allocate. The linker needs --wrap for each function of
 * allocated.c. */
#pragma once

#include <stdint.h>

/* Bytes of the heap and of mappings. Only differences have a meaning. */
extern int64_t allocated;

/* Begins the function that the linker calls instead of `name`. */
#define WRAP(type, name, parameters) \
    type __real_##name parameters;   \
    type __wrap_##name parameters;   \
    type __wrap_##name parameters
