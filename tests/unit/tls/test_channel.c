/* What goes wrong between OpenSSL and a socket that does not block. */
#include <errno.h>
#include <openssl/err.h>
#include <openssl/evp.h>
#include <poll.h>
#include <setjmp.h>
#include <signal.h>
#include <stdarg.h>
#include <stddef.h>
#include <stdint.h>
#include <stdlib.h>
#include <string.h>
#include <sys/socket.h>
#include <unistd.h>

#include <cmocka.h>

#include "certificates.h"
#include "ends.h"

enum {
    LARGE = 4 << 20 /* more than a socket takes */
};

struct fixture {
    char folder[64];
    struct credentials *credentials;
    struct trust *trust;
    struct ends ends;
    unsigned char *large;
};

static int setup(void **state)
{
    static struct fixture f;
    char path[128];
    unsigned char pin[PIN_BYTES];
    struct error error;
    struct certificate own = certificate_make(&(struct certificate_spec){.name = "server"});
    pem_write(path, folder_make(f.folder), "id.pem", 0600, own.key, own.x509, NULL);
    f.credentials =
        credentials_new(&(struct credentials_files){.certificate = path, .key = path}, &error);
    assert_non_null(f.credentials);
    credentials_pin(f.credentials, pin);
    f.trust = trust_new(&(struct trust_options){.pin = pin}, &error);
    ends_connect(&f.ends, f.trust, f.credentials, "localhost");
    assert_int_equal(f.ends.result, 0);
    f.large = malloc(LARGE);
    for (size_t i = 0; i < LARGE; i++)
        f.large[i] = (unsigned char)(i * 2654435761U >> 13);
    certificate_free(&own);
    *state = &f;
    return 0;
}

static int teardown(void **state)
{
    struct fixture *f = *state;
    ends_close(&f->ends);
    trust_free(f->trust);
    credentials_free(f->credentials);
    folder_remove(f->folder);
    free(f->large);
    return 0;
}

static bool is_readable(const struct stream *s)
{
    return poll(&(struct pollfd){s->fd, POLLIN, 0}, 1, 0) == 1;
}

static void bytes_that_openssl_holds_are_pending(void **state)
{
    struct fixture *f = *state;
    unsigned char got[64];
    assert_int_equal(stream_write(&f->ends.client, f->large, 1000), 1000);
    assert_false(transport_tls.pending(&f->ends.server));
    assert_int_equal(stream_read(&f->ends.server, got, 10), 10);
    assert_false(is_readable(&f->ends.server)); /* poll() would wait for ever */
    assert_true(transport_tls.pending(&f->ends.server));
    unsigned char rest[2000];
    assert_int_equal(stream_read(&f->ends.server, rest, sizeof rest), 990);
    assert_memory_equal(rest, f->large + 10, 990);
    assert_false(transport_tls.pending(&f->ends.server));
    assert_int_equal(f->ends.server.received, 1000);
}

/* A record that came in part is held, too, but it cannot be decrypted yet. */
static void a_part_of_a_record_is_not_pending(void **state)
{
    struct fixture *f = *state;
    unsigned char got[2000];
    int to = f->ends.server.fd;
    int relay[2];
    assert_int_equal(socketpair(AF_UNIX, SOCK_STREAM | SOCK_NONBLOCK, 0, relay), 0);
    assert_int_equal(stream_write(&f->ends.client, f->large, 1000), 1000);
    ssize_t n = recv(to, got, sizeof got, 0); /* the record, encrypted */
    assert_true(n > 1000);
    assert_true(dup2(relay[1], to) == to);
    assert_int_equal(write(relay[0], got, 100), 100);
    unsigned char clear[1000];
    assert_int_equal(stream_read(&f->ends.server, clear, sizeof clear), -EAGAIN);
    assert_false(transport_tls.pending(&f->ends.server));
    assert_int_equal(write(relay[0], got + 100, (size_t)n - 100), n - 100);
    assert_int_equal(stream_read(&f->ends.server, clear, sizeof clear), 1000);
    assert_memory_equal(clear, f->large, 1000);
    close(relay[0]);
    close(relay[1]);
}

