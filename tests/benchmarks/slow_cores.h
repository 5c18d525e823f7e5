/* The functions of slow_cores.c that a simulated program can call itself. */
#pragma once

/* Starts the simulation in this process, as the variables SLOW_CORES_FILE and SLOW_CORES_MACHINE do
 * when the library is loaded. Processes with equal `machine` share that machine's cores. */
void slow_cores_begin(const char *path, int machine);

/* The calling thread's most recent work, such as a benchmark's own bookkeeping, takes no time. */
void slow_cores_forget_work(void);
