/* The socket buffers of one connection. The test sets the account of the owner's other buffers. */
#include <setjmp.h>
#include <stdarg.h>
#include <stddef.h>
#include <stdint.h>
#include <stdlib.h>
#include <sys/socket.h>
#include <unistd.h>

#include <cmocka.h>

#include "net/connection.h"

enum {
    LIMIT = 4 << 20,
    PART = 128 << 10,
    LEAST = 64 << 10
};

struct fixture {
    struct net net;
    struct crowd_owner owner;
    struct connection c;
    int fds[2];
};

static int setup(void **state)
{
    struct fixture *f = *state = calloc(1, sizeof *f);
    assert_int_equal(socketpair(AF_UNIX, SOCK_STREAM | SOCK_NONBLOCK, 0, f->fds), 0);
    f->net.config.held_bytes_max = LIMIT;
    f->owner.n = LIMIT / PART;
    f->c.net = &f->net;
    f->c.place.owner = &f->owner;
    f->c.peer.reads_only = true;
    f->c.socket.stream = stream_of(&transport_unix, f->fds[0]);
    return 0;
}

static int teardown(void **state)
{
    struct fixture *f = *state;
    close(f->fds[0]);
    close(f->fds[1]);
    free(f);
    return 0;
}

static uint64_t size_after_receiving(struct fixture *f, uint64_t others)
{
    f->owner.buffer_bytes[RECEIVING] = others + f->c.buffers[RECEIVING].counted;
    f->c.socket.stream.received += LEAST;
    throttle_count_kept(&f->c);
    return socket_measure(&f->c.socket).unread_max;
}

static void a_receive_buffer_follows_the_account(void **state)
{
    struct fixture *f = *state;
    assert_int_equal(size_after_receiving(f, LIMIT), PART);
    assert_int_equal(size_after_receiving(f, LIMIT / 2 * 3), LEAST);
    assert_int_equal(size_after_receiving(f, LIMIT / 2 - 3 * PART), 3 * PART);
    f->c.state = CONNECTION_CLOSED;
    throttle_forget(&f->c);
    assert_int_equal(f->owner.buffer_bytes[RECEIVING], LIMIT / 2 - 3 * PART);
}

static void a_write_takes_half_of_a_small_send_buffer(void **state)
{
    static const uint8_t header[1000];
    struct fixture *f = *state;
    struct counter sent = {0};
    struct budget budget;
    budget_init(&budget, LIMIT);
    sender_init(&f->c.sender, &budget);
    for (size_t i = 0; i < PART / sizeof header; i++)
        assert_true(send_queue_add_packed(&f->c.sender.queue, header, sizeof header));
    f->owner.buffer_bytes[SENDING] = LIMIT;
    throttle_limit_send_buffer(&f->c);
    assert_int_equal(sender_flush(&f->c.sender, &f->c.socket.stream, 1, &sent), 0);
    assert_in_range(counter_get(&sent), PART / 2, PART / 4 * 3);
    sender_drop(&f->c.sender);
}

int main(void)
{
#define TEST(name) cmocka_unit_test_setup_teardown(name, setup, teardown)
    const struct CMUnitTest tests[] = {
        TEST(a_receive_buffer_follows_the_account),
        TEST(a_write_takes_half_of_a_small_send_buffer),
    };
    return cmocka_run_group_tests(tests, NULL, NULL);
}
