/* Tests options.c. */
#include <setjmp.h>
#include <stdarg.h>
#include <stddef.h>
#include <stdint.h>

#include <cmocka.h>

#include <stdio.h>
#include <string.h>

#include "fixture.h"

/* The arguments must be refused in one line that contains `about`. No option is set. */
static void refused(const char *const *words, const char *about)
{
    struct fixture f;
    fixture_init(&f);
    f.options.threads = 99;
    if (fixture_read(&f, words) != OPTIONS_REFUSED)
        fail_msg("%s %s was taken", words[0], words[0] == NULL || !words[1] ? "" : words[1]);
    if (strstr(f.text, about) == NULL)
        fail_msg("\"%s\" does not hold \"%s\"", f.text, about);
    assert_null(strchr(f.text, '\n'));
    assert_int_equal(f.options.threads, 99);
}

#define REFUSED(about, ...) refused((const char *const[]){__VA_ARGS__, NULL}, about)

static void unknown_words(void **state)
{
    (void)state;
    REFUSED("unknown option '--bogus'; --help lists", "--bogus");
    REFUSED("unknown option '--bogus=1'", "--bogus=1");
    REFUSED("unknown option '--thread'; did you mean --threads?", "--thread", "2");
    REFUSED("did you mean --threads?", "--Threads=2");
    REFUSED("did you mean --log-level?", "--loglevel=info");
    REFUSED("unknown option '-l'", "-l", "127.0.0.1:1");
    REFUSED("unknown option '--='", "--=");
    REFUSED("unexpected argument 'serve'", "serve");
    REFUSED("unexpected argument ''", "");
    REFUSED("unexpected argument '-'", "-");
    REFUSED("unexpected argument '7'", "--threads", "2", "7");
    REFUSED("unknown option '--a?b?'", "--a\nb\x1b");
}

static void missing_and_superfluous_values(void **state)
{
    (void)state;
    for (const struct command_option *option = options_table; option->name != NULL; option++) {
        char word[64];
        snprintf(word, sizeof word, "--%s", option->name);
        if (option->value != NULL) {
            REFUSED("needs a value", word);
            REFUSED("needs a value", word, "--insecure"); /* an option is no value */
        }
        snprintf(word, sizeof word, "--%s=", option->name);
        REFUSED(option->kind == OPTION_PRINT ? "takes no value" : "expected", word);
    }
    REFUSED("--help takes no value", "--help=threads");
    REFUSED("cannot use --insecure 'maybe': expected on or off", "--insecure=maybe");
    REFUSED("unexpected argument 'on'", "--insecure", "on");
}

static void numbers_out_of_range_or_no_numbers(void **state)
{
    (void)state;
    REFUSED("cannot use --threads '0': expected a whole number from 1 to 1024", "--threads", "0");
    REFUSED("1024", "--threads", "1025");
    REFUSED("from 1 to 64", "--io-threads", "0");
    REFUSED("from 1 to 64", "--io-threads", "65");
    REFUSED("'-1'", "--threads", "-1");
    REFUSED("'2 '", "--threads", "2 ");
    REFUSED("'2x'", "--threads=2x");
    REFUSED("'99999999999999999999'", "--threads", "99999999999999999999");
    REFUSED("1000000", "--max-connections", "1000001");
    REFUSED("from 16MiB", "--memory", "16383K");
    REFUSED("from 16MiB", "--memory", "0");
    REFUSED("1024TiB", "--memory", "1025TiB");
    REFUSED("18446744073709551616", "--max-body-bytes", "18446744073709551616");
    REFUSED("'17179869184G'", "--max-body-bytes", "17179869184G"); /* 2^64 */
    REFUSED("from 1 to", "--max-body-bytes", "0");
    REFUSED("'60': expected a time with its unit", "--idle-timeout", "60");
    REFUSED("100ms", "--idle-timeout", "99ms");
    REFUSED("to 1d", "--idle-timeout", "25h");
}

static void invalid_words(void **state)
{
    (void)state;
    REFUSED("--kernels 'sse': expected auto, scalar, avx2 or avx512", "--kernels", "sse");
    REFUSED("error, warn, info or debug", "--log-level", "trace");
    REFUSED("'INFOS'", "--log-level", "INFOS");
    REFUSED("text or json", "--log-format", "xml");
    REFUSED("--admin 'on': expected", "--admin", "on");
    REFUSED("--admin-key '...': expected 32 to 64 of 0-9 and a-f", "--admin-key",
            "0123456789abcdef/0123456789abcdef");
    REFUSED("expected 32 to 64", "--admin-key", "0123456789abcdef0123456789abcde");
    char path[1100];
    memset(path, 'p', sizeof path - 1);
    path[sizeof path - 1] = '\0';
    REFUSED("at most 1023 bytes", "--port-file", path);
    path[108] = '\0';
    REFUSED("at most 107 bytes", "--unix", path);
    REFUSED("expected PATH", "--unix", "");
    REFUSED("a line break", "--unix", "two\nlines");
    REFUSED("an octal file mode from 0 to 777", "--unix-mode", "1000");
    REFUSED("an octal file mode from 0 to 777", "--unix-mode", "680");
}

