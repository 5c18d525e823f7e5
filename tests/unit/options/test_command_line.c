/* Tests command_line.c, option_value.c. */
#include <setjmp.h>
#include <stdarg.h>
#include <stddef.h>
#include <stdint.h>

#include <cmocka.h>

#include <stdlib.h>

#include "base/command_line.h"

static void counts(void **state)
{
    (void)state;
    uint64_t n = 7;
    assert_true(text_to_number(OPTION_COUNT, "0", &n) && n == 0);
    assert_true(text_to_number(OPTION_COUNT, "18446744073709551615", &n) && n == UINT64_MAX);
    assert_true(text_to_number(OPTION_COUNT, "0042", &n) && n == 42);
    static const char *const nonsense[] = {"",
                                           " 1",
                                           "1 ",
                                           "-1",
                                           "+1",
                                           "0x10",
                                           "1e3",
                                           "1.",
                                           "1K",
                                           "one",
                                           "18446744073709551616",
                                           "18446744073709551620",
                                           "36893488147419103232"};
    for (size_t i = 0; i < sizeof nonsense / sizeof *nonsense; i++) {
        if (text_to_number(OPTION_COUNT, nonsense[i], &n))
            fail_msg("\"%s\"", nonsense[i]);
        assert_int_equal(n, 42);
    }
}

static void bytes_take_suffixes_of_1024(void **state)
{
    (void)state;
    uint64_t n = 7;
    assert_true(text_to_number(OPTION_BYTES, "5", &n) && n == 5);
    assert_true(text_to_number(OPTION_BYTES, "1K", &n) && n == 1024);
    assert_true(text_to_number(OPTION_BYTES, "3KiB", &n) && n == 3072);
    assert_true(text_to_number(OPTION_BYTES, "2M", &n) && n == UINT64_C(2) << 20);
    assert_true(text_to_number(OPTION_BYTES, "2MiB", &n) && n == UINT64_C(2) << 20);
    assert_true(text_to_number(OPTION_BYTES, "4G", &n) && n == UINT64_C(4) << 30);
    assert_true(text_to_number(OPTION_BYTES, "4GiB", &n) && n == UINT64_C(4) << 30);
    assert_true(text_to_number(OPTION_BYTES, "1T", &n) && n == UINT64_C(1) << 40);
    assert_true(text_to_number(OPTION_BYTES, "16777215TiB", &n) && n == UINT64_C(16777215) << 40);
    static const char *const two_gib[] = {"2g",   "2Gi",   "2GB",  "2gb",        "2gib",
                                          "2 GB", "2048m", "2.0G", "2147483648b"};
    for (size_t i = 0; i < sizeof two_gib / sizeof *two_gib; i++)
        assert_true(text_to_number(OPTION_BYTES, two_gib[i], &n) && n == UINT64_C(2) << 30);
    assert_true(text_to_number(OPTION_BYTES, "1.5GiB", &n) && n == UINT64_C(3) << 29);
    assert_true(text_to_number(OPTION_BYTES, "0.1k", &n) && n == 102);
    assert_true(text_to_number(OPTION_BYTES, "1Pi", &n) && n == UINT64_C(1) << 50);
    assert_true(text_to_number(OPTION_BYTES, "1.29e8", &n) && n == 129000000);
    static const char *const nonsense[] = {"K",    "1.5",   "1.G",     ".5G",        "1,5G", "-1K",
                                           "1KK",  "1KiB ", "1 ",      "1i",         "1bi",  "1e",
                                           "1e19", "1Gbi",  "1GiBfoo", "16777216TiB"};
    n = 42;
    for (size_t i = 0; i < sizeof nonsense / sizeof *nonsense; i++) {
        if (text_to_number(OPTION_BYTES, nonsense[i], &n))
            fail_msg("\"%s\"", nonsense[i]);
        assert_int_equal(n, 42);
    }
}

static void durations_need_their_unit(void **state)
{
    (void)state;
    uint64_t ms = 7;
    assert_true(text_to_number(OPTION_TIME, "250ms", &ms) && ms == 250);
    assert_true(text_to_number(OPTION_TIME, "60s", &ms) && ms == 60000);
    assert_true(text_to_number(OPTION_TIME, "5m", &ms) && ms == 300000);
    assert_true(text_to_number(OPTION_TIME, "2h", &ms) && ms == 7200000);
    assert_true(text_to_number(OPTION_TIME, "1.5h", &ms) && ms == 5400000);
    assert_false(text_to_number(OPTION_TIME, "60", &ms));
    assert_false(text_to_number(OPTION_TIME, "60 s", &ms));
    assert_true(text_to_number(OPTION_TIME, "1d", &ms) && ms == 86400000);
    assert_false(text_to_number(OPTION_TIME, "s", &ms));
    assert_false(text_to_number(OPTION_TIME, "18446744073709551615s", &ms));
}

