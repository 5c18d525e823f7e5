#include <setjmp.h>
#include <stdarg.h>
#include <stddef.h>
#include <stdint.h>

#include <cmocka.h>

#include <arpa/inet.h>
#include <stdio.h>
#include <string.h>
#include <unistd.h>

#include "proto/ip_address.h"
#include "proto/transport.h"

static void expect(const char *text, const char *shown, bool loopback)
{
    struct ip_address a;
    assert_true(ip_address_parse(text, &a));
    assert_string_equal(a.text, shown);
    assert_int_equal(address_is_loopback(&a.any), loopback);
}

static void ipv4_and_ipv6_and_localhost_are_read(void **state)
{
    (void)state;
    expect("127.0.0.1:7433", "127.0.0.1:7433", true);
    expect("localhost:0", "127.0.0.1:0", true);
    expect("[::1]:7433", "[::1]:7433", true);
    expect("0.0.0.0:65535", "0.0.0.0:65535", false);
    expect("[::]:1", "[::]:1", false);
    expect("[2001:DB8:0::7]:80", "[2001:db8::7]:80", false);
    expect("192.168.1.2:00080", "192.168.1.2:80", false);
}

static void loopback_is_what_only_this_machine_reaches(void **state)
{
    (void)state;
    expect("127.255.255.254:1", "127.255.255.254:1", true);
    expect("128.0.0.1:1", "128.0.0.1:1", false);
    expect("126.0.0.1:1", "126.0.0.1:1", false);
    expect("[::ffff:127.0.0.1]:1", "[::ffff:127.0.0.1]:1", false); /* nobody can listen there */
    expect("[::ffff:10.0.0.1]:1", "[::ffff:10.0.0.1]:1", false);
    expect("[::2]:1", "[::2]:1", false);
}

static void the_socket_address_is_what_bind_wants(void **state)
{
    (void)state;
    struct ip_address a;
    assert_true(ip_address_parse("10.1.2.3:258", &a));
    assert_int_equal(a.any.sa_family, AF_INET);
    assert_int_equal(a.length, sizeof a.v4);
    assert_int_equal(ntohl(a.v4.sin_addr.s_addr), 0x0A010203);
    assert_int_equal(ntohs(a.v4.sin_port), 258);
    assert_true(ip_address_parse("[::1]:258", &a));
    assert_int_equal(a.any.sa_family, AF_INET6);
    assert_int_equal(a.length, sizeof a.v6);
    assert_int_equal(ip_address_port(&a), 258);
    a.v6.sin6_port = htons(4711); /* as getsockname() does after bind() */
    ip_address_name(&a);
    assert_string_equal(a.text, "[::1]:4711");
}

static void a_bound_socket_gets_a_port_and_listens_only_with_a_backlog(void **state)
{
    (void)state;
    struct ip_address a;
    for (int backlog = 0; backlog < 2; backlog++) {
        int listens;
        socklen_t size = sizeof listens;
        assert_true(ip_address_parse("127.0.0.1:0", &a));
        const int fd = ip_address_bind(&a, backlog);
        assert_int_equal(getsockopt(fd, SOL_SOCKET, SO_ACCEPTCONN, &listens, &size), 0);
        assert_int_equal(listens, backlog);
        assert_int_not_equal(ip_address_port(&a), 0);
        close(fd);
    }
    a.any.sa_family = AF_UNSPEC; /* like IPv6 in a kernel without it */
    assert_int_equal(ip_address_bind(&a, 0), -1);
}

static void nonsense_is_refused_and_changes_nothing(void **state)
{
    (void)state;
    static const char *const nonsense[] = {
        "",
        ":",
        ":7433",
        "127.0.0.1",
        "127.0.0.1:",
        "127.0.0.1:65536",
        "127.0.0.1:-1",
        "127.0.0.1:+1",
        "127.0.0.1: 1",
        "127.0.0.1:1 ",
        "127.0.0.1:0x1",
        "127.0.0.1:1a",
        "127.0.0.1:123456",
        "127.0.0.1:99999999999999999999",
        "127.1:1",
        "127.0.0.256:1",
        "::1:7433",
        "[::1]",
        "[::1]:",
        "[::1:7433",
        "::1]:7433",
        "[127.0.0.1]:1",
        "[]:1",
        "[localhost]:1",
        "Localhost:1",
        "example.org:80",
        "*:80",
        "[fe80::1%lo]:1",
        "tcp://127.0.0.1:1",
        "[::ffff:127.0.0.1]]:1",
        "111111111111111111111111111111111111111111111111111111111111111111111111111111111:1",
    };
    struct ip_address before;
    memset(&before, 0x5A, sizeof before);
    for (size_t i = 0; i < sizeof nonsense / sizeof *nonsense; i++) {
        struct ip_address a = before;
        if (ip_address_parse(nonsense[i], &a))
            fail_msg("\"%s\" was read as %s", nonsense[i], a.text);
        assert_memory_equal(&a, &before, sizeof a);
    }
}

static void the_twin_of_a_port_that_is_in_use_is_not_reserved(void **state)
{
    (void)state;
    struct ip_address v4, v6;
    char text[IP_ADDRESS_TEXT_MAX];
    assert_true(ip_address_parse("127.0.0.1:0", &v4));
    const int listener = ip_address_bind(&v4, 1);
    snprintf(text, sizeof text, "[::1]:%u", ip_address_port(&v4));
    assert_true(ip_address_parse(text, &v6));
    assert_int_equal(ip_address_reserve_twin(&v6, true), -1);
    close(listener);
    const int twin = ip_address_reserve_twin(&v6, true);
    assert_true(twin >= 0);
    close(twin);
}

int main(void)
{
    const struct CMUnitTest tests[] = {
        cmocka_unit_test(ipv4_and_ipv6_and_localhost_are_read),
        cmocka_unit_test(loopback_is_what_only_this_machine_reaches),
        cmocka_unit_test(the_socket_address_is_what_bind_wants),
        cmocka_unit_test(a_bound_socket_gets_a_port_and_listens_only_with_a_backlog),
        cmocka_unit_test(the_twin_of_a_port_that_is_in_use_is_not_reserved),
        cmocka_unit_test(nonsense_is_refused_and_changes_nothing),
    };
    return cmocka_run_group_tests_name("ip_address", tests, NULL, NULL);
}
