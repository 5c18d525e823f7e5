/* Time, and signals such as Ctrl-C that end a wait instead of the process. */
#pragma once

/* A monotonic clock. */
double clock_seconds(void);

/* From now on SIGINT, SIGTERM and SIGHUP only end waits. Call it before any thread starts. */
void interrupt_catch(void);

/* Returns 1 when fd can be read, 0 after ms, and -1 if a signal has come, also before the call.
 * fd -1: none. ms -1: no limit. */
int interrupt_wait(int fd, int ms);
