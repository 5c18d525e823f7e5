/* Tests transport.c, descriptors.c. */
#include <setjmp.h>
#include <stdarg.h>
#include <stddef.h>
#include <stdint.h>
#include <string.h>

#include <arpa/inet.h>
#include <cmocka.h>
#include <errno.h>
#include <fcntl.h>
#include <netinet/in.h>
#include <netinet/tcp.h>
#include <poll.h>
#include <stdio.h>
#include <stdlib.h>
#include <sys/resource.h>
#include <sys/un.h>
#include <unistd.h>

#include "proto/transport.h"

/* The linker redirects these calls of the transports to this file. */
ssize_t __wrap_readv(int fd, const struct iovec *buffers, int n);
ssize_t __real_readv(int fd, const struct iovec *buffers, int n);
ssize_t __wrap_recvmsg(int fd, struct msghdr *message, int flags);
ssize_t __real_recvmsg(int fd, struct msghdr *message, int flags);
ssize_t __wrap_sendmsg(int fd, const struct msghdr *message, int flags);
ssize_t __real_sendmsg(int fd, const struct msghdr *message, int flags);

static int next_errno; /* the next of these calls fails with it; 0: no call fails */

static bool call_fails(void)
{
    if (next_errno == 0)
        return false;
    errno = next_errno;
    next_errno = 0;
    return true;
}

ssize_t __wrap_readv(int fd, const struct iovec *buffers, int n)
{
    return call_fails() ? -1 : __real_readv(fd, buffers, n);
}

ssize_t __wrap_recvmsg(int fd, struct msghdr *message, int flags)
{
    return call_fails() ? -1 : __real_recvmsg(fd, message, flags);
}

ssize_t __wrap_sendmsg(int fd, const struct msghdr *message, int flags)
{
    return call_fails() ? -1 : __real_sendmsg(fd, message, flags);
}

static bool is_open(int fd)
{
    return fcntl(fd, F_GETFD) >= 0;
}

static int open_null(void)
{
    int fd = open("/dev/null", O_RDONLY | O_CLOEXEC);
    assert_true(fd >= 0);
    return fd;
}

static ssize_t put(struct stream *s, const char *text, int fd)
{
    char bytes[64];
    memcpy(bytes, text, strlen(text));
    return s->transport->write(s, &(struct iovec){bytes, strlen(text)}, 1, fd);
}

static ssize_t get(struct stream *s, size_t n)
{
    char bytes[64];
    return s->transport->read(s, &(struct iovec){bytes, n}, 1);
}

/* Connects to a new listener at the address, and exchanges bytes in both directions. */
static void exchange(const struct transport *transport, struct sockaddr *address, socklen_t size)
{
    struct stream near = stream_of(transport, -1);
    int listener = socket(address->sa_family, SOCK_STREAM, 0);
    assert_int_equal(bind(listener, address, size), 0);
    assert_int_equal(getsockname(listener, address, &size), 0);
    assert_int_equal(listen(listener, 1), 0);
    assert_int_equal(transport->connect(&near, address, size), 0);
    struct stream far = stream_of(transport, accept4(listener, NULL, NULL, SOCK_NONBLOCK));
    assert_int_equal(poll(&(struct pollfd){near.fd, POLLOUT, 0}, 1, 10000), 1);
    assert_int_equal(get(&far, 8), -EAGAIN);
    assert_int_equal(put(&near, "hello", NO_DESCRIPTOR), 5);
    assert_int_equal(poll(&(struct pollfd){far.fd, POLLIN, 0}, 1, 10000), 1);
    assert_int_equal(get(&far, 3), 3);
    assert_int_equal(get(&far, 3), 2);
    assert_int_equal(far.received, 5);
    assert_false(transport->pending(&far));
    transport->close(&near);
    assert_int_equal(near.fd, -1);
    assert_int_equal(poll(&(struct pollfd){far.fd, POLLIN, 0}, 1, 10000), 1);
    assert_int_equal(get(&far, 3), 0);
    transport->close(&far);
    transport->close(&far);
    close(listener);
}

static void tcp_connects_and_carries_bytes(void **state)
{
    struct sockaddr_in address = {.sin_family = AF_INET, .sin_addr.s_addr = htonl(INADDR_LOOPBACK)};
    (void)state;
    exchange(&transport_tcp, (struct sockaddr *)&address, sizeof address);
}

