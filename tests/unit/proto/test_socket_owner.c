/* Tests socket_owner.c. */
/* What one user can observe. tests/integration/protocol/test_strangers.py has several users. */
#include <setjmp.h>
#include <stdarg.h>
#include <stddef.h>
#include <stdint.h>

#include <cmocka.h>

#include <grp.h>
#include <stdio.h>
#include <stdlib.h>
#include <string.h>
#include <sys/resource.h>
#include <unistd.h>

#include "proto/ip_address.h"
#include "proto/socket_owner.h"

enum {
    STRANGER = 54'321, /* a user, or a group */
    OVERFLOW_GROUP = 65'534,
    GROUPS_MAX = 256
};

struct connection {
    struct ip_address address;
    int listener, client, server;
};

static struct connection connect_over_loopback(void)
{
    struct connection c;
    assert_true(ip_address_parse("127.0.0.1:0", &c.address));
    c.listener = ip_address_bind(&c.address, 1);
    c.client = socket(AF_INET, SOCK_STREAM, 0);
    assert_int_equal(connect(c.client, &c.address.any, c.address.length), 0);
    while ((c.server = accept(c.listener, NULL, NULL)) < 0)
        usleep(1000);
    return c;
}

static void disconnect(const struct connection *c)
{
    close(c->server);
    close(c->client);
    close(c->listener);
}

static uid_t peer_owner(int fd)
{
    uid_t owner = STRANGER;
    assert_true(socket_peer_owner(fd, &owner));
    return owner;
}

static enum code check_listener(const char *host, unsigned port, struct error *error)
{
    char text[IP_ADDRESS_TEXT_MAX];
    struct ip_address address;
    snprintf(text, sizeof text, "%s:%u", host, port);
    assert_true(ip_address_parse(text, &address));
    return socket_check_listener(&address.any, error);
}

static void only_root_and_the_own_user_are_trusted([[maybe_unused]] void **state)
{
    assert_true(socket_owner_is_trusted(0));
    assert_true(socket_owner_is_trusted(geteuid()));
    assert_false(socket_owner_is_trusted(geteuid() + 1));
    assert_false(socket_owner_is_trusted(SOCKET_NO_OWNER));
}

static void a_tcp_peer_has_an_owner_until_it_closes([[maybe_unused]] void **state)
{
    struct connection c = connect_over_loopback();
    assert_int_equal(peer_owner(c.server), geteuid());
    close(c.client);
    c.client = -1;
    assert_int_equal(peer_owner(c.server), SOCKET_NO_OWNER);
    disconnect(&c);
}

static void a_socket_without_a_peer_has_no_owner_and_no_server([[maybe_unused]] void **state)
{
    struct error error = {};
    const int fd = socket(AF_INET, SOCK_STREAM, 0);
    assert_int_equal(peer_owner(fd), SOCKET_NO_OWNER);
    assert_int_equal(socket_check_tcp_server(fd, &error), CODE_UNAVAILABLE);
    close(fd);
    assert_int_equal(peer_owner(-1), SOCKET_NO_OWNER);
}

static void a_unix_peer_has_its_user_and_all_its_groups([[maybe_unused]] void **state)
{
    gid_t groups[GROUPS_MAX] = {STRANGER + 1, STRANGER + 2};
    [[maybe_unused]] const int is_denied = setgroups(2, groups); /* other users keep theirs */
    const int n_groups = getgroups(GROUPS_MAX, groups);
    int ends[2];
    assert_int_equal(socketpair(AF_UNIX, SOCK_STREAM, 0, ends), 0);
    assert_int_equal(peer_owner(ends[0]), geteuid());
    assert_true(socket_peer_has_group(ends[0], getegid()));
    for (int i = 0; i < n_groups; i++)
        assert_int_equal(socket_peer_has_group(ends[0], groups[i]), groups[i] != OVERFLOW_GROUP);
    assert_false(socket_peer_has_group(ends[0], STRANGER));
    assert_false(socket_peer_has_group(ends[0], OVERFLOW_GROUP));
    assert_false(socket_peer_has_group(-1, getegid()));
    close(ends[0]);
    close(ends[1]);
}

