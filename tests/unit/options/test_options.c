#include <setjmp.h>
#include <stdarg.h>
#include <stddef.h>
#include <stdint.h>

#include <cmocka.h>

#include <stdio.h>
#include <stdlib.h>
#include <string.h>

#include "core/limits.h"
#include "fixture.h"

static void defaults_are_reachable_only_from_this_machine(void **state)
{
    (void)state;
    struct fixture f;
    fixture_init(&f);
    assert_int_equal(READ(&f, NULL), OPTIONS_RUN);
    const struct server_options *o = &f.options;
    assert_int_equal(o->n_listen, 1);
    assert_string_equal(o->listen[0].text, "127.0.0.1:7433");
    assert_true(o->has_admin);
    assert_string_equal(o->admin.text, "127.0.0.1:7434");
    assert_string_equal(o->port_file, "");
    assert_false(o->insecure);
    assert_false(o->local_needs_token);
    assert_true(o->has_strangers);
    assert_string_equal(o->identity, "");
    assert_in_range(o->job_bytes, UINT64_C(6900) << 20, UINT64_C(7) << 30);
    assert_int_equal(o->threads, 6);
    assert_int_equal(o->io_threads, 4);
    assert_null(o->kernels);
    assert_int_equal(o->log_level, LOG_LEVEL_INFO);
    assert_int_equal(o->log_format, LOG_FORMAT_TEXT);
    assert_string_equal(f.text, "");
}

static void port_0_frees_the_port_for_http_unless_one_is_given(void **state)
{
    (void)state;
    struct fixture f;
    fixture_init(&f);
    assert_int_equal(READ(&f, "--listen=127.0.0.1:0,127.0.0.1:80"), OPTIONS_RUN);
    assert_string_equal(f.options.admin.text, "127.0.0.1:0");
    assert_int_equal(READ(&f, "--listen=127.0.0.1:80,127.0.0.1:0"), OPTIONS_RUN);
    assert_string_equal(f.options.admin.text, "127.0.0.1:7434");
    assert_int_equal(READ(&f, "--listen=127.0.0.1:0", "--admin", "127.0.0.1:7434"), OPTIONS_RUN);
    assert_string_equal(f.options.admin.text, "127.0.0.1:7434");
    f.variables = (const char *const[]){"GRADFOLDD_ADMIN=127.0.0.1:7434", NULL};
    assert_int_equal(READ(&f, "--listen=127.0.0.1:0"), OPTIONS_RUN);
    assert_string_equal(f.options.admin.text, "127.0.0.1:7434");
}

static void the_words_after_run_are_no_options(void **state)
{
    (void)state;
    struct fixture f;
    fixture_init(&f);
    assert_int_equal(READ(&f, "--threads", "2", "--run", "true", "--threads=3", "-h"), OPTIONS_RUN);
    assert_int_equal(f.options.threads, 2);
    assert_string_equal(f.options.listen[0].text, "127.0.0.1:0");
    assert_int_equal(f.options.log_level, LOG_LEVEL_WARN);
    assert_int_equal(READ(&f, "--listen=127.0.0.1:80", "--log-level=info", "--run", "true"),
                     OPTIONS_RUN);
    assert_string_equal(f.options.listen[0].text, "127.0.0.1:80");
    assert_string_equal(f.options.admin.text, "127.0.0.1:0");
    assert_false(f.options.state_is_default);
    assert_int_equal(f.options.log_level, LOG_LEVEL_INFO);
    assert_int_equal(READ(&f, "--run=true"), OPTIONS_REFUSED);
    assert_int_equal(READ(&f, "--private", "--run", "true"), OPTIONS_REFUSED);
}

static void defaults_and_bounds_are_those_of_limits_h(void **state)
{
    (void)state;
    struct fixture f;
    fixture_init(&f);
    assert_int_equal(READ(&f, NULL), OPTIONS_RUN);
    assert_int_equal(f.options.max_body_bytes, DEFAULT_MAX_BODY_BYTES);
    assert_int_equal(f.options.max_connections, DEFAULT_MAX_CONNECTIONS);
    assert_int_equal(f.options.idle_ms, DEFAULT_IDLE_MS);
    assert_int_equal(f.options.job_timeout_ms, DEFAULT_JOB_TIMEOUT_MS);
    assert_int_equal(READ(&f, "--memory=16MiB"), OPTIONS_RUN);
    assert_int_equal(f.options.job_bytes, MEMORY_BYTES_MIN / 16 * 15);
    assert_int_equal(READ(&f, "--memory=16777215"), OPTIONS_REFUSED);
    assert_int_equal(READ(&f, "--idle-timeout=24h"), OPTIONS_RUN);
    assert_int_equal(f.options.idle_ms, LIMIT_TIME_MS);
}

