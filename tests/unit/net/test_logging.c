/* Clients cannot fill the log. The test decides when a second is over. */
#include <fcntl.h>
#include <setjmp.h>
#include <stdarg.h>
#include <stddef.h>
#include <stdint.h>
#include <string.h>
#include <unistd.h>

#include <cmocka.h>

#include "net/connection.h"
#include "root.h"

struct fixture {
    struct log log;
    struct server server;
    int fds[2];
    char got[65536];
};

static int setup(void **state)
{
    static struct fixture f;
    f = (struct fixture){.server.log = &f.log};
    if (pipe2(f.fds, O_CLOEXEC | O_NONBLOCK) != 0)
        return -1;
    log_init(&f.log, f.fds[1], LOG_LEVEL_INFO, LOG_FORMAT_TEXT);
    *state = &f;
    return 0;
}

static int teardown(void **state)
{
    const struct fixture *f = *state;
    return close(f->fds[0]) + close(f->fds[1]);
}

static void refuse(struct fixture *f, unsigned times)
{
    static struct net net;
    const struct error error = {.code = CODE_RESOURCE_EXHAUSTED, .message = "too many"};
    net.config.log = &f->log;
    for (unsigned i = 0; i < times; i++)
        net_warn(&net, "connection refused", "127.0.0.1:40000", &error);
}

/* Returns the number of new lines, which are in f->got. */
static unsigned new_lines(struct fixture *f)
{
    unsigned lines = 0;
    ssize_t n = read(f->fds[0], f->got, sizeof f->got - 1);
    f->got[n < 0 ? 0 : n] = '\0';
    for (const char *at = f->got; (at = strchr(at, '\n')); at++)
        lines++;
    return lines;
}

/* The first 300 lines, and then ten a second. */
static void lines_that_clients_cause_are_limited_and_the_others_counted(void **state)
{
    static struct connection client;
    const struct reply closed = {.peer = &client.peer, .request = EVENT_CLOSE_ROUND};
    struct fixture *f = *state;
    refuse(f, 295);
    for (int i = 0; i < 20; i++)
        logging_reply(&f->server, &closed);
    assert_int_equal(new_lines(f), 300);
    log_count(&f->log);
    assert_int_equal(new_lines(f), 1);
    assert_non_null(strstr(f->got, " suppressed=15\n"));
    refuse(f, 10);
    assert_int_equal(new_lines(f), 10);
    log_count(&f->log);
    assert_int_equal(new_lines(f), 0);
    for (int i = 0; i < 100; i++)
        log_count(&f->log);
    refuse(f, 301);
    assert_int_equal(new_lines(f), 300);
}

static void troubles_of_the_server_are_always_written(void **state)
{
    static struct connection client;
    struct fixture *f = *state;
    const struct reply reply = {.peer = &client.peer, .error.code = CODE_INTERNAL};
    refuse(f, 400);
    assert_int_equal(new_lines(f), 300);
    for (int i = 0; i < 20; i++)
        log_warn(&f->log, LOG_GROUP_NET, "new connections have to wait", LOG_NONE);
    assert_int_equal(new_lines(f), 20);
    logging_reply(&f->server, &reply);
    assert_int_equal(new_lines(f), 1);
    assert_non_null(strstr(f->got, " error core "));
}

int main(void)
{
    const struct CMUnitTest tests[] = {
        cmocka_unit_test_setup_teardown(lines_that_clients_cause_are_limited_and_the_others_counted,
                                        setup, teardown),
        cmocka_unit_test_setup_teardown(troubles_of_the_server_are_always_written, setup, teardown),
    };
    return cmocka_run_group_tests(tests, NULL, NULL);
}
