/* What a setting accepts, with one parser for each kind of value. Command lines (command_line.h) and
 * environment variables (settings.h) both use it. docs/reference/commands.md has the rules. */
#pragma once

#include <stdbool.h>
#include <stdint.h>

enum option_kind {
    OPTION_SWITCH, /* --name, --name=on or --name=off */
    OPTION_TEXT,
    OPTION_PATH,  /* a file, a directory or a URL */
    OPTION_TOKEN, /* any text; access/token.h reads it */
    OPTION_WORD,  /* one of `words` */
    OPTION_COUNT, /* a whole number */
    OPTION_BYTES, /* 4096, 64k, 1.5GiB */
    OPTION_TIME,  /* 500ms, 10s, 5m, 1h */
    OPTION_PRINT, /* --help and --version: options after it are not read */
};

/* A row of a table of options or variables. */
struct command_option {
    const char *name;  /* the option's name, without dashes; NULL: the end of a table of options */
    const char *value; /* the name of the value in --help; NULL: the option has no value */
    const char *help;  /* lines, separated by \n */
    const char *heading;      /* begins a new group of options in --help; NULL: none */
    const char *variable;     /* environment variable; NULL: none */
    const char *default_text; /* default of a text or a word; NULL: none */
    uint64_t default_number;  /* default of a count, a size or a time; 0: none */
    uint64_t min, max;        /* range of a count, a size or a time */
    const char *const *words; /* the values of an OPTION_WORD; ends with NULL */
    enum option_kind kind;
    char letter;     /* the short form, such as 'h'; 0: none */
    bool can_be_off; /* a text or a path may be "off", which disables the feature */
    bool is_secret;  /* errors do not show the value */
};

struct option_value {
    const char *text;   /* words, including "off", in their usual spelling; NULL: no value */
    const char *source; /* the variable that gave the value; NULL: another source */
    uint64_t number;    /* the count, bytes, milliseconds, index of the word, or 1 for on */
    bool is_default;    /* neither the command line nor a variable has given a value */
};

enum {
    OPTION_REASON_MAX = 256,
    OPTION_SHOWN_MAX = 72,
    OPTION_NUMBER_MAX = 32
};

/* Sets value->text and value->number, and borrows `text`. Returns false if the option does not
 * accept the text. `reason` then has the cause, or the allowed forms. */
bool option_parse(const struct command_option *option, const char *text, struct option_value *value,
                  char reason[static OPTION_REASON_MAX]);

/* Copies a text for an error, without control characters. Cuts long texts. */
const char *option_text_shown(const char *text, char out[static OPTION_SHOWN_MAX]);

/* Writes the number in the largest unit that leaves no rest: "2GiB", "90s". */
const char *option_number_text(enum option_kind kind, uint64_t number,
                               char out[static OPTION_NUMBER_MAX]);

/* Reads a number as options of this kind do: OPTION_COUNT, OPTION_BYTES or OPTION_TIME. Returns
 * false, and leaves *number as it is, if the text is anything else. */
bool text_to_number(enum option_kind kind, const char *text, uint64_t *number);
