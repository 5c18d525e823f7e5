/* The floating-point mode of a thread: how it rounds, whether it flushes subnormal numbers to zero,
 * and which exceptions raise a signal.
 *
 * The program may have any mode, for example after torch.set_flush_denormal(), or because one of
 * its libraries was linked with -ffast-math. Results must not depend on that. So the library starts
 * its threads in the default mode, and a public function that computes in the caller's thread does
 * so between float_mode_reset() and float_mode_set().
 *
 * The compiler does not see that arithmetic depends on the mode. But it moves no load and no store
 * across float_mode_set(), so read the operands from memory, and write the results to memory. */
#pragma once

#include <stdint.h>

#if defined(__x86_64__)

typedef uint32_t float_mode; /* the register MXCSR; the library does not use the x87 unit */
#define FLOAT_MODE_DEFAULT 0x1f80
#define FLOAT_MODE_FLAGS   0x3f /* no part of the mode: the exceptions that have occurred */

static inline float_mode float_mode_get(void)
{
    float_mode mode;
    __asm__ volatile("stmxcsr %0" : "=m"(mode));
    return mode;
}

static inline void float_mode_set(float_mode mode)
{
    __asm__ volatile("ldmxcsr %0" : : "m"(mode) : "memory");
}

#elif defined(__aarch64__)

typedef uint64_t float_mode; /* the register FPCR */
#define FLOAT_MODE_DEFAULT 0
#define FLOAT_MODE_FLAGS   0

static inline float_mode float_mode_get(void)
{
    float_mode mode;
    __asm__ volatile("mrs %0, fpcr" : "=r"(mode));
    return mode;
}

static inline void float_mode_set(float_mode mode)
{
    __asm__ volatile("msr fpcr, %0" : : "r"(mode) : "memory");
}

#else /* On other CPUs, the program must keep the default mode. */

typedef uint32_t float_mode;
#define FLOAT_MODE_DEFAULT 0
#define FLOAT_MODE_FLAGS   0

static inline float_mode float_mode_get(void)
{
    return FLOAT_MODE_DEFAULT;
}

static inline void float_mode_set(float_mode mode)
{
    (void)mode;
}

#endif

/* Sets the default mode. Returns the mode that the thread had. */
static inline float_mode float_mode_reset(void)
{
    const float_mode before = float_mode_get();
    /* Most programs have the default mode, and a write that changes no bit is faster. */
    float_mode_set(FLOAT_MODE_DEFAULT | (before & FLOAT_MODE_FLAGS));
    return before;
}
