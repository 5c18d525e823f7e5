/* Reads any command line and environment as options of gradfoldd.
 *
 * Input: lines, separated by line feeds or NULs. A line "NAME=value" that begins with a capital is
 * a variable, other lines are arguments. Accepted options must be valid for the server, and
 * addresses must be the same after writing and reading them. An error must be one line of printable
 * UTF-8. */
#include <stdlib.h>
#include <string.h>

#include "base/utf8.h"
#include "fuzz.h"
#include "options/options.h"

enum {
    LINES_MAX = 64
};

struct lines {
    char *arguments[LINES_MAX + 2];
    int argc;
    char *variables[LINES_MAX];
    size_t n_variables;
};

static void split(char *text, size_t n, struct lines *lines)
{
    lines->arguments[lines->argc++] = text; /* this argument is skipped */
    for (char *end = text + n;
         text < end && (size_t)lines->argc + lines->n_variables < LINES_MAX;) {
        size_t length = strcspn(text, "\n");
        bool is_variable = text[0] >= 'A' && text[0] <= 'Z' && memchr(text, '=', length) != NULL;
        text[length] = '\0';
        if (is_variable)
            lines->variables[lines->n_variables++] = text;
        else
            lines->arguments[lines->argc++] = text;
        text += length + 1;
    }
}

static void check_address(const struct ip_address *address)
{
    struct ip_address again;
    must(memchr(address->text, '\0', sizeof address->text) != NULL);
    must(ip_address_parse(address->text, &again));
    must(strcmp(address->text, again.text) == 0 &&
         ip_address_port(address) == ip_address_port(&again));
}

static void check_options(const struct server_options *o)
{
    must(o->n_listen <= OPTIONS_LISTEN_MAX);
    for (unsigned i = 0; i < o->n_listen; i++)
        check_address(&o->listen[i]);
    if (o->has_admin)
        check_address(&o->admin);
    must(memchr(o->port_file, '\0', sizeof o->port_file) != NULL);
    must(o->job_bytes >= 1 << 20 && o->connection_bytes >= 1 << 20);
    must(o->job_timeout_ms >= 1 && o->max_body_bytes >= 1);
    must(o->max_connections >= 1 && o->max_connections <= 1000000 && o->threads >= 1);
    must(o->idle_ms >= 1 && o->idle_ms <= 86400000);
    must(o->log_level <= LOG_LEVEL_DEBUG && o->log_format <= LOG_FORMAT_JSON);
}

static void check_line(const char *text)
{
    size_t n = strlen(text);
    must(n > 0 && utf8_is_text(text, n));
    for (; *text != '\0'; text++)
        must((unsigned char)*text >= 0x20 && *text != 0x7F);
}

int LLVMFuzzerTestOneInput(const uint8_t *data, size_t n)
{
    struct lines lines = {.argc = 0};
    char text[COMMAND_LINE_ERROR_MAX];
    const struct machine machine = {UINT64_C(8) << 30, 4};
    struct server_options options;
    char *whole = input_text((struct span){data, n});
    for (size_t i = 0; i < n; i++)
        if (whole[i] == '\0')
            whole[i] = '\n';
    split(whole, n, &lines);
    clearenv();
    for (size_t i = 0; i < lines.n_variables; i++)
        must(putenv(lines.variables[i]) == 0);
    memset(text, 0xA5, sizeof text);
    enum options_outcome outcome =
        options_read(lines.argc, lines.arguments, &machine, &options, text);
    must(memchr(text, '\0', sizeof text) != NULL);
    if (outcome == OPTIONS_RUN)
        check_options(&options);
    must((outcome == OPTIONS_REFUSED) == (text[0] != '\0'));
    if (outcome == OPTIONS_REFUSED)
        check_line(text);
    clearenv();
    free(whole);
    return 0;
}
