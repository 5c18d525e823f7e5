#include "link/report.h"

#include <stdarg.h>
#include <stdio.h>
#include <time.h>
#include <unistd.h>

#include "base/error.h"
#include "base/utf8.h"

gf_code report(gf_error *error, gf_code code, const char *format, ...)
{
    if (error == NULL)
        return code;
    error->code = code;
    va_list args;
    va_start(args, format);
    vsnprintf(error->message, sizeof error->message, format, args);
    va_end(args);
    utf8_clean(error->message);
    error_hide_tokens(error->message);
    return code;
}

gf_code report_ok(gf_error *error)
{
    if (error != NULL) {
        error->code = GF_OK;
        error->message[0] = '\0';
    }
    return GF_OK;
}

gf_code report_copy(gf_error *error, const gf_error *outcome)
{
    if (error == NULL || error == outcome)
        return outcome->code;
    if (outcome->code == GF_OK)
        return report_ok(error);
    *error = *outcome;
    return outcome->code;
}

/* The time is UTC, as in the log of the server. */
void trace_write(const char *server, const char *format, ...)
{
    char text[1024];
    struct timespec now;
    struct tm utc;
    va_list args;
    va_start(args, format);
    vsnprintf(text, sizeof text, format, args);
    va_end(args);
    utf8_clean(text);
    clock_gettime(CLOCK_REALTIME, &now);
    gmtime_r(&now.tv_sec, &utc);
    fprintf(stderr, "%02d:%02d:%02d.%03ldZ gradfold[%d] %s: %s\n", utc.tm_hour, utc.tm_min,
            utc.tm_sec, now.tv_nsec / 1000000, getpid(), server, text);
}
