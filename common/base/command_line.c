#include "base/command_line.h"

#include <stdarg.h>
#include <stdlib.h>
#include <string.h>

#include "base/must.h"

/* -- Mistakes -- */

static enum command_line_outcome line_is_wrong(struct command_line *line, const char *format, ...)
    __attribute__((format(printf, 2, 3)));

static enum command_line_outcome line_is_wrong(struct command_line *line, const char *format, ...)
{
    va_list args;
    va_start(args, format);
    vsnprintf(line->error, sizeof line->error, format, args);
    va_end(args);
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
    char shown[OPTION_SHOWN_MAX];
    char name[32] = "";
    if (argument[1] == '-')
        snprintf(name, sizeof name, "%.*s", (int)strcspn(argument + 2, "="), argument + 2);
    option_text_shown(argument, shown);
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
    char shown[OPTION_SHOWN_MAX];
    const char *variable = command_line_value(line, name)->source;
    return line_is_wrong(line, "cannot use %s%s '%s': %s", variable == NULL ? "--" : "",
                         variable == NULL ? name : variable, option_text_shown(text, shown), why);
}

enum command_line_outcome command_line_unexpected(struct command_line *line, int operand)
{
    char shown[OPTION_SHOWN_MAX];
    return line_is_wrong(line, "unexpected argument '%s'; --help shows what is accepted",
                         option_text_shown(line->operands[operand], shown));
}

enum command_line_outcome command_line_check_path(struct command_line *line, int operand,
                                                  const char *name)
{
    const struct command_option path = {.kind = OPTION_PATH, .value = name};
    struct option_value value;
    char shown[OPTION_SHOWN_MAX];
    char why[OPTION_REASON_MAX];
    if (option_parse(&path, line->operands[operand], &value, why))
        return COMMAND_LINE_READ;
    return line_is_wrong(line, "cannot use %s '%s': %s", name,
                         option_text_shown(line->operands[operand], shown), why);
}

/* -- Values -- */

static enum command_line_outcome set_value(struct command_line *line,
                                           const struct command_option *option, const char *text,
                                           const char *variable)
{
    struct option_value *value = &line->values[option - line->options];
    char why[OPTION_REASON_MAX];
    *value = (struct option_value){.source = variable};
    if (!option_parse(option, text, value, why))
        return command_line_refuse(line, option->name, option->is_secret ? "..." : text, why);
    line->given[line->n_given++] = (struct option_given){.option = option, .text = value->text};
    return COMMAND_LINE_READ;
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

int command_line_first_operand(const struct command_option *options, int argc, char *const *argv)
{
    int i = 0;
    for (; i < argc && argv[i][0] == '-' && argv[i][1] != '\0'; i++) {
        const char *text = NULL;
        const struct command_option *option = find_option(options, argv[i], &text);
        const bool takes_next_word = option != NULL && text == NULL &&
                                     option->kind != OPTION_SWITCH && option->kind != OPTION_PRINT;
        if (takes_next_word && i + 1 < argc)
            i++;
    }
    return i;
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
        char number[OPTION_NUMBER_MAX];
        const char *fallback = o->default_text != NULL ? o->default_text
                               : o->default_number != 0
                                   ? option_number_text(o->kind, o->default_number, number)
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
