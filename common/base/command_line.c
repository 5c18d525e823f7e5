#include "base/command_line.h"

#include <inttypes.h>
#include <stdarg.h>
#include <stdlib.h>
#include <string.h>

#include "base/error.h"
#include "base/must.h"

/* -- Numbers in texts -- */

struct number_unit {
    const char *name;
    uint64_t factor;
};

/* --help prints the first name of a unit. */
static const struct number_unit count_units[] = {{"", 1}, {NULL, 0}};
static const struct number_unit byte_units[] = {
    {"TiB", UINT64_C(1) << 40},
    {"T", UINT64_C(1) << 40},
    {"GiB", 1 << 30},
    {"G", 1 << 30},
    {"MiB", 1 << 20},
    {"M", 1 << 20},
    {"KiB", 1 << 10},
    {"K", 1 << 10},
    {"", 1},
    {NULL, 0},
};
static const struct number_unit time_units[] = {{"d", 86400000}, {"h", 3600000}, {"m", 60000},
                                                {"s", 1000},     {"ms", 1},      {NULL, 0}};

static const struct number_unit *units_of(enum option_kind kind)
{
    return kind == OPTION_BYTES ? byte_units : kind == OPTION_TIME ? time_units : count_units;
}

bool text_to_number(enum option_kind kind, const char *text, uint64_t *number)
{
    const struct number_unit *units = units_of(kind);
    size_t digits = strspn(text, "0123456789");
    uint64_t n = 0;
    for (size_t i = 0; i < digits; i++) {
        if (__builtin_mul_overflow(n, 10, &n) ||
            __builtin_add_overflow(n, (uint64_t)(text[i] - '0'), &n))
            return false;
    }
    while (units->name != NULL && strcmp(units->name, text + digits) != 0)
        units++;
    if (digits == 0 || units->name == NULL || __builtin_mul_overflow(n, units->factor, &n))
        return false;
    *number = n;
    return true;
}

int text_to_word(const char *text, const char *const *words)
{
    for (int i = 0; words[i] != NULL; i++) {
        if (strcmp(text, words[i]) == 0)
            return i;
    }
    return -1;
}

/* Writes the number in the largest unit that leaves no rest: "2GiB", "90s". */
static const char *number_text(enum option_kind kind, uint64_t number, char out[static 32])
{
    const struct number_unit *unit = units_of(kind);
    while (number % unit->factor != 0 || (number == 0 && unit[1].name != NULL))
        unit++;
    snprintf(out, 32, "%" PRIu64 "%s", number / unit->factor, unit->name);
    return out;
}

/* -- Mistakes -- */

/* Copies the text without control characters. Cuts long texts. */
static const char *printable(const char *text, char out[static 72])
{
    size_t n = 0;
    for (; text[n] != '\0' && n < 68; n++)
        out[n] = text[n] < ' ' || text[n] > '~' ? '?' : text[n];
    memcpy(out + n, text[n] == '\0' ? "" : "...", text[n] == '\0' ? 1 : 4);
    return out;
}

static enum command_line_outcome line_is_wrong(struct command_line *line, const char *format, ...)
    __attribute__((format(printf, 2, 3)));

static enum command_line_outcome line_is_wrong(struct command_line *line, const char *format, ...)
{
    va_list args;
    va_start(args, format);
    vsnprintf(line->error, sizeof line->error, format, args);
    va_end(args);
    error_hide_tokens(line->error);
    return COMMAND_LINE_WRONG;
}

/* Counts the letters to insert, delete or replace to get from one word to the other. */
static size_t letters_apart(const char *a, const char *b)
{
    size_t row[32];
    size_t n = strlen(b);
    if (n >= 32)
        return n;
    for (size_t j = 0; j <= n; j++)
        row[j] = j;
    for (size_t i = 0; a[i] != '\0'; i++) {
        size_t diagonal = row[0]++;
        for (size_t j = 0; j < n; j++) {
            size_t replaced = diagonal + (a[i] != b[j]);
            size_t shifted = (row[j] < row[j + 1] ? row[j] : row[j + 1]) + 1;
            diagonal = row[j + 1];
            row[j + 1] = replaced < shifted ? replaced : shifted;
        }
    }
    return row[n];
}

bool text_resembles(const char *typed, const char *word)
{
    size_t n = strlen(typed);
    return n >= 2 && (strncmp(typed, word, n) == 0 || letters_apart(typed, word) <= (n + 2) / 3);
}