static void writing_to_a_closed_peer_raises_no_signal(void **state)
{
    struct fixture *f = *state;
    signal(SIGPIPE, SIG_DFL);
    transport_tls.close(&f->ends.server);
    ssize_t n = 0;
    for (int i = 0; i < 10 && n >= 0; i++)
        n = stream_write(&f->ends.client, f->large, LARGE);
    assert_true(n == -EPIPE || n == -ECONNRESET);
}

/* Encrypted bytes cannot be taken back. So they count as written, although the socket is full: the
 * caller may end their request and go on with the next one. */
static void after_a_full_socket_the_caller_may_write_something_else(void **state)
{
    struct fixture *f = *state;
    static const char other[] = "something else";
    ssize_t taken = stream_write(&f->ends.client, f->large, LARGE);
    assert_in_range(taken, 1, LARGE - 1);
    assert_true(f->ends.client.unsent > 0);
    assert_int_equal(stream_write(&f->ends.client, other, sizeof other), -EAGAIN);

    unsigned char *got = malloc(LARGE);
    stream_read_all(&f->ends.server, &f->ends.client, got, (size_t)taken);
    assert_memory_equal(got, f->large, (size_t)taken);
    assert_int_equal(f->ends.client.unsent, 0);
    assert_int_equal(stream_write(&f->ends.client, other, sizeof other), sizeof other);
    stream_read_all(&f->ends.server, &f->ends.client, got, sizeof other);
    assert_memory_equal(got, other, sizeof other);
    free(got);
}

static void many_small_buffers_share_records(void **state)
{
    struct fixture *f = *state;
    struct iovec buffers[256];
    unsigned char got[256 * 100];
    for (size_t i = 0; i < 256; i++)
        buffers[i] = (struct iovec){f->large + i * 100, i % 7 == 0 ? 0 : 100};
    ssize_t n = transport_tls.write(&f->ends.client, buffers, 256, NO_DESCRIPTOR);
    assert_int_equal(n, (256 - 37) * 100);
    ssize_t wire = recv(f->ends.server.fd, got, sizeof got, MSG_PEEK);
    assert_in_range(wire, n, n + 2 * 22); /* two records */
    assert_int_equal(stream_read(&f->ends.server, got, sizeof got), n);
    assert_memory_equal(got, f->large + 100, 600);
}

/* The peer asks for new keys. The answer must be written while this side only reads, and the socket
 * is full. */
static void new_keys_are_answered_when_the_socket_is_writable(void **state)
{
    struct fixture *f = *state;
    struct ends *e = &f->ends;
    unsigned char got[100];
    unsigned char *all = malloc(LARGE);
    ssize_t taken = stream_write(&e->server, f->large, LARGE);
    size_t unsent = e->server.unsent;
    assert_int_equal(SSL_key_update(tls_of(&e->client), SSL_KEY_UPDATE_REQUESTED), 1);
    assert_int_equal(stream_write(&e->client, f->large, 100), 100);
    assert_int_equal(stream_read(&e->server, got, sizeof got), 100);
    assert_true(e->server.unsent >= unsent);
    assert_int_equal(stream_read(&e->server, got, sizeof got), -EAGAIN);
    assert_false(transport_tls.pending(&e->server)); /* the caller waits for the socket */
    stream_read_all(&e->client, &e->server, all, (size_t)taken);
    assert_memory_equal(all, f->large, (size_t)taken);
    assert_int_equal(stream_write(&e->server, f->large, 100), 100);
    stream_read_all(&e->client, &e->server, got, 100);
    assert_memory_equal(got, f->large, 100);
    free(all);
}

/* The answers are not read. The server must not collect them without a limit. */
static void endless_requests_for_new_keys_end_the_connection(void **state)
{
    struct fixture *f = *state;
    struct ends *e = &f->ends;
    unsigned char got[1 << 10];
    ssize_t n = 0;
    SSL_set_msg_callback(tls_of(&e->server), NULL); /* as if there were data for each new key */
    stream_write(&e->server, f->large, LARGE);      /* the socket is full from now on */
    for (int i = 0; i < 100000 && n >= 0; i++) {
        SSL_key_update(tls_of(&e->client), SSL_KEY_UPDATE_REQUESTED);
        n = stream_write(&e->client, f->large, 1);
        if (n >= 0 || n == -EAGAIN)
            n = stream_read(&e->server, got, sizeof got);
        n = n == -EAGAIN ? 0 : n;
        assert_in_range(e->server.unsent, 0, 256 << 10);
    }
}