/* A machine without power closes no connection. By default, the kernel waits for two hours. */
static void a_peer_that_disappears_is_noticed_within_minutes(void **state)
{
    struct sockaddr_in address = {.sin_family = AF_INET, .sin_addr.s_addr = htonl(INADDR_LOOPBACK)};
    struct stream s = stream_of(&transport_tcp, -1);
    int keepalive = 0, idle_s = 0, timeout_ms = 0;
    socklen_t size = sizeof(int);
    (void)state;
    s.transport->connect(&s, (struct sockaddr *)&address, sizeof address);
    assert_int_equal(getsockopt(s.fd, SOL_SOCKET, SO_KEEPALIVE, &keepalive, &size), 0);
    assert_int_equal(getsockopt(s.fd, IPPROTO_TCP, TCP_KEEPIDLE, &idle_s, &size), 0);
    assert_int_equal(getsockopt(s.fd, IPPROTO_TCP, TCP_USER_TIMEOUT, &timeout_ms, &size), 0);
    assert_int_equal(keepalive, 1);
    assert_in_range(idle_s, 1, 180);
    assert_in_range(timeout_ms, 1, 180000);
    s.transport->close(&s);
}

static void unix_connects_and_carries_bytes(void **state)
{
    struct sockaddr_un address = {.sun_family = AF_UNIX};
    char folder[] = "/tmp/transport-XXXXXX";
    (void)state;
    assert_non_null(mkdtemp(folder));
    snprintf(address.sun_path, sizeof address.sun_path, "%s/socket", folder);
    struct stream s = stream_of(&transport_unix, -1);
    assert_int_equal(s.transport->connect(&s, (struct sockaddr *)&address, sizeof address), ENOENT);
    assert_int_equal(s.fd, -1);
    exchange(&transport_unix, (struct sockaddr *)&address, sizeof address);
    unlink(address.sun_path);
    rmdir(folder);
}

static void a_refused_tcp_connection_is_reported_by_the_socket(void **state)
{
    struct sockaddr_in address = {.sin_family = AF_INET, .sin_addr.s_addr = htonl(INADDR_LOOPBACK)};
    socklen_t size = sizeof address;
    struct stream s = stream_of(&transport_tcp, -1);
    int deaf = socket(AF_INET, SOCK_STREAM, 0); /* has the port, but does not listen */
    int failure = 0;
    (void)state;
    assert_int_equal(bind(deaf, (struct sockaddr *)&address, size), 0);
    assert_int_equal(getsockname(deaf, (struct sockaddr *)&address, &size), 0);
    assert_int_equal(s.transport->connect(&s, (struct sockaddr *)&address, size), 0);
    assert_int_equal(poll(&(struct pollfd){s.fd, POLLOUT, 0}, 1, 10000), 1);
    size = sizeof failure;
    assert_int_equal(getsockopt(s.fd, SOL_SOCKET, SO_ERROR, &failure, &size), 0);
    assert_int_equal(failure, ECONNREFUSED);
    s.transport->close(&s);
    close(deaf);
}

/* Lets the process open no further descriptor. Returns the limit before. */
static struct rlimit forbid_descriptors(void)
{
    struct rlimit before;
    int next = open_null(); /* the lowest free number */
    close(next);
    assert_int_equal(getrlimit(RLIMIT_NOFILE, &before), 0);
    struct rlimit none = {.rlim_cur = (rlim_t)next, .rlim_max = before.rlim_max};
    assert_int_equal(setrlimit(RLIMIT_NOFILE, &none), 0);
    return before;
}

static void connecting_with_too_many_open_files_fails(void **state)
{
    struct sockaddr_in address = {.sin_family = AF_INET, .sin_addr.s_addr = htonl(INADDR_LOOPBACK)};
    struct stream s = stream_of(&transport_tcp, -1);
    (void)state;
    struct rlimit before = forbid_descriptors();
    int failure = s.transport->connect(&s, (struct sockaddr *)&address, sizeof address);
    setrlimit(RLIMIT_NOFILE, &before);
    assert_int_equal(failure, EMFILE);
    assert_int_equal(s.fd, -1);
}

/* -- Descriptors -- */

struct pair {
    struct stream near, far;
};

static int setup(void **state)
{
    struct pair *p = calloc(1, sizeof *p);
    int fds[2];
    assert_int_equal(socketpair(AF_UNIX, SOCK_STREAM | SOCK_NONBLOCK, 0, fds), 0);
    p->near = stream_of(&transport_unix, fds[0]);
    p->far = stream_of(&transport_unix, fds[1]);
    *state = p;
    return 0;
}

static int teardown(void **state)
{
    struct pair *p = *state;
    transport_unix.close(&p->near);
    transport_unix.close(&p->far);
    free(p);
    return 0;
}