/* Otherwise clients could make the kernel kill the server. */
static void clients_cannot_use_all_memory(void **state)
{
    (void)state;
    struct fixture f;
    fixture_init(&f);
    for (uint64_t memory = UINT64_C(64) << 20; memory < UINT64_C(1) << 42; memory *= 2) {
        const struct server_options *o = &f.options;
        f.machine.memory_bytes = memory;
        assert_int_equal(READ(&f, NULL), OPTIONS_RUN);
        uint64_t total = o->job_bytes + o->connection_bytes;
        assert_in_range(total, memory / 4 * 3, memory / 16 * 15);
    }
}

static void odd_machines_get_usable_defaults(void **state)
{
    (void)state;
    struct fixture f;
    fixture_init(&f);
    f.machine = (struct machine){.memory_bytes = 1000, .cpus = 0};
    assert_int_equal(READ(&f, NULL), OPTIONS_RUN);
    assert_true(f.options.job_bytes >= MEMORY_BYTES_MIN / 2);
    assert_int_equal(f.options.threads, 1);
    assert_int_equal(f.options.io_threads, 1);
    f.machine = (struct machine){.memory_bytes = UINT64_MAX, .cpus = 100000};
    assert_int_equal(READ(&f, NULL), OPTIONS_RUN);
    assert_int_equal(f.options.threads, 1024);
    assert_int_equal(f.options.io_threads, 4);
    machine_detect(&f.machine);
    assert_true(f.machine.memory_bytes >= UINT64_C(16) << 20 && f.machine.cpus >= 1);
}

static void every_option_can_be_given(void **state)
{
    (void)state;
    struct fixture f;
    fixture_init(&f);
    assert_int_equal(READ(&f, "--listen", "10.0.0.1:1", "--listen=[::1]:0", "--admin",
                          "localhost:0", "--unix", "/run/g", "--unix-mode", "0700", "--port-file",
                          "ports", "--insecure", "--memory", "64MiB", "--max-body-bytes", "1G",
                          "--max-connections", "7", "--idle-timeout", "1500ms", "--threads", "3",
                          "--idle-exit=1m", "--local=token", "--identity=/i", "--tls-cert", "c",
                          "--tls-key", "k", "--tls-client-ca=a", "--io-threads", "4", "--kernels",
                          "avx2", "--log-level", "debug", "--log-format", "json",
                          "--job-timeout=2h"),
                     OPTIONS_RUN);
    const struct server_options *o = &f.options;
    assert_int_equal(o->n_listen, 2);
    assert_string_equal(o->listen[0].text, "10.0.0.1:1");
    assert_string_equal(o->listen[1].text, "[::1]:0");
    assert_string_equal(o->admin.text, "127.0.0.1:0");
    assert_string_equal(o->unix_path, "/run/g");
    assert_int_equal(o->unix_mode, 0700);
    assert_string_equal(o->port_file, "ports");
    assert_true(o->insecure);
    assert_true(o->local_needs_token);
    assert_string_equal(o->identity, "/i");
    assert_string_equal(o->tls_cert, "c");
    assert_string_equal(o->tls_key, "k");
    assert_string_equal(o->tls_client_ca, "a");
    assert_int_equal(o->job_bytes, 60 << 20);
    assert_int_equal(o->job_timeout_ms, 7200000);
    assert_int_equal(o->max_body_bytes, 1 << 30);
    assert_int_equal(o->max_connections, 7);
    assert_int_equal(o->idle_ms, 1500);
    assert_int_equal(o->idle_exit_ms, 60000);
    assert_int_equal(o->threads, 3);
    assert_int_equal(o->io_threads, 4);
    assert_string_equal(o->kernels, "avx2");
    assert_int_equal(o->log_level, LOG_LEVEL_DEBUG);
    assert_int_equal(o->log_format, LOG_FORMAT_JSON);
}

static void every_variable_stands_in_for_its_option(void **state)
{
    (void)state;
    static const char *const variables[] = {"GRADFOLDD_LISTEN=10.0.0.1:1,[::1]:0",
                                            "GRADFOLDD_ADMIN=off",
                                            "GRADFOLDD_UNIX=g",
                                            "GRADFOLDD_UNIX_MODE=606",
                                            "GRADFOLDD_PORT_FILE=ports",
                                            "GRADFOLDD_INSECURE=1",
                                            "GRADFOLDD_MEMORY=64MiB",
                                            "GRADFOLDD_JOB_TIMEOUT=2h",
                                            "GRADFOLDD_MAX_BODY_BYTES=1G",
                                            "GRADFOLDD_MAX_CONNECTIONS=7",
                                            "GRADFOLDD_IDLE_TIMEOUT=1m",
                                            "GRADFOLDD_IDLE_EXIT=1s",
                                            "GRADFOLDD_THREADS=3",
                                            "GRADFOLDD_IO_THREADS=64",
                                            "GRADFOLDD_KERNELS=scalar",
                                            "GRADFOLDD_LOG_LEVEL=error",
                                            "GRADFOLDD_LOG_FORMAT=json",
                                            "GRADFOLDD_HELP=1",
                                            "GRADFOLDD_PORT=tcp://10.0.0.9:7433",
                                            NULL};
    struct fixture f;
    fixture_init(&f);
    f.variables = variables;
    assert_int_equal(READ(&f, NULL), OPTIONS_RUN);
    const struct server_options *o = &f.options;
    assert_int_equal(o->n_listen, 2);
    assert_string_equal(o->listen[1].text, "[::1]:0");
    assert_false(o->has_admin);
    assert_string_equal(o->unix_path, "g");
    assert_int_equal(o->unix_mode, 0606);
    assert_string_equal(o->port_file, "ports");
    assert_true(o->insecure);
    assert_int_equal(o->job_bytes, 60 << 20);
    assert_int_equal(o->job_timeout_ms, 7200000);
    assert_int_equal(o->max_body_bytes, 1 << 30);
    assert_int_equal(o->max_connections, 7);
    assert_int_equal(o->idle_ms, 60000);
    assert_int_equal(o->idle_exit_ms, 1000);
    assert_int_equal(o->threads, 3);
    assert_int_equal(o->io_threads, 64);
    assert_string_equal(o->kernels, "scalar");
    assert_int_equal(o->log_level, LOG_LEVEL_ERROR);
    assert_int_equal(o->log_format, LOG_FORMAT_JSON);
}

