/* Makes text from outside safe to print in a log line or in a JSON string.
 *
 * Printable ASCII and valid UTF-8 stay as they are. Control characters, Unicode line separators,
 * quotes, backslashes and bytes that are not UTF-8 are escaped. So no text can end a line, leave a
 * string or control a terminal. */
#pragma once

#include <stddef.h>

enum escape_style {
    ESCAPE_TEXT, /* escapes as in C: \n, \", \x1b, and \xff for a byte that is not UTF-8 */
    ESCAPE_JSON, /* \n, \", \u001b, and U+FFFD for a byte that is not UTF-8 */
};

enum {
    ESCAPE_MAX = 24
};

/* Writes the first character of `text`, which has n > 0 bytes, without a terminator. Returns the
 * number of written bytes. *taken: how many bytes of `text` the character had. */
size_t escape_next(enum escape_style style, const char *text, size_t n, char out[static ESCAPE_MAX],
                   size_t *taken);
