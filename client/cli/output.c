#include "output.h"

#include <errno.h>
#include <inttypes.h>
#include <limits.h>
#include <stdarg.h>
#include <stdlib.h>
#include <string.h>

#include "base/error.h"
#include "base/utf8.h"
#include "gradfold/setting.h"

/* One process runs one command. */
static const char *current_command = NULL;

/* -- Errors -- */

void print_errors_of(const char *command)
{
    current_command = command;
}

static void print_error_line(const char *format, va_list args)
    __attribute__((format(printf, 1, 0)));

static void print_error_line(const char *format, va_list args)
{
    char text[2 * PATH_MAX];
    vsnprintf(text, sizeof text, format, args);
    error_hide_tokens(text);
    fprintf(stderr, "%s\n", text);
}

enum exit_status print_failure(enum exit_status status, const char *format, ...)
{
    va_list args;
    fprintf(stderr, "gradfoldctl%s%s: ", current_command == NULL ? "" : " ",
            current_command == NULL ? "" : current_command);
    va_start(args, format);
    print_error_line(format, args);
    va_end(args);
    return status;
}

void print_hint(const char *format, ...)
{
    va_list args;
    fputs("  next: ", stderr);
    va_start(args, format);
    print_error_line(format, args);
    va_end(args);
}

/* The first row that matches is used. Rows with a command need the name of a job. */
static const struct {
    gf_code code;
    const char *command;
    const char *text;
} hints[] = {
    {GF_FUTURE_ROUND, "describe", "shows which round is open"},
    {GF_DEADLINE_EXCEEDED, NULL, "use a longer --timeout"},
    {GF_NOT_FOUND, NULL,
     "`gradfoldctl jobs` lists the jobs, `gradfoldctl describe JOB` its rounds"},
    {GF_RESOURCE_EXHAUSTED, NULL, "`gradfoldctl status` shows how much memory the server uses"},
    {GF_CLIENT_UNREACHABLE, NULL,
     "start gradfoldd, or give its address with --server or GRADFOLD_SERVER. For clients on other "
     "machines, gradfoldd needs --listen 0.0.0.0:7433"},
};

enum exit_status print_call(gf_code code, const gf_error *error, const char *job, const char *verb,
                            const char *what)
{
    if (code == GF_OK)
        return STATUS_DONE;
    print_failure(STATUS_FAILED, "cannot %s '%s': %s: %s", verb, what, gf_code_name(code),
                  error->message[0] != '\0' ? error->message : gf_code_text(code));
    const bool says_what_to_do = code == GF_CLIENT_UNREACHABLE && gf_setting_proxy_is_refused();
    for (size_t i = 0; !says_what_to_do && i < sizeof hints / sizeof *hints; i++) {
        if (hints[i].code != code || (hints[i].command != NULL && job == NULL))
            continue;
        if (hints[i].command != NULL)
            print_hint("`gradfoldctl %s %s` %s", hints[i].command, job, hints[i].text);
        else
            print_hint("%s", hints[i].text);
        break;
    }
    return code == GF_CLIENT_UNREACHABLE  ? STATUS_UNREACHABLE
           : code == GF_DEADLINE_EXCEEDED ? STATUS_TIMEOUT
                                          : STATUS_FAILED;
}

enum exit_status print_no_memory(void)
{
    return print_failure(STATUS_FAILED, "not enough memory");
}

/* -- Results -- */

enum exit_status print_json(json_t *value, size_t layout)
{
    const bool has_precision = (layout & JSON_REAL_PRECISION(31)) != 0;
    const size_t flags = layout | JSON_ENSURE_ASCII | (has_precision ? 0 : JSON_REAL_PRECISION(9));
    const bool failed = value == NULL || json_dumpf(value, stdout, flags) != 0;
    json_decref(value);
    if (failed && !ferror(stdout)) /* print_finish() reports errors of the stream */
        return print_no_memory();
    putchar('\n');
    return STATUS_DONE;
}