static enum command_line_outcome unknown_option(struct command_line *line, const char *argument)
{
    char shown[72];
    char name[32] = "";
    if (argument[1] == '-')
        snprintf(name, sizeof name, "%.*s", (int)strcspn(argument + 2, "="), argument + 2);
    printable(argument, shown);
    for (const struct command_option *option = line->options; option->name != NULL; option++) {
        if (text_resembles(name, option->name))
            return line_is_wrong(line, "unknown option '%s'; did you mean --%s?", shown,
                                 option->name);
    }
    return line_is_wrong(line, "unknown option '%s'; --help lists the options", shown);
}

enum command_line_outcome command_line_refuse(struct command_line *line, const char *name,
                                              const char *text, const char *why)
{
    char shown[72];
    const char *variable = command_line_value(line, name)->source;
    return line_is_wrong(line, "cannot use %s%s '%s': %s", variable == NULL ? "--" : "",
                         variable == NULL ? name : variable, printable(text, shown), why);
}

enum command_line_outcome command_line_unexpected(struct command_line *line, int operand)
{
    char shown[72];
    return line_is_wrong(line, "unexpected argument '%s'; --help shows what is accepted",
                         printable(line->operands[operand], shown));
}

/* -- Values -- */

static const char *const switch_words[] = {"off", "on", "false", "true", "no",
                                           "yes", "0",  "1",     NULL};

/* Writes "expected a size from 1MiB to 4GiB". */
static void describe_expected(const struct command_option *option, char out[static 256])
{
    static const char *const things[] = {[OPTION_COUNT] = "whole number",
                                         [OPTION_BYTES] = "size",
                                         [OPTION_TIME] = "time with its unit,"};
    char min[32];
    char max[32];
    switch (option->kind) {
    case OPTION_SWITCH:
        snprintf(out, 256, "expected on or off");
        return;
    case OPTION_WORD:
        out[0] = '\0';
        for (const char *const *word = option->words; *word != NULL; word++) {
            size_t n = strlen(out);
            snprintf(out + n, 256 - n, "%s%s",
                     n == 0            ? "expected "
                     : word[1] == NULL ? " or "
                                       : ", ",
                     *word);
        }
        return;
    case OPTION_COUNT:
    case OPTION_BYTES:
    case OPTION_TIME:
        snprintf(out, 256, "expected a %s from %s", things[option->kind],
                 number_text(option->kind, option->min, min));
        if (option->max < UINT64_MAX - 1)
            snprintf(out + strlen(out), 256 - strlen(out), " to %s",
                     number_text(option->kind, option->max, max));
        return;
    default:
        snprintf(out, 256, "expected %s", option->value);
    }
}

static bool option_accepts(const struct command_option *option, const char *text, uint64_t *number)
{
    int word;
    switch (option->kind) {
    case OPTION_SWITCH:
        word = text_to_word(text, switch_words);
        *number = (uint64_t)word % 2;
        return word >= 0;
    case OPTION_WORD:
        word = text_to_word(text, option->words);
        *number = (uint64_t)word;
        return word >= 0;
    case OPTION_COUNT:
    case OPTION_BYTES:
    case OPTION_TIME:
        return text_to_number(option->kind, text, number) && *number >= option->min &&
               *number <= option->max;
    default:
        return text[0] != '\0';
    }
}

static enum command_line_outcome set_value(struct command_line *line,
                                           const struct command_option *option, const char *text,
                                           const char *variable)
{
    struct option_value *value = &line->values[option - line->options];
    char why[256];
    *value = (struct option_value){.text = text, .source = variable};
    line->given[line->n_given++] = (struct option_given){.option = option, .text = text};
    if (option_accepts(option, text, &value->number))
        return COMMAND_LINE_READ;
    describe_expected(option, why);
    return command_line_refuse(line, option->name, text, why);
}

/* -- Reading -- */

/* argument: "--name", "--name=VALUE", "-n" or "-nVALUE". *text: VALUE, or NULL without one. */
static const struct command_option *find_option(const struct command_option *options,
                                                const char *argument, const char **text)
{
    bool is_long = argument[1] == '-';
    size_t n = is_long ? strcspn(argument, "=") - 2 : 1;
    const char *name = argument + (is_long ? 2 : 1);
    *text = name[n] == '\0' ? NULL : name + n + is_long;
    for (; options->name != NULL; options++) {
        if (is_long ? strlen(options->name) == n && memcmp(options->name, name, n) == 0
                    : options->letter == name[0])
            return options;
    }
    return NULL;
}

