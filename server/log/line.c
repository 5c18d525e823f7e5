#include "log/line.h"

#include <inttypes.h>
#include <stdio.h>
#include <string.h>

#include "base/must.h"
#include "log/escape.h"

/* The ends of lines without room for all fields. The buffer always has room for them. */
static const char text_cut[] = " truncated=true\n";
static const char json_cut[] = ",\"truncated\":true}\n";
enum {
    TRAILER = sizeof json_cut
};

/* Returns false if the line has no room. */
static bool line_put(struct line *line, const char *bytes, size_t n)
{
    if (n > sizeof line->bytes - TRAILER - line->length)
        return false;
    memcpy(line->bytes + line->length, bytes, n);
    line->length += n;
    return true;
}

static bool line_put_text(struct line *line, const char *text)
{
    return line_put(line, text, strlen(text));
}

/* Cuts values after LOG_VALUE_MAX bytes. */
static bool line_put_escaped(struct line *line, const char *value)
{
    enum escape_style style = line->format == LOG_FORMAT_JSON ? ESCAPE_JSON : ESCAPE_TEXT;
    size_t n = strlen(value);
    size_t start = line->length;
    while (n > 0) {
        char piece[ESCAPE_MAX];
        size_t taken = 0;
        size_t length = escape_next(style, value, n, piece, &taken);
        if (line->length - start + length > LOG_VALUE_MAX)
            return line_put_text(line, "...");
        if (!line_put(line, piece, length))
            return false;
        value += taken;
        n -= taken;
    }
    return true;
}

static bool line_put_quoted(struct line *line, const char *value)
{
    return line_put_text(line, "\"") && line_put_escaped(line, value) && line_put_text(line, "\"");
}

/* In a text line, values of one word have no quotes. */
static bool is_word(const char *value)
{
    for (const char *c = value; *c != '\0'; c++) {
        if (*c <= ' ' || *c > '~' || *c == '"' || *c == '\\' || *c == '=')
            return false;
    }
    return *value != '\0';
}

static bool line_put_key(struct line *line, const char *key)
{
    if (line->format == LOG_FORMAT_JSON)
        return line_put_text(line, ",\"") && line_put_text(line, key) && line_put_text(line, "\":");
    return line_put_text(line, " ") && line_put_text(line, key) && line_put_text(line, "=");
}

static bool line_put_value(struct line *line, const struct log_field *field)
{
    char number[24];
    if (field->kind == LOG_KIND_UINT) {
        snprintf(number, sizeof number, "%" PRIu64, field->uint);
        return line_put_text(line, number);
    }
    if (line->format == LOG_FORMAT_TEXT && is_word(field->text))
        return line_put_escaped(line, field->text);
    return line_put_quoted(line, field->text);
}

/* "2026-01-31T12:00:00.123Z" */
static void format_time(char out[static 40], const struct timespec *now)
{
    struct tm tm;
    memset(&tm, 0, sizeof tm);
    gmtime_r(&now->tv_sec, &tm);
    size_t n = strftime(out, 32, "%Y-%m-%dT%H:%M:%S", &tm);
    snprintf(out + n, 40 - n, ".%03dZ", (int)(now->tv_nsec / 1000000));
}

static const char *const level_names[] = {"error", "warn", "info", "debug"};
static const char *const group_names[] = {"server", "net", "core", "admin", "access"};

/* Returns false if the field is omitted because the line has no room. */
static bool line_put_field(struct line *line, const struct log_field *field)
{
    const size_t before = line->length;
    if ((field->kind == LOG_KIND_TEXT && field->text == NULL) ||
        (line_put_key(line, field->key) && line_put_value(line, field)))
        return true;
    line->length = before;
    return false;
}

void line_make(struct line *line, enum log_format format, const struct timespec *now,
               enum log_level level, enum log_group group, const char *message,
               const struct log_field *fields)
{
    line->format = format;
    line->length = 0;
    char time[40];
    format_time(time, now);
    char head[128];
    const char *shape = format == LOG_FORMAT_JSON
                            ? "{\"time\":\"%s\",\"level\":\"%s\",\"group\":\"%s\",\"message\":"
                            : "%s %-5s %-6s ";
    snprintf(head, sizeof head, shape, time, level_names[level], group_names[group]);
    bool whole =
        line_put_text(line, head) && (format == LOG_FORMAT_JSON ? line_put_quoted(line, message)
                                                                : line_put_escaped(line, message));
    must(whole); /* the assertions below ensure the room */
    for (; fields->key != NULL; fields++)
        whole &= line_put_field(line, fields);
    const char *end =
        format == LOG_FORMAT_JSON ? (whole ? "}\n" : json_cut) : (whole ? "\n" : text_cut);
    memcpy(line->bytes + line->length, end, strlen(end));
    line->length += strlen(end);
}

_Static_assert(sizeof text_cut <= TRAILER, "the room is for the longer end");
_Static_assert(LOG_VALUE_MAX + 256 < LOG_LINE_MAX,
               "a line has room for time, level, group and message");
