/* Tests address.c, dial.c, hello.c, link.c, resolve.c. */
/* Connecting to servers that are missing, late, or not gradfold. */
#include "fixture.h"

#include <arpa/inet.h>
#include <dlfcn.h>
#include <netdb.h>
#include <stdatomic.h>
#include <stdlib.h>
#include <sys/socket.h>
#include <unistd.h>

static _Atomic int64_t late_name_from_ms;

/* The library calls this function instead of that of libc. The host "two-addresses" has the
 * addresses 127.0.0.2 and 127.0.0.1. The host "late-name" exists from late_name_from_ms on. */
__attribute__((visibility("default"))) int getaddrinfo(const char *host, const char *port,
                                                       const struct addrinfo *hints,
                                                       struct addrinfo **list)
{
    int (*look_up)(const char *, const char *, const struct addrinfo *, struct addrinfo **);
    *(void **)&look_up = dlsym(RTLD_NEXT, "getaddrinfo");
    if (strcmp(host, "late-name") == 0) {
        const bool is_known = !(hints->ai_flags & AI_NUMERICHOST) && now_ms() >= late_name_from_ms;
        return is_known ? look_up("127.0.0.1", port, hints, list) : EAI_NONAME;
    }
    if (strcmp(host, "two-addresses") != 0)
        return look_up(host, port, hints, list);
    if (hints->ai_flags & AI_NUMERICHOST)
        return EAI_NONAME;
    int failure = look_up("127.0.0.2", port, hints, list);
    return failure != 0 ? failure : look_up("127.0.0.1", port, hints, &(*list)->ai_next);
}

/* A port on which nobody listens: it stays bound to the returned socket. */
static int dead_port(char *address, size_t size)
{
    struct sockaddr_in at = {.sin_family = AF_INET};
    socklen_t length = sizeof at;
    int fd = socket(AF_INET, SOCK_STREAM | SOCK_CLOEXEC, 0);
    at.sin_addr.s_addr = htonl(INADDR_LOOPBACK);
    assert_int_equal(bind(fd, (struct sockaddr *)&at, length), 0);
    getsockname(fd, (struct sockaddr *)&at, &length);
    snprintf(address, size, "127.0.0.1:%u", ntohs(at.sin_port));
    return fd;
}

static gf_code try_connect(struct fixture *f, const char *address, uint32_t timeout_ms)
{
    gf_close(f->client); /* the fake server serves one connection at a time */
    f->client = NULL;
    const gf_options options = {
        .size = sizeof options, .connect_timeout_ms = timeout_ms, .retry_max_ms = 50};
    gf_client *client = NULL;
    gf_code code = gf_connect(address, &options, &client, &f->error);
    if (code != GF_OK)
        assert_null(client);
    gf_close(client);
    return code;
}

static void a_server_that_is_not_there_is_reported_in_time(void **state)
{
    struct fixture *f = *state;
    char address[32];
    int fd = dead_port(address, sizeof address);
    int64_t begun = now_ms();
    assert_int_equal(try_connect(f, address, 200), GF_CLIENT_UNREACHABLE);
    assert_in_range(now_ms() - begun, 199, 3000);
    assert_non_null(strstr(f->error.message, "Connection refused"));
    assert_non_null(strstr(f->error.message, address));
    close(fd);
}

static void an_unresponsive_server_is_reported_in_time(void **state)
{
    struct fixture *f = *state;
    char address[32];
    int fd = dead_port(address, sizeof address);
    assert_int_equal(listen(fd, 8), 0);
    assert_int_equal(try_connect(f, address, 200), GF_CLIENT_UNREACHABLE);
    close(fd);
}

static void a_name_that_does_not_exist_is_reported(void **state)
{
    struct fixture *f = *state;
    assert_int_equal(try_connect(f, "no-such-host.invalid:7433", 300), GF_CLIENT_UNREACHABLE);
}

static void a_name_that_does_not_exist_yet_is_waited_for(void **state)
{
    struct fixture *f = *state;
    char address[32];
    snprintf(address, sizeof address, "late-name:%u", f->server->port);
    late_name_from_ms = now_ms() + 1300; /* a refused connection is given up after 1,000 ms */
    assert_int_equal(try_connect(f, address, 0), GF_OK);
}

static void without_an_address_the_environment_names_the_server(void **state)
{
    struct fixture *f = *state;
    setenv("GRADFOLD_SERVER", f->server->address, 1);
    assert_int_equal(try_connect(f, NULL, 5000), GF_OK);
    assert_int_equal(try_connect(f, "nonsense:", 5000), GF_INVALID_ARGUMENT);
    unsetenv("GRADFOLD_SERVER");
}

static void all_addresses_of_a_name_are_tried(void **state)
{
    struct fixture *f = *state; /* localhost may be ::1 first, where the server does not listen */
    char address[32];
    snprintf(address, sizeof address, "localhost:%u", f->server->port);
    assert_int_equal(try_connect(f, address, 5000), GF_OK);
}

