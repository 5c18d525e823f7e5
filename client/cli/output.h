/* What gradfoldctl prints: errors with a hint about the next step, JSON, and numbers for people. */
#pragma once

#include <gradfold/gradfold.h>
#include <jansson.h>
#include <stdio.h>

/* `gradfoldctl --help` shows this table. */
#define EXIT_STATUSES(X)                                                      \
    X(DONE, 0, "success")                                                     \
    X(FAILED, 1, "the server refused the request, or the command failed")     \
    X(USAGE, 2, "an option, an argument or an environment variable is wrong") \
    X(FILE, 3, "a file cannot be read or written, or its contents are wrong") \
    X(UNREACHABLE, 4, "the server cannot be reached")                         \
    X(TIMEOUT, 5, "the request timed out; the server may still complete it")  \
    X(INTERRUPTED, 130, "Ctrl-C or SIGTERM stopped the command")

enum exit_status {
#define X(name, number, text) STATUS_##name = (number),
    EXIT_STATUSES(X)
#undef X
};

/* -- Errors, on standard error -- */

/* The command that later errors name: "gradfoldctl close: cannot …". */
void print_errors_of(const char *command);

/* Prints an error and returns `status`. */
__attribute__((format(printf, 2, 3))) enum exit_status print_failure(enum exit_status status,
                                                                     const char *format, ...);

/* Prints what to do next, below an error. */
__attribute__((format(printf, 1, 2))) void print_hint(const char *format, ...);

/* Returns STATUS_DONE for GF_OK. Else prints "cannot DO 'WHAT': CODE: message" and the hint for
 * the code. job: the job of the call, for the hint; NULL: none. */
enum exit_status print_call(gf_code code, const gf_error *error, const char *job, const char *verb,
                            const char *what);

enum exit_status print_no_memory(void);

/* -- Results, on standard output -- */

/* Prints the JSON value and frees it. NULL: there was no memory for it. layout: JSON_COMPACT or
 * JSON_INDENT(), and JSON_REAL_PRECISION() for other than 9 digits. */
enum exit_status print_json(json_t *value, size_t layout);

/* Prints a text that a worker has chosen, without characters that control the terminal. `before` is
 * printed first, unless the text is empty or NULL. */
void print_clean(FILE *out, const char *before, const char *text);

/* Prints a list of ascending numbers as "0-3,7". "..." replaces what does not fit. */
void print_ranges(FILE *out, const json_t *list);

/* Returns `status`, or STATUS_FILE if standard output failed. Call it last. */
enum exit_status print_finish(enum exit_status status);

/* Is returned by value: printf("%s", text_ms(870).text). */
struct short_text {
    char text[48];
};

struct short_text text_bytes(uint64_t bytes); /* "917 B", "1.5 MiB" */
struct short_text text_count(uint64_t count); /* "1,000" */
struct short_text text_ms(uint64_t ms);       /* "870 ms", "12.3 s", "3 min 10 s", "3 d 4 h" */
__attribute__((format(printf, 1, 2))) struct short_text text_printf(const char *format, ...);

/* "s", or "" for 1 */
const char *text_plural(uint64_t n);

const char *text_round_state(gf_round_state state);

/* -- Members of JSON objects. A missing member is 0, or "?". -- */

long long member_integer(const json_t *object, const char *key);
double member_number(const json_t *object, const char *key);
const char *member_text(const json_t *object, const char *key);
struct short_text member_ms(const json_t *object, const char *key); /* as text_ms() */