/* A byte between new keys must not let the peer keep the thread in one call. */
static void new_keys_need_more_data_than_single_bytes(void **state)
{
    struct fixture *f = *state;
    struct ends *e = &f->ends;
    unsigned char got[100];
    for (size_t i = 0; i < sizeof got; i++) {
        assert_int_equal(SSL_key_update(tls_of(&e->client), SSL_KEY_UPDATE_NOT_REQUESTED), 1);
        assert_int_equal(SSL_write(tls_of(&e->client), f->large, 1), 1);
    }
    assert_int_equal(stream_write(&e->client, NULL, 0), 0);
    assert_int_equal(stream_read(&e->server, got, sizeof got), 16);
    assert_true(transport_tls.pending(&e->server));
    assert_int_equal(stream_read(&e->server, got, sizeof got), -EPROTO);
}

static void each_whole_record_can_have_a_new_key(void **state)
{
    struct fixture *f = *state;
    struct ends *e = &f->ends;
    unsigned char got[SSL3_RT_MAX_PLAIN_LENGTH];
    for (int i = 0; i < 100; i++) {
        assert_int_equal(SSL_key_update(tls_of(&e->client), SSL_KEY_UPDATE_REQUESTED), 1);
        assert_int_equal(stream_write(&e->client, f->large, sizeof got), sizeof got);
        stream_read_all(&e->server, &e->client, got, sizeof got);
    }
}

/* OpenSSL reads on as long as messages without data arrive, so a fast peer could keep the thread in
 * one call. New keys stand for all such messages here, so their own limit is switched off. */
static void a_read_ends_although_only_new_keys_arrive(void **state)
{
    enum {
        UPDATES = 2500 /* fit into the memory of a channel; two times as many are too many */
    };
    struct fixture *f = *state;
    struct ends *e = &f->ends;
    unsigned char got[1];
    SSL_set_msg_callback(tls_of(&e->server), NULL);
    for (int i = 1; i <= 2 * UPDATES; i++) {
        assert_int_equal(SSL_key_update(tls_of(&e->client), SSL_KEY_UPDATE_NOT_REQUESTED), 1);
        assert_int_equal(SSL_do_handshake(tls_of(&e->client)), 1);
        if (i % UPDATES == 0)
            assert_int_equal(stream_write(&e->client, NULL, 0), 0);
    }
    assert_int_equal(e->client.unsent, 0);
    assert_int_equal(stream_read(&e->server, got, sizeof got), -EPROTO);
}

static void an_old_error_of_the_thread_is_not_mistaken_for_one_of_the_stream(void **state)
{
    struct fixture *f = *state;
    unsigned char got[16];
    assert_null(EVP_EC_gen("no such curve"));
    assert_int_not_equal(ERR_peek_error(), 0);
    assert_int_equal(stream_read(&f->ends.server, got, sizeof got), -EAGAIN);
    assert_null(EVP_EC_gen("no such curve"));
    assert_int_equal(stream_write(&f->ends.client, f->large, 16), 16);
    assert_null(EVP_EC_gen("no such curve"));
    assert_int_equal(stream_read(&f->ends.server, got, sizeof got), 16);
}

static void each_side_can_end_alone(void **state)
{
    struct fixture *f = *state;
    struct ends *e = &f->ends;
    unsigned char got[100];
    assert_int_equal(stream_write(&e->client, f->large, 100), 100);
    assert_int_equal(e->client.transport->shut(&e->client), 0);
    assert_int_equal(stream_read(&e->server, got, 100), 100);
    assert_true(transport_tls.pending(&e->server) || is_readable(&e->server));
    assert_int_equal(stream_read(&e->server, got, 100), 0);
    assert_int_equal(stream_read(&e->server, got, 100), 0);
    assert_int_equal(stream_write(&e->server, f->large, 100), 100);
    assert_int_equal(stream_read(&e->client, got, 100), 100);
    assert_memory_equal(got, f->large, 100);
}

