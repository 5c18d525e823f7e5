#include "base/error.h"

#include <errno.h>
#include <stdarg.h>
#include <stdio.h>
#include <string.h>

#include "base/utf8.h"

void error_hide_tokens(char *message)
{
    static const char key_characters[] =
        "abcdefghijklmnopqrstuvwxyzABCDEFGHIJKLMNOPQRSTUVWXYZ0123456789-_";
    for (char *key = message; (key = strstr(key, TOKEN_KEY_MARK)) != NULL;) {
        key += strlen(TOKEN_KEY_MARK);
        const size_t n = strspn(key, key_characters);
        const size_t dots = n < 3 ? n : 3;
        memset(key, '.', dots);
        memmove(key + dots, key + n, strlen(key + n) + 1);
    }
}

enum code error_set(struct error *e, enum code code, const char *format, ...)
{
    if (e == NULL)
        return code;
    e->code = code;
    va_list args;
    va_start(args, format);
    vsnprintf(e->message, sizeof e->message, format, args);
    va_end(args);
    utf8_clean(e->message);
    error_hide_tokens(e->message);
    return code;
}

void error_prefix(struct error *e, const char *format, ...)
{
    char prefix[ERROR_MESSAGE_MAX];
    char rest[ERROR_MESSAGE_MAX];
    va_list args;
    va_start(args, format);
    vsnprintf(prefix, sizeof prefix, format, args);
    va_end(args);
    memcpy(rest, e->message, sizeof rest);
    size_t n = strlen(prefix);
    memcpy(e->message, prefix, n);
    snprintf(e->message + n, sizeof e->message - n, "%s", rest);
    utf8_clean(e->message); /* a character may have been cut */
    error_hide_tokens(e->message);
}

enum code error_system(struct error *e, const char *format, ...)
{
    const int reason = errno;
    char what[ERROR_MESSAGE_MAX];
    va_list args;
    va_start(args, format);
    vsnprintf(what, sizeof what, format, args);
    va_end(args);
    return error_set(e, CODE_UNAVAILABLE, "cannot %s: %s", what, strerror(reason));
}

void error_clear(struct error *e)
{
    e->code = CODE_OK;
    e->message[0] = '\0';
}