static void the_command_line_wins(void **state)
{
    (void)state;
    static const char *const variables[] = {"GRADFOLDD_LISTEN=0.0.0.0:1,0.0.0.0:2",
                                            "GRADFOLDD_THREADS=nonsense", "GRADFOLDD_INSECURE=on",
                                            "GRADFOLDD_LOG_LEVEL=debug", NULL};
    struct fixture f;
    fixture_init(&f);
    f.variables = variables;
    assert_int_equal(READ(&f, "--listen", "127.0.0.1:9", "--threads=2", "--insecure=off"),
                     OPTIONS_RUN);
    assert_int_equal(f.options.n_listen, 1);
    assert_string_equal(f.options.listen[0].text, "127.0.0.1:9");
    assert_int_equal(f.options.threads, 2);
    assert_false(f.options.insecure);
    assert_int_equal(f.options.log_level, LOG_LEVEL_DEBUG);
}

static void the_last_of_several_wins_but_listeners_add_up(void **state)
{
    (void)state;
    struct fixture f;
    fixture_init(&f);
    assert_int_equal(READ(&f, "--threads=2", "--threads=5", "--kernels=avx2", "--kernels=auto",
                          "--admin=off", "--admin=localhost:5", "--listen=localhost:0,[::1]:0",
                          "--listen=localhost:0"),
                     OPTIONS_RUN);
    assert_int_equal(f.options.threads, 5);
    assert_null(f.options.kernels);
    assert_true(f.options.has_admin);
    assert_int_equal(f.options.n_listen, 3);
}

static void sixteen_listeners_are_enough(void **state)
{
    (void)state;
    struct fixture f;
    fixture_init(&f);
    static const char four[] = "127.0.0.1:0,127.0.0.1:0,127.0.0.1:0,127.0.0.1:0";
    char list[4 * sizeof four];
    snprintf(list, sizeof list, "%s,%s,%s,%s", four, four, four, four);
    assert_int_equal(READ(&f, "--listen", list), OPTIONS_RUN);
    assert_int_equal(f.options.n_listen, 16);
    assert_int_equal(READ(&f, "--listen", list, "--listen", "[::1]:0"), OPTIONS_REFUSED);
    assert_non_null(strstr(f.text, "16 addresses at most"));
}

static void help_and_version_are_printed_whatever_the_environment(void **state)
{
    (void)state;
    static const char *const variables[] = {"GRADFOLDD_THREADS=nonsense", NULL};
    struct fixture f;
    fixture_init(&f);
    f.variables = variables;
    f.options.threads = 99;
    assert_int_equal(READ(&f, "--help", "--bogus"), OPTIONS_HELP);
    assert_int_equal(READ(&f, "-h"), OPTIONS_HELP);
    assert_int_equal(READ(&f, "--threads", "2", "--version"), OPTIONS_VERSION);
    assert_int_equal(f.options.threads, 99);
}

int main(void)
{
    const struct CMUnitTest tests[] = {
        cmocka_unit_test(defaults_are_reachable_only_from_this_machine),
        cmocka_unit_test(port_0_frees_the_port_for_http_unless_one_is_given),
        cmocka_unit_test(the_words_after_run_are_no_options),
        cmocka_unit_test(defaults_and_bounds_are_those_of_limits_h),
        cmocka_unit_test(clients_cannot_use_all_memory),
        cmocka_unit_test(odd_machines_get_usable_defaults),
        cmocka_unit_test(every_option_can_be_given),
        cmocka_unit_test(every_variable_stands_in_for_its_option),
        cmocka_unit_test(the_command_line_wins),
        cmocka_unit_test(the_last_of_several_wins_but_listeners_add_up),
        cmocka_unit_test(sixteen_listeners_are_enough),
        cmocka_unit_test(help_and_version_are_printed_whatever_the_environment),
    };
    return cmocka_run_group_tests_name("options", tests, NULL, NULL);
}