/* The check only asks the kernel, and connects to nothing. */
static void a_listener_is_found_by_each_address_that_leads_to_it([[maybe_unused]] void **state)
{
    static const char *const others[] = {"[::]", "[::1]", "[2001:db8::7]", "192.0.2.7"};
    struct connection c = connect_over_loopback();
    const unsigned port = ip_address_port(&c.address);
    struct error error = {};
    assert_int_equal(check_listener("127.0.0.1", port, &error), CODE_OK);

    const bool is_foreign = geteuid() == 0 && fchown(c.listener, STRANGER, STRANGER) == 0;
    const enum code expected = is_foreign ? CODE_PERMISSION_DENIED : CODE_OK;
    assert_int_equal(check_listener("127.0.0.1", port, &error), expected);
    assert_int_equal(check_listener("0.0.0.0", port, &error), expected);
    for (size_t i = 0; i < sizeof others / sizeof *others; i++)
        assert_int_equal(check_listener(others[i], port, &error), CODE_OK);
    disconnect(&c);
}

/* Only root can give the file away. For other users, it stays their own. */
static void a_strangers_unix_socket_needs_one_of_our_groups([[maybe_unused]] void **state)
{
    char path[] = "/tmp/gradfold-XXXXXX";
    const gid_t group = STRANGER + 1;
    struct error errors[2] = {};
    const int fd = mkstemp(path);
    const bool is_foreign = setgroups(1, &group) == 0 && fchown(fd, STRANGER, group) == 0;
    const enum code as_member = socket_check_unix_server(path, -1, &errors[0]);
    assert_true(!is_foreign || fchown(fd, STRANGER, STRANGER) == 0);
    const enum code as_outsider = socket_check_unix_server(path, -1, &errors[1]);
    close(fd);
    unlink(path);
    assert_int_equal(as_member, CODE_OK);
    assert_int_equal(as_outsider, is_foreign ? CODE_PERMISSION_DENIED : CODE_OK);
}

static void without_a_descriptor_nobody_is_accepted([[maybe_unused]] void **state)
{
    struct connection c = connect_over_loopback();
    struct error errors[2] = {};
    struct rlimit limit;
    uid_t owner;
    assert_int_equal(getrlimit(RLIMIT_NOFILE, &limit), 0);
    assert_int_equal(setrlimit(RLIMIT_NOFILE, &(struct rlimit){0, limit.rlim_max}), 0);
    const bool has_answer = socket_peer_owner(c.server, &owner);
    const bool has_group = socket_peer_has_group(c.server, OVERFLOW_GROUP);
    const enum code codes[] = {socket_check_tcp_server(c.client, &errors[0]),
                               socket_check_listener(&c.address.any, &errors[1])};
    assert_int_equal(setrlimit(RLIMIT_NOFILE, &limit), 0);
    assert_false(has_answer);
    assert_false(has_group);
    for (size_t i = 0; i < 2; i++) {
        assert_int_equal(codes[i], CODE_UNAVAILABLE);
        assert_non_null(strstr(errors[i].message, "no descriptor"));
    }
    disconnect(&c);
}

int main(void)
{
    const struct CMUnitTest tests[] = {
        cmocka_unit_test(only_root_and_the_own_user_are_trusted),
        cmocka_unit_test(a_tcp_peer_has_an_owner_until_it_closes),
        cmocka_unit_test(a_socket_without_a_peer_has_no_owner_and_no_server),
        cmocka_unit_test(a_unix_peer_has_its_user_and_all_its_groups),
        cmocka_unit_test(a_listener_is_found_by_each_address_that_leads_to_it),
        cmocka_unit_test(a_strangers_unix_socket_needs_one_of_our_groups),
        cmocka_unit_test(without_a_descriptor_nobody_is_accepted),
    };
    return cmocka_run_group_tests_name("socket_owner", tests, NULL, NULL);
}