/* A firewall often drops packets to one address of a host, for example the one of IPv6. */
static void an_address_that_does_not_answer_does_not_hide_the_next_one(void **state)
{
    struct fixture *f = *state;
    struct sockaddr_in at = {.sin_family = AF_INET, .sin_port = htons(f->server->port)};
    char address[32];
    int listener = socket(AF_INET, SOCK_STREAM | SOCK_CLOEXEC, 0);
    int first = socket(AF_INET, SOCK_STREAM | SOCK_CLOEXEC, 0);
    at.sin_addr.s_addr = htonl(INADDR_LOOPBACK + 1);
    assert_int_equal(bind(listener, (struct sockaddr *)&at, sizeof at), 0);
    assert_int_equal(listen(listener, 0), 0);
    /* The queue has room for one connection. The kernel drops the packets of all others. */
    assert_int_equal(connect(first, (struct sockaddr *)&at, sizeof at), 0);
    snprintf(address, sizeof address, "two-addresses:%u", f->server->port);
    assert_int_equal(try_connect(f, address, 5000), GF_OK);
    close(first);
    close(listener);
}

static void the_port_is_in_doubt_only_if_no_gradfold_server_answers(void **state)
{
    struct fixture *f = *state;
    struct fake_faults faults = fake_no_faults();
    faults.refuse_hello = GF_UNAVAILABLE;
    fake_set(f->server, &faults);
    assert_int_equal(try_connect(f, f->server->address, 200), GF_CLIENT_UNREACHABLE);
    assert_non_null(strstr(f->error.message, "not you"));
    assert_null(strstr(f->error.message, "port for workers"));
    faults = fake_no_faults();
    faults.connections = 1000;
    faults.cut_write = 0;
    fake_set(f->server, &faults);
    assert_int_equal(try_connect(f, f->server->address, 200), GF_CLIENT_UNREACHABLE);
    assert_non_null(strstr(f->error.message, "port for workers"));
}

static void a_server_that_is_not_gradfold_is_reported_at_once(void **state)
{
    struct fixture *f = *state;
    struct fake_faults faults = fake_no_faults();
    faults.refuse_hello = GF_UNAUTHENTICATED;
    fake_set(f->server, &faults);
    int64_t begun = now_ms();
    assert_int_equal(try_connect(f, f->server->address, 5000), GF_UNAUTHENTICATED);
    assert_string_equal(f->error.message, "not you");
    assert_true(now_ms() - begun < 4000);
}

static void a_server_without_an_id_is_refused(void **state)
{
    struct fixture *f = *state;
    struct fake_faults faults = fake_no_faults();
    faults.has_no_id = true;
    fake_set(f->server, &faults);
    const unsigned requests = fake_counters(f->server).requests;
    assert_int_equal(try_connect(f, f->server->address, 5000), GF_CLIENT_PROTOCOL);
    assert_non_null(strstr(f->error.message, "has no server_id"));
    assert_int_equal(fake_counters(f->server).requests, requests);
}

static void a_server_that_is_starting_is_waited_for(void **state)
{
    struct fixture *f = *state;
    struct fake_faults faults = fake_no_faults();
    faults.connections = 3; /* the first ones are cut at once */
    faults.cut_write = 0;
    fake_set(f->server, &faults);
    assert_int_equal(try_connect(f, f->server->address, 5000), GF_OK);
}

static void options_without_their_size_are_refused(void **state)
{
    struct fixture *f = *state;
    const gf_options options = {0};
    gf_client *client = NULL;
    assert_int_equal(gf_connect(f->server->address, &options, &client, &f->error),
                     GF_INVALID_ARGUMENT);
    assert_int_equal(gf_connect("nonsense:", NULL, &client, &f->error), GF_INVALID_ARGUMENT);
    gf_close(NULL);
}

static void a_lost_idle_connection_is_opened_again(void **state)
{
    struct fixture *f = *state;
    for (int i = 0; i < 3; i++) {
        fake_pause(f->server);
        fake_restart(f->server);
        assert_ok(f, gf_ping(f->client, GF_DEFAULT_TIMEOUT, NULL, &f->error));
    }
    assert_int_equal(fake_counters(f->server).connections, 4);
}

int main(void)
{
    const struct CMUnitTest tests[] = {
        TEST(a_server_that_is_not_there_is_reported_in_time),
        TEST(an_unresponsive_server_is_reported_in_time),
        TEST(a_name_that_does_not_exist_is_reported),
        TEST(a_name_that_does_not_exist_yet_is_waited_for),
        TEST(without_an_address_the_environment_names_the_server),
        TEST(all_addresses_of_a_name_are_tried),
        TEST(an_address_that_does_not_answer_does_not_hide_the_next_one),
        TEST(the_port_is_in_doubt_only_if_no_gradfold_server_answers),
        TEST(a_server_that_is_not_gradfold_is_reported_at_once),
        TEST(a_server_without_an_id_is_refused),
        TEST(a_server_that_is_starting_is_waited_for),
        TEST(options_without_their_size_are_refused),
        TEST(a_lost_idle_connection_is_opened_again),
    };
    return cmocka_run_group_tests(tests, NULL, NULL);
}