static void a_descriptor_belongs_to_the_frame_that_it_came_with(void **state)
{
    struct pair *p = *state;
    int null = open_null();
    put(&p->near, "one", NO_DESCRIPTOR);
    put(&p->near, "two", null);
    put(&p->near, "three", null);
    assert_int_equal(get(&p->far, 64), 6);
    assert_int_equal(descriptors_take(&p->far.descriptors, 6), NO_DESCRIPTOR);
    int fd = descriptors_take(&p->far.descriptors, 3);
    assert_true(fd >= 0 && fd != null);
    close(fd);
    assert_int_equal(descriptors_take(&p->far.descriptors, 3), NO_DESCRIPTOR);
    assert_int_equal(get(&p->far, 64), 5);
    fd = descriptors_take(&p->far.descriptors, 6);
    assert_true(fd >= 0);
    close(fd);
    close(null);
}

/* Each byte brings a descriptor. The frame begins with the first byte. */
static void the_frame_keeps_its_descriptor_while_others_come(void **state)
{
    struct pair *p = *state;
    int null = open_null();
    int first = -1;
    for (int i = 0; i < 5; i++) {
        put(&p->near, "x", null);
        assert_int_equal(get(&p->far, 1), 1);
        descriptors_drop(&p->far.descriptors, 0);
        first = i == 0 ? p->far.descriptors.queue[0].fd : first;
        assert_true(p->far.descriptors.n <= 2);
    }
    int last = p->far.descriptors.queue[1].fd;
    assert_true(is_open(last));
    assert_int_equal(descriptors_take(&p->far.descriptors, 0), first);
    descriptors_drop(&p->far.descriptors, 5);
    assert_false(is_open(last));
    close(first);
    close(null);
}

static void descriptors_that_nobody_took_are_closed(void **state)
{
    struct pair *p = *state;
    int null = open_null();
    put(&p->near, "one", null);
    assert_int_equal(get(&p->far, 64), 3);
    int fd = p->far.descriptors.queue[0].fd;
    descriptors_drop(&p->far.descriptors, 2);
    assert_true(is_open(fd));
    transport_unix.close(&p->far);
    assert_false(is_open(fd));
    close(null);
}

/* The kernel closes the second one: the reader of the pipe sees its end. */
static void only_the_first_of_two_descriptors_is_received(void **state)
{
    struct pair *p = *state;
    int ends[2];
    char byte = 'x';
    union {
        struct cmsghdr header;
        char bytes[CMSG_SPACE(2 * sizeof(int))];
    } control = {{0}};
    assert_int_equal(pipe(ends), 0);
    int fds[2] = {open_null(), ends[1]};
    control.header = (struct cmsghdr){
        .cmsg_len = CMSG_LEN(sizeof fds), .cmsg_level = SOL_SOCKET, .cmsg_type = SCM_RIGHTS};
    memcpy(CMSG_DATA(&control.header), fds, sizeof fds);
    struct msghdr message = {.msg_iov = &(struct iovec){&byte, 1},
                             .msg_iovlen = 1,
                             .msg_control = &control,
                             .msg_controllen = sizeof control};
    assert_int_equal(sendmsg(p->near.fd, &message, 0), 1);
    close(fds[0]);
    close(fds[1]);
    assert_int_equal(get(&p->far, 64), 1);
    assert_int_equal(p->far.descriptors.n, 1);
    int first = descriptors_take(&p->far.descriptors, 0);
    assert_true(is_open(first));
    assert_int_equal(poll(&(struct pollfd){ends[0], POLLIN, 0}, 1, 10000), 1);
    assert_int_equal(read(ends[0], &byte, 1), 0);
    close(first);
    close(ends[0]);
}

static void a_descriptor_that_this_process_cannot_open_is_reported_as_lost(void **state)
{
    struct pair *p = *state;
    int null = open_null();
    put(&p->near, "one", null);
    put(&p->near, "two", null);
    struct rlimit before = forbid_descriptors();
    ssize_t got = get(&p->far, 3);
    ssize_t then = get(&p->far, 3);
    setrlimit(RLIMIT_NOFILE, &before);
    assert_int_equal(got, 3);
    assert_int_equal(then, 3);
    assert_int_equal(descriptors_take(&p->far.descriptors, 0), LOST_DESCRIPTOR);
    descriptors_drop(&p->far.descriptors, 6);
    assert_int_equal(descriptors_take(&p->far.descriptors, 3), NO_DESCRIPTOR);
    close(null);
}