static void a_full_socket_delays_the_end(void **state)
{
    struct fixture *f = *state;
    struct ends *e = &f->ends;
    unsigned char *got = malloc(LARGE);
    ssize_t taken = stream_write(&e->client, f->large, LARGE);
    assert_int_equal(e->client.transport->shut(&e->client), -EAGAIN);
    stream_read_all(&e->server, &e->client, got, (size_t)taken);
    assert_int_equal(e->client.transport->shut(&e->client), 0);
    assert_int_equal(stream_read(&e->server, got, 1), 0);
    free(got);
}

/* Anybody on the way can end a TCP connection. */
static void an_end_without_notice_is_an_error(void **state)
{
    struct fixture *f = *state;
    struct ends *e = &f->ends;
    unsigned char got[100];
    assert_int_equal(stream_write(&e->client, f->large, 100), 100);
    assert_int_equal(shutdown(e->client.fd, SHUT_WR), 0);
    assert_int_equal(stream_read(&e->server, got, 100), 100);
    assert_int_equal(stream_read(&e->server, got, 100), -ECONNRESET);
    assert_true(transport_tls.pending(&e->server));
    assert_int_equal(stream_read(&e->server, got, 100), -ECONNRESET);
}

static void a_changed_byte_is_an_error(void **state)
{
    struct fixture *f = *state;
    unsigned char got[200];
    assert_int_equal(stream_write(&f->ends.client, f->large, 100), 100);
    ssize_t n = recv(f->ends.server.fd, got, sizeof got, 0);
    got[n / 2] ^= 1;
    int relay[2];
    assert_int_equal(socketpair(AF_UNIX, SOCK_STREAM | SOCK_NONBLOCK, 0, relay), 0);
    assert_true(dup2(relay[1], f->ends.server.fd) >= 0);
    assert_int_equal(write(relay[0], got, (size_t)n), n);
    assert_int_equal(stream_read(&f->ends.server, got, sizeof got), -EPROTO);
    close(relay[0]);
    close(relay[1]);
}

static void a_handshake_that_cannot_send_says_why(void **state)
{
    struct fixture *f = *state;
    struct error error = {0};
    int fds[2];
    assert_int_equal(socketpair(AF_UNIX, SOCK_STREAM | SOCK_NONBLOCK, 0, fds), 0);
    struct stream client = stream_of(&transport_tcp, fds[0]);
    assert_int_equal(trust_begin(f->trust, &client, "localhost"), 0);
    assert_int_equal(shutdown(fds[1], SHUT_RD), 0);
    assert_int_equal(tls_handshake(&client, &error), -EPIPE);
    assert_non_null(strstr(error.message, strerror(EPIPE)));
    client.transport->close(&client);
    close(fds[1]);
}

#define TEST(name) cmocka_unit_test_setup_teardown(name, setup, teardown)

int main(void)
{
    const struct CMUnitTest tests[] = {
        TEST(bytes_that_openssl_holds_are_pending),
        TEST(a_part_of_a_record_is_not_pending),
        TEST(writing_to_a_closed_peer_raises_no_signal),
        TEST(after_a_full_socket_the_caller_may_write_something_else),
        TEST(many_small_buffers_share_records),
        TEST(new_keys_are_answered_when_the_socket_is_writable),
        TEST(endless_requests_for_new_keys_end_the_connection),
        TEST(new_keys_need_more_data_than_single_bytes),
        TEST(each_whole_record_can_have_a_new_key),
        TEST(a_read_ends_although_only_new_keys_arrive),
        TEST(an_old_error_of_the_thread_is_not_mistaken_for_one_of_the_stream),
        TEST(each_side_can_end_alone),
        TEST(a_full_socket_delays_the_end),
        TEST(an_end_without_notice_is_an_error),
        TEST(a_changed_byte_is_an_error),
        TEST(a_handshake_that_cannot_send_says_why),
    };
    return cmocka_run_group_tests(tests, NULL, NULL);
}
