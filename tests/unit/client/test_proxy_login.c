/* Tests proxy_login.c, routes.c. */
/* The turns and pauses of logins at an HTTP proxy. Each test uses a new login, which starts anew. */
#include <setjmp.h>
#include <stdarg.h>
#include <stddef.h>
#include <stdint.h>

#include <cmocka.h>
#include <netinet/in.h>
#include <pthread.h>
#include <stdatomic.h>
#include <stdio.h>
#include <sys/socket.h>
#include <sys/wait.h>
#include <unistd.h>

#include "link/clock.h"
#include "link/proxy_login.h"
#include "link/routes.h"

static const char attempts[2];

static void a_retry_stays_alone_until_a_slow_proxy_has_refused_it(void **state)
{
    (void)state;
    const uint64_t login = 1;
    proxy_login_take_turn(login, &attempts[0], 0);
    proxy_login_note_refusal(login, "no", 0, 3000);
    proxy_login_end_turn(&attempts[0]);
    assert_int_equal(proxy_login_take_turn(login, &attempts[0], 7999), LOGIN_IS_PAUSED);
    assert_int_equal(proxy_login_take_turn(login, &attempts[0], 8000), LOGIN_MAY_BEGIN);
    assert_int_equal(proxy_login_take_turn(login, &attempts[1], 11500), LOGIN_MUST_WAIT);
    assert_int_equal(proxy_login_take_turn(login, &attempts[1], 12000), LOGIN_MAY_BEGIN);
}

static void an_answer_that_was_read_late_gives_no_long_turn_to_a_lost_server(void **state)
{
    (void)state;
    const uint64_t login = 2;
    proxy_login_take_turn(login, &attempts[0], 0);
    proxy_login_note_refusal(login, "no", 0, 60000);
    assert_int_equal(proxy_login_take_turn(login, &attempts[0], 65000), LOGIN_MAY_BEGIN);
    assert_int_equal(proxy_login_take_turn(login, &attempts[1], 70000), LOGIN_MAY_BEGIN);
}

static void a_failure_of_the_direct_route_does_not_abandon_a_retry(void **state)
{
    (void)state;
    struct sockaddr_in proxy = {.sin_family = AF_INET, .sin_addr.s_addr = htonl(INADDR_LOOPBACK)};
    socklen_t length = sizeof proxy;
    const int listener = socket(AF_INET, SOCK_STREAM, 0);
    assert_int_equal(bind(listener, (struct sockaddr *)&proxy, length), 0);
    assert_int_equal(listen(listener, 1), 0);
    assert_int_equal(getsockname(listener, (struct sockaddr *)&proxy, &length), 0);
    char url[64];
    snprintf(url, sizeof url, "http://alice:wrong@127.0.0.1:%d", ntohs(proxy.sin_port));

    struct routes routes;
    struct address server;
    struct stream stream = stream_of(&transport_tcp, -1);
    gf_error error;
    assert_int_equal(address_parse("192.0.2.1:7433", &server, &error), GF_OK);
    assert_true(routes_init(&routes, url));
    routes.direct.failure.code = routes.proxied.failure.code = GF_CLIENT_UNREACHABLE;
    routes.direct.begin_ms = NEVER;
    assert_int_equal(routes_continue(&routes, &server, false, clock_now_ms(), &stream, &error),
                     DIAL_WAITS);
    routes_end(&routes);
    routes_free(&routes);
    close(listener);
}

static void *explain_until_stopped(void *is_stopped)
{
    gf_error error;
    while (!atomic_load((atomic_bool *)is_stopped))
        proxy_login_explain(&error);
    return NULL;
}

static void a_child_of_fork_does_not_inherit_a_held_lock(void **state)
{
    (void)state;
    atomic_bool is_stopped = false;
    pthread_t thread;
    int status = 0;
    assert_int_equal(pthread_create(&thread, NULL, explain_until_stopped, &is_stopped), 0);
    for (int i = 0; i < 100 && status == 0; i++) {
        const pid_t child = fork();
        if (child == 0) {
            alarm(10);
            proxy_login_end_turn(&attempts[0]);
            _exit(0);
        }
        waitpid(child, &status, 0);
    }
    atomic_store(&is_stopped, true);
    pthread_join(thread, NULL);
    assert_int_equal(status, 0);
}

int main(void)
{
    const struct CMUnitTest tests[] = {
        cmocka_unit_test(a_retry_stays_alone_until_a_slow_proxy_has_refused_it),
        cmocka_unit_test(an_answer_that_was_read_late_gives_no_long_turn_to_a_lost_server),
        cmocka_unit_test(a_failure_of_the_direct_route_does_not_abandon_a_retry),
        cmocka_unit_test(a_child_of_fork_does_not_inherit_a_held_lock),
    };
    return cmocka_run_group_tests(tests, NULL, NULL);
}