static enum command_line_outcome read_option(struct command_line *line, char *const *argv, int argc,
                                             int *i)
{
    const char *text = NULL;
    const struct command_option *option = find_option(line->options, argv[*i], &text);
    if (option == NULL)
        return unknown_option(line, argv[*i]);
    if (option->kind == OPTION_PRINT) {
        line->given[0] = (struct option_given){.option = option};
        return text == NULL ? COMMAND_LINE_PRINT
                            : line_is_wrong(line, "--%s takes no value", option->name);
    }
    if (text == NULL && option->kind == OPTION_SWITCH)
        text = "on";
    if (text == NULL && *i + 1 < argc && strncmp(argv[*i + 1], "--", 2) != 0)
        text = argv[++*i];
    if (text == NULL)
        return line_is_wrong(line, "--%s needs a value: --%s %s", option->name, option->name,
                             option->value);
    return set_value(line, option, text, NULL);
}

/* Sets an option that is not on the command line from its variable or its default. */
static enum command_line_outcome read_elsewhere(struct command_line *line,
                                                const struct command_option *option)
{
    must(option - line->options < COMMAND_LINE_OPTIONS_MAX);
    struct option_value *value = &line->values[option - line->options];
    const char *text = option->variable == NULL ? NULL : getenv(option->variable);
    if (value->text != NULL)
        return COMMAND_LINE_READ;
    if (text != NULL)
        return set_value(line, option, text, option->variable);
    enum command_line_outcome outcome = COMMAND_LINE_READ;
    if (option->default_text != NULL)
        outcome = set_value(line, option, option->default_text, NULL);
    else
        value->number = option->default_number;
    value->is_default = true;
    return outcome;
}

enum command_line_outcome command_line_read(struct command_line *line,
                                            const struct command_option *options, int argc,
                                            char *const *argv)
{
    enum command_line_outcome outcome = COMMAND_LINE_READ;
    bool operands_only = false;
    *line = (struct command_line){
        .options = options,
        .given = calloc((size_t)argc + COMMAND_LINE_OPTIONS_MAX, sizeof *line->given),
        .operands = calloc((size_t)argc + 1, sizeof *line->operands),
    };
    if (line->given == NULL || line->operands == NULL)
        return line_is_wrong(line, "not enough memory");
    for (int i = 0; i < argc && outcome == COMMAND_LINE_READ; i++) {
        if (operands_only || argv[i][0] != '-' || argv[i][1] == '\0')
            line->operands[line->n_operands++] = argv[i];
        else if (strcmp(argv[i], "--") == 0)
            operands_only = true;
        else
            outcome = read_option(line, argv, argc, &i);
    }
    for (const struct command_option *option = options;
         outcome == COMMAND_LINE_READ && option->name != NULL; option++)
        outcome = read_elsewhere(line, option);
    return outcome;
}

void command_line_free(struct command_line *line)
{
    free(line->given);
    free(line->operands);
}

/* -- Asking -- */

const struct option_value *command_line_value(const struct command_line *line, const char *name)
{
    size_t i = 0;
    while (line->options[i].name != NULL && strcmp(line->options[i].name, name) != 0)
        i++;
    must(line->options[i].name != NULL && i < COMMAND_LINE_OPTIONS_MAX);
    return &line->values[i];
}

const char *command_line_text(const struct command_line *line, const char *name)
{
    return command_line_value(line, name)->text;
}

uint64_t command_line_number(const struct command_line *line, const char *name)
{
    return command_line_value(line, name)->number;
}

bool command_line_on(const struct command_line *line, const char *name)
{
    return command_line_value(line, name)->number != 0;
}

const char *command_line_next(const struct command_line *line, const char *name, size_t *at)
{
    const struct command_option *option =
        &line->options[command_line_value(line, name) - line->values];
    while (*at < line->n_given) {
        const struct option_given *given = &line->given[(*at)++];
        if (given->option == option)
            return given->text;
    }
    return NULL;
}

/* -- Help -- */

void command_line_help(FILE *out, const struct command_option *options)
{
    for (const struct command_option *o = options; o->name != NULL; o++) {
        char number[32];
        const char *fallback = o->default_text != NULL ? o->default_text
                               : o->default_number != 0
                                   ? number_text(o->kind, o->default_number, number)
                                   : NULL;
        if (o->heading != NULL)
            fprintf(out, "\n%s\n", o->heading);
        if (o->letter != 0)
            fprintf(out, "  -%c, --%s", o->letter, o->name);
        else
            fprintf(out, "      --%s", o->name);
        fprintf(out, "%s%s\n", o->value == NULL ? "" : " ", o->value == NULL ? "" : o->value);
        for (const char *at = o->help; *at != '\0';) {
            size_t n = strcspn(at, "\n");
            fprintf(out, "        %.*s\n", (int)n, at);
            at += n + (at[n] == '\n');
        }
        if (fallback != NULL)
            fprintf(out, "        [default: %s]%s", fallback, o->variable == NULL ? "\n" : " ");
        if (o->variable != NULL)
            fprintf(out, "%s[environment: %s]\n", fallback == NULL ? "        " : "", o->variable);
    }
}