static void invalid_addresses(void **state)
{
    (void)state;
    REFUSED("--listen 'gpu7:7433': expected a numeric address", "--listen", "gpu7:7433");
    REFUSED("'::1:7433'", "--listen", "::1:7433");
    REFUSED("'127.0.0.1:1,'", "--listen", "127.0.0.1:1,");
    REFUSED("',127.0.0.1:1'", "--listen", ",127.0.0.1:1");
    REFUSED("'127.0.0.1:65536'", "--admin", "127.0.0.1:65536");
}

static void a_private_key_needs_a_certificate(void **state)
{
    (void)state;
    REFUSED("cannot use --tls-key 'key.pem': --tls-cert is missing", "--tls-key", "key.pem");
    struct fixture f;
    fixture_init(&f);
    assert_int_equal(READ(&f, "--tls-key=key.pem", "--tls-cert=cert.pem"), OPTIONS_RUN);
}

static void the_same_address_twice(void **state)
{
    (void)state;
    REFUSED("'127.0.0.1:5': the address is given twice", "--listen=127.0.0.1:5",
            "--listen=localhost:5");
    REFUSED("--admin has the same address", "--listen=127.0.0.1:7434");
    struct fixture f;
    fixture_init(&f);
    assert_int_equal(READ(&f, "--listen=[::1]:0,[::1]:0", "--admin=[::1]:0"), OPTIONS_RUN);
}

static void variables_are_named_in_the_message(void **state)
{
    (void)state;
    static const struct {
        const char *variable;
        const char *about;
    } cases[] = {
        {"GRADFOLDD_THREADS=lots", "cannot use GRADFOLDD_THREADS 'lots': expected a whole number"},
        {"GRADFOLDD_THREADS=", "GRADFOLDD_THREADS '': expected"},
        {"GRADFOLDD_LISTEN=", "GRADFOLDD_LISTEN '': expected ADDR:PORT"},
        {"GRADFOLDD_LISTEN=127.0.0.1:1;[::1]:1", "GRADFOLDD_LISTEN"},
        {"GRADFOLDD_TLS_KEY=key.pem", "GRADFOLDD_TLS_KEY 'key.pem': --tls-cert is missing"},
        {"GRADFOLDD_LOCAL=shut", "GRADFOLDD_LOCAL 'shut': expected open, token or own"},
        {"GRADFOLDD_INSECURE=2", "GRADFOLDD_INSECURE '2': expected on or off"},
        {"GRADFOLDD_PORT_FILE=", "GRADFOLDD_PORT_FILE '': expected PATH"},
        {"GRADFOLDD_LOG_FORMAT=j\nson", "GRADFOLDD_LOG_FORMAT 'j?son': it contains a line break"},
    };
    for (size_t i = 0; i < sizeof cases / sizeof *cases; i++) {
        const char *const variables[] = {cases[i].variable, NULL};
        struct fixture f;
        fixture_init(&f);
        f.variables = variables;
        assert_int_equal(READ(&f, NULL), OPTIONS_REFUSED);
        if (strstr(f.text, cases[i].about) == NULL)
            fail_msg("\"%s\" does not hold \"%s\"", f.text, cases[i].about);
    }
}

/* Random arguments do not crash. Each error is one printable line. */
static void random_words_are_refused_in_one_line(void **state)
{
    (void)state;
    static const char *const parts[] = {
        "--",         "-",    "listen", "threads",  "=", "[",
        "::1",        "]",    ":",      "7433",     ",", "K",
        "\n",         "\xff", "help",   "insecure", "",  "99999999999999999999",
        "127.0.0.1:", "off",  "ms",     "admin"};
    uint32_t seed = 4711;
    for (int round = 0; round < 20000; round++) {
        char words[3][128] = {"", "", ""};
        for (int i = 0; i < 12; i++) {
            seed = seed * 1664525u + 1013904223u;
            const char *part = parts[(seed >> 16) % (sizeof parts / sizeof *parts)];
            size_t used = strlen(words[i / 4]);
            snprintf(words[i / 4] + used, sizeof words[0] - used, "%s", part);
        }
        struct fixture f;
        fixture_init(&f);
        if (READ(&f, words[0], words[1], words[2]) != OPTIONS_REFUSED) {
            /* Random words are sound only if they begin with an option, or ask for help. */
            assert_true(words[0][0] == '-' || strcmp(words[1], "--help") == 0 ||
                        strcmp(words[2], "--help") == 0);
            continue;
        }
        assert_true(f.text[0] != '\0');
        for (const char *c = f.text; *c != '\0'; c++)
            assert_true(*c >= ' ' && *c <= '~');
        assert_true(strlen(f.text) < 600);
    }
}

int main(void)
{
    const struct CMUnitTest tests[] = {
        cmocka_unit_test(unknown_words),
        cmocka_unit_test(missing_and_superfluous_values),
        cmocka_unit_test(numbers_out_of_range_or_no_numbers),
        cmocka_unit_test(invalid_words),
        cmocka_unit_test(invalid_addresses),
        cmocka_unit_test(a_private_key_needs_a_certificate),
        cmocka_unit_test(the_same_address_twice),
        cmocka_unit_test(variables_are_named_in_the_message),
        cmocka_unit_test(random_words_are_refused_in_one_line),
    };
    return cmocka_run_group_tests_name("options_refused", tests, NULL, NULL);
}
