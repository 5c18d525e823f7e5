/* Tests connection.c, socket.c. */
/* A transport that holds received bytes in the process, as TLS does. The server must read them
 * although the socket is not readable any more. */
#include <errno.h>
#include <setjmp.h>
#include <stdarg.h>
#include <stddef.h>
#include <stdint.h>
#include <stdlib.h>
#include <string.h>
#include <sys/ioctl.h>
#include <sys/socket.h>
#include <unistd.h>

#include <cmocka.h>

#include "base/code.h"
#include "fixture.h"
#include "net/connection.h"
#include "root.h"

enum {
    RECORD_BYTES = 64,
    ELEMENTS = 200000 /* sums of 800 kB do not fit into the socket */
};

/* What one read of the socket returned. Used by the server's loop only. */
static struct {
    char bytes[RECORD_BYTES];
    size_t at, n;
} record;

static ssize_t read_record(struct stream *s, struct iovec *buffers, size_t n)
{
    (void)n;
    if (record.at == record.n) {
        ssize_t got = recv(s->fd, record.bytes, sizeof record.bytes, 0);
        if (got <= 0)
            return got == 0 ? 0 : -errno;
        record.at = 0;
        record.n = (size_t)got;
    }
    size_t take = record.n - record.at;
    if (take > buffers->iov_len)
        take = buffers->iov_len;
    memcpy(buffers->iov_base, record.bytes + record.at, take);
    record.at += take;
    s->received += take;
    return (ssize_t)take;
}

static bool is_record_pending(const struct stream *s)
{
    (void)s;
    return record.at < record.n;
}

static struct transport in_records;
static int server_fd;

static void open_connection(struct served *served)
{
    struct net *net = served->server[0]->loops[0].net;
    struct connection *c = connection_new(net, stream_of(&in_records, server_fd), false);
    assert_true(c && connection_open(c));
}

static int setup(void **state)
{
    static struct fixture f;
    int fds[2];
    in_records = transport_tcp;
    in_records.read = read_record;
    in_records.pending = is_record_pending;
    served_options(&f.served);
    f.served.options.io_threads = 1;
    setup_with(&f, ELEMENTS, state);
    assert_int_equal(socketpair(AF_UNIX, SOCK_STREAM, 0, fds), 0);
    server_fd = fds[1];
    assert_int_equal(ioctl(server_fd, FIONBIO, &(int){1}), 0);
    served_call(&f.served, 0, open_connection);
    dup2(fds[0], f.a.fd);
    close(fds[0]);
    return 0;
}

static void a_body_arrives_in_records(void **state)
{
    struct fixture *f = *state;
    wire_create(&f->a, "job", ELEMENTS, 1);
    wire_push_header(&f->a, "job", ELEMENTS, 0, 1, true);
    wire_write(&f->a, f->floats, ELEMENTS * sizeof(float));
    assert_int_equal(wire_receive(&f->a), CODE_OK);
}

/* 1. The client does not read its sums. After the last pull, the server stops reading requests.
 * 2. One record holds the end of a body and the next request: the server takes only the body.
 * 3. The client reads. The server must take the request, although nothing more comes. */
static void a_request_that_the_transport_holds_is_read_later(void **state)
{
    enum {
        PULLS = 64, /* so many unsent sums stop the server */
        SMALL = 50
    };
    static const unsigned char hello[] = {'G', 'F', 'D', '1', 6, 0, 0, 0,    0, 0, 0,
                                          0,   0,   0,   0,   0, 8, 9, 0x12, 2, 8, 1};
    unsigned char rest[SMALL * sizeof(float) / 2 + sizeof hello] = {0};
    struct fixture *f = *state;
    a_body_arrives_in_records(state);
    wire_create(&f->a, "small", SMALL, 1);
    wire_create(&f->a, "last", ELEMENTS, 1);
    for (uint64_t i = 1; i < PULLS; i++)
        wire_pull(&f->a, "job", 100 + i, 20000);
    wire_pull(&f->a, "last", 100 + PULLS, 20000);
    wire_push_header(&f->a, "small", SMALL, 0, 8, false);
    wire_write(&f->a, rest, sizeof rest - sizeof hello);
    served_wait(&f->served, 1, 0, 1);
    wire_push_header(&f->b, "last", ELEMENTS, 0, 1, true);
    wire_write(&f->b, f->floats, ELEMENTS * sizeof(float));
    assert_int_equal(wire_receive(&f->b), CODE_OK);
    served_wait(&f->served, 1, 0, 0);

    memcpy(rest + sizeof rest - sizeof hello, hello, sizeof hello);
    wire_write(&f->a, rest, sizeof rest);
    served_wait(&f->served, 0, 0, 0);
    for (unsigned i = 0; i < PULLS + 2; i++)
        assert_int_equal(wire_receive(&f->a), CODE_OK);
    assert_int_equal(f->a.response->id, hello[17]);
}

int main(void)
{
    const struct CMUnitTest tests[] = {
        cmocka_unit_test_setup_teardown(a_body_arrives_in_records, setup, teardown),
        cmocka_unit_test_setup_teardown(a_request_that_the_transport_holds_is_read_later, setup,
                                        teardown),
    };
    return cmocka_run_group_tests(tests, NULL, NULL);
}
