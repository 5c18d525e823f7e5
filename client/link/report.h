/* Sets the caller's gf_error, and writes the lines of GRADFOLD_TRACE. */
#pragma once

#include <inttypes.h>

#include "gradfold/types.h"

/* Sets the error and returns its code. Replaces control characters: a terminal would obey those
 * that a server sends. error may be NULL. */
gf_code report(gf_error *error, gf_code code, const char *format, ...)
    __attribute__((format(printf, 3, 4)));

gf_code report_ok(gf_error *error);

/* Copies an outcome and returns its code. error may be NULL, or the outcome itself. */
gf_code report_copy(gf_error *error, const gf_error *outcome);

/* Writes a line about a link to standard error. Without GRADFOLD_TRACE, the arguments are not
 * evaluated. Needs no lock. */
#define trace(link, ...) ((link)->traced ? trace_write((link)->text, __VA_ARGS__) : (void)0)

/* Like trace(), about a request. The line begins with its kind and id: "push 7: ". */
#define trace_request(request, format, ...)                                                 \
    trace((request)->link, "%s %" PRIu64 ": " format, (request)->kind->what, (request)->id, \
          __VA_ARGS__)

void trace_write(const char *server, const char *format, ...) __attribute__((format(printf, 2, 3)));
