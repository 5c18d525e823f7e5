/* The command line of gradfoldd and gradfoldctl. A table of options says what is accepted, checks
 * values, reads the environment and prints --help.
 *
 * An option is written --name VALUE, --name=VALUE, -n VALUE or -nVALUE. An option that is not on
 * the command line takes its value from its environment variable, else from its default. Reading
 * stops at the first error, with a message of one sentence. */
#pragma once

#include <stdbool.h>
#include <stddef.h>
#include <stdint.h>
#include <stdio.h>

#include "base/option_value.h"

enum {
    COMMAND_LINE_OPTIONS_MAX = 40,
    COMMAND_LINE_ERROR_MAX = 512
};

/* Texts are borrowed from argv, the environment and the table. */
struct command_line {
    const struct command_option *options;
    struct option_value values[COMMAND_LINE_OPTIONS_MAX];
    struct option_given {
        const struct command_option *option;
        const char *text;
    } * given; /* all values in use: of the command line in its order, then the others */
    size_t n_given;
    const char **operands; /* arguments that are not options */
    int n_operands;
    char error[COMMAND_LINE_ERROR_MAX];
};

enum command_line_outcome {
    COMMAND_LINE_READ,
    COMMAND_LINE_PRINT, /* line->given[0].option is the OPTION_PRINT */
    COMMAND_LINE_WRONG, /* line->error is one printable sentence */
};

/* Reads argv[0] to argv[argc - 1], without the name of the program. Call command_line_free() after
 * every outcome. */
enum command_line_outcome command_line_read(struct command_line *line,
                                            const struct command_option *options, int argc,
                                            char *const *argv);
void command_line_free(struct command_line *line);

/* Returns the index of the first word that is neither an option nor its value, or else argc. */
int command_line_first_operand(const struct command_option *options, int argc, char *const *argv);

/* The value of an option. `name` must be in the table. */
const struct option_value *command_line_value(const struct command_line *line, const char *name);
const char *command_line_text(const struct command_line *line, const char *name);
uint64_t command_line_number(const struct command_line *line, const char *name);
bool command_line_on(const struct command_line *line, const char *name);

/* Returns the next value of an option that may be repeated, or NULL after the last one. *at must be
 * 0 before the first call. */
const char *command_line_next(const struct command_line *line, const char *name, size_t *at);

/* Writes "cannot use --name 'TEXT': WHY" into line->error. */
enum command_line_outcome command_line_refuse(struct command_line *line, const char *name,
                                              const char *text, const char *why);

/* Writes the error for an operand that the program does not take into line->error. */
enum command_line_outcome command_line_unexpected(struct command_line *line, int operand);

/* Checks that an operand is a path, as an OPTION_PATH does. name: what --help calls the operand. */
enum command_line_outcome command_line_check_path(struct command_line *line, int operand,
                                                  const char *name);

/* Prints the options, their variables and defaults. */
void command_line_help(FILE *out, const struct command_option *options);

/* Did the user mean `word` when typing `typed`? */
bool text_resembles(const char *typed, const char *word);
