/* Tests options.c. */
/* The manual page and --help agree with the table of options. */
#include <setjmp.h>
#include <stdarg.h>
#include <stddef.h>
#include <stdint.h>

#include <cmocka.h>

#include <stdio.h>
#include <stdlib.h>
#include <string.h>

#include "options/options.h"

enum {
    HELP_MAX = 16384
};

static char *read_manual(void)
{
    FILE *file = fopen(MANUAL, "re");
    if (file == NULL)
        fail_msg("cannot read %s", MANUAL);
    char *text = test_calloc(1, 65536);
    size_t n = fread(text, 1, 65535, file);
    assert_true(n > 0 && n < 65535);
    fclose(file);
    return text;
}

static void read_help(char help[static HELP_MAX])
{
    FILE *out = fmemopen(help, HELP_MAX, "w");
    assert_non_null(out);
    options_print_help(out);
    assert_true(ftell(out) < HELP_MAX);
    fclose(out);
}

static void help_fits_a_terminal(void **state)
{
    (void)state;
    char help[HELP_MAX];
    read_help(help);
    for (const char *line = help; *line != '\0'; line += strcspn(line, "\n") + 1) {
        if (strcspn(line, "\n") > 80)
            fail_msg("%.100s", line);
    }
}

/* Finds the default of an option in --help, such as "2GiB". "": there is none. */
static void find_default(const char *help, const char *name, char out[static 64])
{
    char start[64];
    snprintf(start, sizeof start, " --%s%s", name, strcmp(name, "insecure") == 0 ? "\n" : " ");
    const char *from = strstr(help, start);
    if (from == NULL)
        fail_msg("--help lacks --%s", name);
    const char *next = strstr(from + 1, " --");
    const char *found = strstr(from, "[default: ");
    out[0] = '\0';
    if (found != NULL && (next == NULL || found < next))
        snprintf(out, 64, "%.*s", (int)strcspn(found + 10, "]"), found + 10);
}

/* Copies the entry of an option from the manual: from its .It to the next .It. */
static void find_entry(const char *manual, const char *name, char *entry, size_t room)
{
    char start[64];
    snprintf(start, sizeof start, "\n.It Fl -%s", name);
    const char *from = strstr(manual, start);
    if (from == NULL) {
        fail_msg("the manual has no entry for --%s", name);
        return;
    }
    const char *body = from + strlen(start);
    const char *to = strstr(body, "\n.It ");
    const char *end = strstr(body, "\n.El");
    if (to == NULL || (end != NULL && end < to))
        to = end;
    assert_non_null(to);
    assert_true((size_t)(to - from) < room);
    memcpy(entry, from, (size_t)(to - from));
    entry[to - from] = '\0';
}

static void the_manual_describes_every_option_with_its_default(void **state)
{
    (void)state;
    char *manual = read_manual();
    char help[HELP_MAX];
    read_help(help);
    for (const struct command_option *option = options_table; option->kind != OPTION_PRINT;
         option++) {
        char entry[8192];
        char word[128];
        char value[64];
        find_entry(manual, option->name, entry, sizeof entry);
        find_default(help, option->name, value);
        snprintf(word, sizeof word, "Default: %s.", value);
        if (value[0] != '\0' && strstr(entry, word) == NULL)
            fail_msg("the manual does not say \"%s\" of --%s", word, option->name);
        snprintf(word, sizeof word, " Ar %s\n", option->value ? option->value : "");
        if (option->value != NULL && strstr(entry, word) == NULL)
            fail_msg("the manual names another value of --%s", option->name);
    }
    test_free(manual);
}

static void the_manual_names_every_variable_and_no_other(void **state)
{
    (void)state;
    char *manual = read_manual();
    size_t variables = 0;
    for (const struct command_option *option = options_table; option->name != NULL; option++) {
        char word[64];
        if (option->variable == NULL)
            continue;
        variables++;
        snprintf(word, sizeof word, "\n.It Ev %s\n", option->variable);
        if (strstr(manual, word) == NULL)
            fail_msg("the manual lacks %s", option->variable);
    }
    size_t named = 0;
    for (const char *at = manual; (at = strstr(at, "\n.It Ev ")) != NULL; at++)
        named++;
    assert_int_equal(named, variables);
    test_free(manual);
}

int main(void)
{
    const struct CMUnitTest tests[] = {
        cmocka_unit_test(help_fits_a_terminal),
        cmocka_unit_test(the_manual_describes_every_option_with_its_default),
        cmocka_unit_test(the_manual_names_every_variable_and_no_other),
    };
    return cmocka_run_group_tests_name("options_documented", tests, NULL, NULL);
}
