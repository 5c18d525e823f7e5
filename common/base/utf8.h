/* UTF-8 as in RFC 3629: without overlong forms, surrogates and characters beyond U+10FFFF. */
#pragma once

#include <stdbool.h>
#include <stddef.h>
#include <stdint.h>

/* Decodes the first character of n > 0 bytes into *code. Returns its length, or 0 if it is
 * invalid. */
size_t utf8_decode(const char *s, size_t n, uint32_t *code);

/* Are all n bytes part of valid characters other than NUL? */
bool utf8_is_text(const char *s, size_t n);

/* Replaces invalid bytes and control characters by '?'. */
void utf8_clean(char *text);

/* Returns the text behind the byte order mark with which some editors begin a file. */
const char *utf8_skip_mark(const char *text);