/* Without a signal, which would end this process. */
static void writing_to_a_closed_peer_fails(void **state)
{
    struct pair *p = *state;
    int null = open_null();
    transport_unix.close(&p->far);
    assert_int_equal(put(&p->near, "one", NO_DESCRIPTOR), -EPIPE);
    assert_int_equal(put(&p->near, "one", null), -EPIPE);
    assert_true(is_open(null));
    assert_int_equal(get(&p->near, 64), 0);
    close(null);
}

static void a_call_that_a_signal_interrupts_is_repeated(void **state)
{
    struct pair *p = *state;
    struct stream plain = stream_of(&transport_unix_server, p->far.fd);
    next_errno = EINTR;
    assert_int_equal(put(&p->near, "onetwo", NO_DESCRIPTOR), 6);
    next_errno = EINTR;
    assert_int_equal(get(&p->far, 3), 3);
    next_errno = EINTR;
    assert_int_equal(get(&plain, 3), 3);
    assert_int_equal(next_errno, 0);
}

static void a_kernel_without_memory_is_like_a_full_socket(void **state)
{
    struct pair *p = *state;
    next_errno = ENOBUFS;
    assert_int_equal(put(&p->near, "one", NO_DESCRIPTOR), -EAGAIN);
    assert_int_equal(put(&p->near, "one", NO_DESCRIPTOR), 3);
}

static void shutting_ends_one_direction_of_an_open_stream(void **state)
{
    struct pair *p = *state;
    assert_int_equal(transport_unix.shut(&p->near), 0);
    assert_int_equal(get(&p->far, 3), 0);
    assert_int_equal(put(&p->far, "one", NO_DESCRIPTOR), 3);
    assert_int_equal(get(&p->near, 3), 3);
    transport_unix.close(&p->near);
    assert_int_equal(transport_unix.shut(&p->near), -EBADF);
}

#define TEST(f) cmocka_unit_test_setup_teardown(f, setup, teardown)

/* Clients on this machine need no token, so nobody else may count as local. */
static void only_loopback_addresses_are_local(void **state)
{
    (void)state;
    static const struct {
        const char *text;
        bool local;
    } cases[] = {{"127.0.0.1", true}, {"127.9.9.9", true}, {"10.0.0.1", false},
                 {"::1", true},       {"::2", false},      {"fe80::1", false},
                 {"0:1::1", false},   {"0:0:1::1", false}, {"::1:0:0:1", false},
                 {"::1:1", false}};
    for (size_t i = 0; i < sizeof cases / sizeof *cases; i++) {
        struct sockaddr_in v4 = {.sin_family = AF_INET};
        struct sockaddr_in6 v6 = {.sin6_family = AF_INET6};
        bool is_v4 = inet_pton(AF_INET, cases[i].text, &v4.sin_addr) == 1;
        assert_true(is_v4 || inet_pton(AF_INET6, cases[i].text, &v6.sin6_addr) == 1);
        const struct sockaddr *address =
            is_v4 ? (const struct sockaddr *)&v4 : (const struct sockaddr *)&v6;
        assert_int_equal(address_is_loopback(address), cases[i].local);
    }
    assert_true(address_is_loopback(&(struct sockaddr){.sa_family = AF_UNIX}));
    assert_false(address_is_loopback(&(struct sockaddr){.sa_family = AF_UNSPEC}));
}

int main(void)
{
    const struct CMUnitTest tests[] = {
        cmocka_unit_test(only_loopback_addresses_are_local),
        cmocka_unit_test(tcp_connects_and_carries_bytes),
        cmocka_unit_test(a_peer_that_disappears_is_noticed_within_minutes),
        cmocka_unit_test(unix_connects_and_carries_bytes),
        cmocka_unit_test(a_refused_tcp_connection_is_reported_by_the_socket),
        cmocka_unit_test(connecting_with_too_many_open_files_fails),
        TEST(a_descriptor_belongs_to_the_frame_that_it_came_with),
        TEST(the_frame_keeps_its_descriptor_while_others_come),
        TEST(descriptors_that_nobody_took_are_closed),
        TEST(only_the_first_of_two_descriptors_is_received),
        TEST(a_descriptor_that_this_process_cannot_open_is_reported_as_lost),
        TEST(writing_to_a_closed_peer_fails),
        TEST(a_call_that_a_signal_interrupts_is_repeated),
        TEST(a_kernel_without_memory_is_like_a_full_socket),
        TEST(shutting_ends_one_direction_of_an_open_stream),
    };
    return cmocka_run_group_tests(tests, NULL, NULL);
}