static const char *const fruits[] = {"apple", "pear", NULL};
static const struct command_option table[] = {
    {.name = "count",
     .letter = 'c',
     .kind = OPTION_COUNT,
     .value = "N",
     .help = "",
     .min = 1,
     .max = 9,
     .default_number = 4,
     .variable = "TEST_COUNT"},
    {.name = "fruit",
     .letter = 'f',
     .kind = OPTION_WORD,
     .value = "NAME",
     .help = "",
     .words = fruits},
    {.name = "quiet", .letter = 'q', .kind = OPTION_SWITCH, .help = ""},
    {.name = "wait",
     .kind = OPTION_TIME,
     .value = "TIME",
     .help = "",
     .max = 5000,
     .default_number = 2000},
    {.name = "help", .kind = OPTION_PRINT, .help = ""},
    {.name = NULL},
};

static enum command_line_outcome read_words(struct command_line *line, const char *const *words)
{
    int argc = 0;
    while (words[argc] != NULL)
        argc++;
    return command_line_read(line, table, argc, (char *const *)(uintptr_t)words);
}

#define WORDS(...)        \
    (const char *const[]) \
    {                     \
        __VA_ARGS__, NULL \
    }

static void options_are_written_in_four_ways(void **state)
{
    (void)state;
    const char *const *const cases[] = {WORDS("--count", "7", "a"), WORDS("--count=7", "a"),
                                        WORDS("a", "-c", "7"), WORDS("-c7", "--", "a")};
    for (size_t i = 0; i < 4; i++) {
        struct command_line line;
        assert_int_equal(read_words(&line, cases[i]), COMMAND_LINE_READ);
        assert_int_equal(command_line_number(&line, "count"), 7);
        assert_int_equal(line.n_operands, 1);
        assert_string_equal(line.operands[0], "a");
        command_line_free(&line);
    }
}

static void the_command_line_wins_over_the_environment_over_the_default(void **state)
{
    (void)state;
    struct command_line line;
    unsetenv("TEST_COUNT");
    assert_int_equal(read_words(&line, WORDS("-q", "-fpear")), COMMAND_LINE_READ);
    assert_int_equal(command_line_number(&line, "count"), 4);
    assert_null(command_line_text(&line, "count"));
    assert_int_equal(command_line_number(&line, "fruit"), 1);
    assert_int_equal(command_line_number(&line, "wait"), 2000);
    assert_true(command_line_on(&line, "quiet"));
    command_line_free(&line);
    setenv("TEST_COUNT", "5", 1);
    assert_int_equal(read_words(&line, WORDS("--quiet=off")), COMMAND_LINE_READ);
    assert_int_equal(command_line_number(&line, "count"), 5);
    assert_false(command_line_on(&line, "quiet"));
    command_line_free(&line);
    assert_int_equal(read_words(&line, WORDS("-c1", "-c2")), COMMAND_LINE_READ);
    assert_int_equal(command_line_number(&line, "count"), 2);
    size_t at = 0;
    assert_string_equal(command_line_next(&line, "count", &at), "1");
    assert_string_equal(command_line_next(&line, "count", &at), "2");
    assert_null(command_line_next(&line, "count", &at));
    command_line_free(&line);
    setenv("TEST_COUNT", "10", 1);
    assert_int_equal(read_words(&line, WORDS("a")), COMMAND_LINE_WRONG);
    assert_string_equal(line.error,
                        "cannot use TEST_COUNT '10': expected a whole number from 1 to 9");
    command_line_free(&line);
    assert_int_equal(read_words(&line, WORDS("--help", "--nonsense")), COMMAND_LINE_PRINT);
    command_line_free(&line);
    unsetenv("TEST_COUNT");
}

static void words_that_resemble_each_other(void **state)
{
    (void)state;
    assert_true(text_resembles("thread", "threads"));
    assert_true(text_resembles("pussh", "push"));
    assert_true(text_resembles("desc", "describe"));
    assert_true(text_resembles("Threads", "threads"));
    assert_false(text_resembles("nonsense", "threads"));
    assert_false(text_resembles("", "threads"));
    assert_false(text_resembles("x", "xylophone"));
}

int main(void)
{
    const struct CMUnitTest tests[] = {
        cmocka_unit_test(counts),
        cmocka_unit_test(bytes_take_suffixes_of_1024),
        cmocka_unit_test(durations_need_their_unit),
        cmocka_unit_test(options_are_written_in_four_ways),
        cmocka_unit_test(the_command_line_wins_over_the_environment_over_the_default),
        cmocka_unit_test(words_that_resemble_each_other),
    };
    return cmocka_run_group_tests_name("command_line", tests, NULL, NULL);
}
