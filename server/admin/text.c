#include "admin/text.h"

#include <math.h>
#include <stdarg.h>
#include <stdio.h>
#include <stdlib.h>
#include <string.h>

#include "log/escape.h"

/* Makes room for n more bytes. Returns false if memory is exhausted. */
static bool text_reserve(struct text *text, size_t n)
{
    if (text->failed)
        return false;
    if (n <= text->room - text->length)
        return true;
    size_t room = text->room < 512 ? 512 : text->room;
    while (room - text->length < n && room <= SIZE_MAX / 2)
        room *= 2;
    char *bytes = room - text->length < n ? NULL : realloc(text->bytes, room);
    if (bytes == NULL) {
        text->failed = true;
        return false;
    }
    text->bytes = bytes;
    text->room = room;
    return true;
}

void text_add_bytes(struct text *text, const char *bytes, size_t n)
{
    if (!text_reserve(text, n))
        return;
    memcpy(text->bytes + text->length, bytes, n);
    text->length += n;
}

void text_add(struct text *text, const char *string)
{
    text_add_bytes(text, string, strlen(string));
}

void text_format(struct text *text, const char *format, ...)
{
    char piece[512];
    va_list args;
    va_start(args, format);
    int n = vsnprintf(piece, sizeof piece, format, args);
    va_end(args);
    if (n < 0 || (size_t)n >= sizeof piece)
        text->failed = true;
    else
        text_add_bytes(text, piece, (size_t)n);
}

void text_uint(struct text *text, uint64_t number)
{
    char digits[20];
    size_t at = sizeof digits;
    do {
        digits[--at] = (char)('0' + number % 10);
        number /= 10;
    } while (number > 0);
    text_add_bytes(text, digits + at, sizeof digits - at);
}

void text_json(struct text *text, const char *string)
{
    size_t n = strlen(string);
    text_add(text, "\"");
    while (n > 0) {
        size_t taken = 0;
        if (!text_reserve(text, ESCAPE_MAX))
            return;
        text->length += escape_next(ESCAPE_JSON, string, n, text->bytes + text->length, &taken);
        string += taken;
        n -= taken;
    }
    text_add(text, "\"");
}

void text_real(struct text *text, double number)
{
    if (isfinite(number))
        text_format(text, "%.5g", number);
    else
        text_add(text, "null");
}

void text_key(struct text *text, const char *key)
{
    text_add(text, ",\"");
    text_add(text, key);
    text_add(text, "\":");
}

void text_number(struct text *text, const char *key, uint64_t value)
{
    text_key(text, key);
    text_uint(text, value < INT64_MAX ? value : INT64_MAX); /* many readers refuse larger ones */
}

void text_bool(struct text *text, const char *key, bool value)
{
    text_key(text, key);
    text_add(text, value ? "true" : "false");
}

void text_string(struct text *text, const char *key, const char *value)
{
    text_key(text, key);
    text_json(text, value);
}

void text_free(struct text *text)
{
    free(text->bytes);
    *text = (struct text){0};
}
