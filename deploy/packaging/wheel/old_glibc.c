/* Code that was compiled with the headers of glibc 2.38 or newer, as on Ubuntu 24.04, calls
 * __isoc23_strtol() for strtol(), and so on. Older hosts lack these names, so a wheel has its own.
 * The only difference is the prefix "0b" of binary numbers, which gradfold does not need.
 *
 * This file includes no header of glibc, because those would rename the calls here, too. */
#include <stdarg.h>
#include <stddef.h>

#define FORWARD(type, name)                                      \
    type name(const char *text, char **end, int base);           \
    type __isoc23_##name(const char *text, char **end, int base) \
    {                                                            \
        return name(text, end, base);                            \
    }

FORWARD(long, strtol)
FORWARD(long long, strtoll)
FORWARD(unsigned long, strtoul)
FORWARD(unsigned long long, strtoull)
FORWARD(long, strtoimax)
FORWARD(unsigned long, strtoumax)

int __isoc99_vsscanf(const char *text, const char *format, va_list arguments);
int __isoc99_vfscanf(void *file, const char *format, va_list arguments);
int getentropy(void *buffer, size_t bytes);

int __isoc23_sscanf(const char *text, const char *format, ...)
{
    va_list arguments;
    va_start(arguments, format);
    const int count = __isoc99_vsscanf(text, format, arguments);
    va_end(arguments);
    return count;
}

int __isoc23_fscanf(void *file, const char *format, ...)
{
    va_list arguments;
    va_start(arguments, format);
    const int count = __isoc99_vfscanf(file, format, arguments);
    va_end(arguments);
    return count;
}

/* New in glibc 2.36. Some versions of curl use it. Like glibc's, it aborts without randomness. */
unsigned arc4random(void)
{
    unsigned value;
    if (getentropy(&value, sizeof value) != 0)
        __builtin_abort();
    return value;
}