void print_clean(FILE *out, const char *before, const char *text)
{
    char *clean = strdup(text != NULL ? text : "");
    if (clean != NULL) {
        utf8_clean(clean);
        fprintf(out, "%s%s", clean[0] != '\0' ? before : "", clean);
    }
    free(clean);
}

void print_ranges(FILE *out, const json_t *list)
{
    size_t n = json_array_size(list);
    int length = n == 0 ? fprintf(out, "-") : 0;
    for (size_t i = 0; i < n; i++) {
        long long first = json_integer_value(json_array_get(list, i));
        long long last = first;
        while (i + 1 < n && last < LLONG_MAX &&
               json_integer_value(json_array_get(list, i + 1)) == last + 1)
            last = json_integer_value(json_array_get(list, ++i));
        if (length > 20) {
            fprintf(out, ",...");
            break;
        }
        length += fprintf(out, "%s%lld", length > 0 ? "," : "", first);
        if (last > first)
            length += fprintf(out, "-%lld", last);
    }
}

enum exit_status print_finish(enum exit_status status)
{
    if (fflush(stdout) == 0 && !ferror(stdout))
        return status;
    print_failure(STATUS_FILE, "cannot write to standard output: %s", strerror(errno));
    return status == STATUS_DONE ? STATUS_FILE : status;
}

struct short_text text_printf(const char *format, ...)
{
    struct short_text out;
    va_list args;
    va_start(args, format);
    vsnprintf(out.text, sizeof out.text, format, args);
    va_end(args);
    return out;
}

struct short_text text_bytes(uint64_t bytes)
{
    static const char *const units[] = {"B", "KiB", "MiB", "GiB", "TiB", "PiB", "EiB"};
    double value = (double)bytes;
    size_t unit = 0;
    for (; value >= 1024 && unit < 6; unit++)
        value /= 1024;
    return text_printf(unit == 0 || value >= 100 ? "%.0f %s" : "%.1f %s", value, units[unit]);
}

struct short_text text_count(uint64_t count)
{
    const struct short_text digits = text_printf("%" PRIu64, count);
    struct short_text grouped = {""};
    char *to = grouped.text;
    for (size_t i = 0, n = strlen(digits.text); i < n; i++) {
        if (i > 0 && (n - i) % 3 == 0)
            *to++ = ',';
        *to++ = digits.text[i];
    }
    return grouped;
}

struct short_text text_ms(uint64_t ms)
{
    uint64_t s = ms / 1000;
    if (s == 0)
        return text_printf("%" PRIu64 " ms", ms);
    if (s < 60)
        return text_printf("%" PRIu64 ".%" PRIu64 " s", s, ms % 1000 / 100);
    if (s < 3600)
        return text_printf("%" PRIu64 " min %" PRIu64 " s", s / 60, s % 60);
    if (s < 86400)
        return text_printf("%" PRIu64 " h %" PRIu64 " min", s / 3600, s % 3600 / 60);
    return text_printf("%" PRIu64 " d %" PRIu64 " h", s / 86400, s % 86400 / 3600);
}

const char *text_plural(uint64_t n)
{
    return n == 1 ? "" : "s";
}

const char *text_round_state(gf_round_state state)
{
    return state == GF_ROUND_OPEN ? "open" : state == GF_ROUND_CLOSING ? "closing" : "closed";
}

long long member_integer(const json_t *object, const char *key)
{
    return json_integer_value(json_object_get(object, key));
}

double member_number(const json_t *object, const char *key)
{
    return json_number_value(json_object_get(object, key));
}

const char *member_text(const json_t *object, const char *key)
{
    const char *text = json_string_value(json_object_get(object, key));
    return text == NULL ? "?" : text;
}

struct short_text member_ms(const json_t *object, const char *key)
{
    return text_ms((uint64_t)member_integer(object, key));
}
