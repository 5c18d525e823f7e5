/* What the stand-in tells a test: its log and its counters. A real GPU has neither. */
#include "runtime.h"

#include <dlfcn.h>
#include <execinfo.h>
#include <fcntl.h>
#include <stdarg.h>
#include <stdio.h>
#include <stdlib.h>
#include <string.h>
#include <unistd.h>

enum {
    LINE_BYTES = 1024,
    FRAMES_MAX = 16
};

struct counters counters;

double log_setting(const char *variable, double otherwise)
{
    const char *text = getenv(variable);
    return text ? strtod(text, NULL) : otherwise;
}

bool log_is_verbose(void)
{
    return getenv("FAKECUDA_VERBOSE") != NULL;
}

static const char *variable_or_dash(const char *variable)
{
    const char *text = getenv(variable);
    return text ? text : "-";
}

/* Writes the C stack and the Python stack of this thread. Neither needs Python's lock. */
static void write_stacks(int file)
{
    void *frames[FRAMES_MAX];
    backtrace_symbols_fd(frames, backtrace(frames, FRAMES_MAX), file);

    void *(*thread_state)(void) = dlsym(RTLD_DEFAULT, "PyGILState_GetThisThreadState");
    void (*dump_traceback)(int, void *) = dlsym(RTLD_DEFAULT, "_Py_DumpTraceback");
    if (thread_state && dump_traceback && thread_state())
        dump_traceback(file, thread_state());
}

void fakecuda_note(const char *format, ...)
{
    const char *path = getenv("FAKECUDA_LOG");
    int file = path ? open(path, O_WRONLY | O_APPEND | O_CREAT | O_CLOEXEC, 0644) : -1;
    if (file < 0)
        return;

    char line[LINE_BYTES];
    int length = snprintf(line, sizeof line, "pid=%d rank=%.20s local_rank=%.20s thread=%s ",
                          getpid(), variable_or_dash("RANK"), variable_or_dash("LOCAL_RANK"),
                          gettid() == getpid() ? "main" : "other");
    va_list arguments;
    va_start(arguments, format);
    vsnprintf(line + length, sizeof line - length, format, arguments);
    va_end(arguments);
    dprintf(file, "%s\n", line);

    const char *word = getenv("FAKECUDA_TRACE");
    if (word && strstr(line, word))
        write_stacks(file);
    close(file);
}

/* Returns "calls=12 kernels=3 ...". The text is borrowed until this thread's next call. */
const char *fakecuda_counters(void)
{
    static __thread char text[LINE_BYTES];
    int length = 0;
#define PRINT_COUNTER(name) \
    length += snprintf(text + length, sizeof text - length, #name "=%ld ", counters.name);
    COUNTERS(PRINT_COUNTER)
    return text;
}

void fakecuda_reset_peaks(void)
{
    LOCK();
    counters.pinned_peak = counters.pinned_bytes;
    counters.device_peak = counters.device_bytes;
}

__attribute__((destructor)) static void note_counters_at_exit(void)
{
    if (device_has_contexts())
        fakecuda_note("exit %s", fakecuda_counters());
}
