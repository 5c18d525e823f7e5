/* A sender at one end of a socket pair. The test reads at the other end. */
#include <errno.h>
#include <fcntl.h>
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

#include "core/limits.h"
#include "core/requests/pull.h"
#include "core/rounds/part.h"
#include "core/rounds/results.h"
#include "net/sender.h"
#include "proto/frame.h"

enum {
    BODY_BYTES = 5 << 20,
    BUDGET_BYTES = 1 << 20,
};

struct fixture {
    struct stream stream;
    int peer;
    uint64_t now_ms;
    struct counter bytes_sent;
    struct sender sender;
    struct budget budget;
    struct pull *given_back;
    unsigned n_given_back;
    unsigned pieces; /* flushes in which bytes left */
    int status;      /* of the last flush */
    struct node node;
    struct part job;
    struct pull *pull;
    Gradfold__V1__Status ok;
    Gradfold__V1__Response response;
    struct error error;
};

static void take_done(struct fixture *f)
{
    struct pull *pull;
    for (; (pull = sender_take_done(&f->sender)); f->n_given_back++)
        f->given_back = pull;
}

/* As a connection does it. */
static void flush(struct fixture *f)
{
    uint64_t before = counter_get(&f->bytes_sent);
    f->status = sender_flush(&f->sender, &f->stream, f->now_ms, &f->bytes_sent);
    f->pieces += counter_get(&f->bytes_sent) != before;
    take_done(f);
}

static int setup(void **state)
{
    struct fixture *f = calloc(1, sizeof *f);
    int fds[2];
    signal(SIGPIPE, SIG_IGN);
    socketpair(AF_UNIX, SOCK_STREAM | SOCK_NONBLOCK, 0, fds);
    f->stream = stream_of(&transport_unix, fds[0]);
    f->now_ms = 1000;
    f->peer = fds[1];
    budget_init(&f->budget, BUDGET_BYTES);
    sender_init(&f->sender, &f->budget);
    f->pull = calloc(1, sizeof *f->pull);
    f->node.bytes = BODY_BYTES;
    f->job.tape = (struct tape){&f->node, 1};
    f->pull->part = &f->job;
    f->pull->all = true;
    f->pull->n_nodes = 1;
    f->ok = (Gradfold__V1__Status)GRADFOLD__V1__STATUS__INIT;
    f->ok.has_code = true;
    f->response = (Gradfold__V1__Response)GRADFOLD__V1__RESPONSE__INIT;
    f->response.has_id = true;
    f->response.status = &f->ok;
    *state = f;
    return 0;
}

static int teardown(void **state)
{
    struct fixture *f = *state;
    transport_unix.close(&f->stream);
    sender_drop(&f->sender);
    take_done(f);
    close(f->peer);
    free(f->pull);
    free(f);
    return 0;
}

static void add(struct fixture *f, uint64_t id)
{
    f->response.id = id;
    assert_int_equal(
        send_queue_add(&f->sender.queue, &f->response, NULL, 0, NO_DESCRIPTOR, &f->error), CODE_OK);
}

static void add_pull(struct fixture *f, uint64_t id)
{
    f->response.id = id;
    assert_int_equal(send_queue_add(&f->sender.queue, &f->response, f->pull, BODY_BYTES,
                                    NO_DESCRIPTOR, &f->error),
                     CODE_OK);
}

static void turn(struct fixture *f)
{
    if (sender_idle(&f->sender) || poll(&(struct pollfd){f->stream.fd, POLLOUT, 0}, 1, 0) != 1)
        return;
    f->sender.blocked = false;
    flush(f);
}

static void read_exactly(struct fixture *f, uint8_t *to, size_t n)
{
    for (size_t have = 0; have < n; turn(f)) {
        ssize_t got = recv(f->peer, to + have, n - have, MSG_DONTWAIT);
        have += got > 0 ? (size_t)got : 0;
    }
}

/* Reads a frame's prefix and header; returns its body's length. */
static uint64_t read_header(struct fixture *f, uint64_t id)
{
    static const struct frame_limits limits = {1 << 20, 1 << 30};
    uint8_t bytes[64];
    struct frame_prefix prefix;
    struct error error;
    read_exactly(f, bytes, FRAME_PREFIX_BYTES);
    assert_int_equal(frame_prefix_decode(bytes, &limits, &prefix, &error), CODE_OK);
    assert_true(prefix.header_bytes <= sizeof bytes);
    read_exactly(f, bytes, prefix.header_bytes);
    assert_int_equal(bytes[1], id);
    return prefix.body_bytes;
}

static void small_replies_are_sent_in_one_write(void **state)
{
    struct fixture *f = *state;
    for (uint64_t id = 1; id <= 100; id++)
        add(f, id);
    flush(f);
    assert_int_equal(f->status, 0);
    while (!sender_idle(&f->sender))
        turn(f);
    assert_int_equal(f->pieces, 1);
    for (uint64_t id = 1; id <= 100; id++)
        assert_int_equal(read_header(f, id), 0);
    assert_int_equal(f->sender.queue.bytes, 0);
}

static void a_pull_is_sent_in_pieces_and_in_order(void **state)
{
    struct fixture *f = *state;
    static uint8_t buffer[BODY_BYTES];
    add(f, 1);
    add_pull(f, 2);
    add(f, 3);
    flush(f);
    assert_int_equal(f->status, 0);
    turn(f);
    assert_int_equal(read_header(f, 1), 0);
    assert_int_equal(read_header(f, 2), BODY_BYTES);
    read_exactly(f, buffer, BODY_BYTES);
    while (!sender_idle(&f->sender))
        turn(f);
    assert_ptr_equal(f->given_back, f->pull);
    assert_int_equal(f->n_given_back, 1);
    assert_true(f->pieces >= BODY_BYTES >> 20);
    assert_int_equal(read_header(f, 3), 0);
}

static void a_dropped_queue_gives_its_pulls_back_once(void **state)
{
    struct fixture *f = *state;
    add_pull(f, 1);
    add_pull(f, 2);
    flush(f);
    assert_int_equal(f->status, 0);
    turn(f);
    sender_drop(&f->sender);
    take_done(f);
    assert_int_equal(f->n_given_back, 2);
    turn(f);
    assert_int_equal(f->n_given_back, 2);
    assert_int_equal(f->sender.queue.pulls, 0);
}

static void unsent_replies_make_a_sender_full(void **state)
{
    struct fixture *f = *state;
    uint64_t n = 0;
    assert_false(sender_full(&f->sender));
    while (!sender_full(&f->sender))
        add(f, ++n % 100);
    assert_true(f->sender.queue.bytes > LIMIT_OUTGOING_BYTES);
    assert_true(sender_full(&f->sender));
    flush(f);
    assert_int_equal(f->status, 0);
    for (uint64_t i = 1; i <= n; i++)
        read_header(f, i % 100);
    while (!sender_idle(&f->sender))
        turn(f);
    assert_false(sender_full(&f->sender));
}

static enum code add_long(struct fixture *f, size_t bytes)
{
    char *text = malloc(bytes + 1);
    memset(text, 'x', bytes);
    text[bytes] = '\0';
    f->ok.message = text;
    enum code code =
        send_queue_add(&f->sender.queue, &f->response, NULL, 0, NO_DESCRIPTOR, &f->error);
    f->ok.message = NULL;
    free(text);
    return code;
}

/* A connection needs no budget up to LIMIT_OUTGOING_BYTES. Beyond it, all connections share one. */
static void long_replies_that_nobody_reads_have_a_budget(void **state)
{
    struct fixture *f = *state;
    const size_t length = LIMIT_OUTGOING_BYTES / 2 + 1000;
    unsigned n = 0;
    assert_true(budget_charge(&f->budget, BUDGET_BYTES));
    assert_int_equal(add_long(f, length), CODE_OK);
    assert_int_equal(add_long(f, length), CODE_RESOURCE_EXHAUSTED);
    add(f, 1);
    budget_discharge(&f->budget, BUDGET_BYTES);
    while (add_long(f, length) == CODE_OK)
        n++;
    assert_int_equal(n, BUDGET_BYTES / length);
    sender_drop(&f->sender);
    assert_int_equal(budget_left(&f->budget), BUDGET_BYTES);
}

static void a_write_without_progress_is_stalled(void **state)
{
    struct fixture *f = *state;
    static char buffer[1 << 20];
    add_pull(f, 1);
    flush(f);
    assert_int_equal(f->status, 0);
    for (int i = 0; i < 20; i++)
        turn(f);
    assert_false(sender_stalled(&f->sender, f->now_ms + 999, 1000));
    f->now_ms += 2000;
    flush(f);
    assert_true(sender_stalled(&f->sender, f->now_ms, 1000));
    while (recv(f->peer, buffer, sizeof buffer, MSG_DONTWAIT) > 0)
        ;
    turn(f);
    assert_false(sender_stalled(&f->sender, f->now_ms, 1000));
}

static void a_header_beyond_the_limit_is_not_queued(void **state)
{
    struct fixture *f = *state;
    char *message = malloc(LIMIT_RESPONSE_HEADER_BYTES + 1);
    memset(message, 'x', LIMIT_RESPONSE_HEADER_BYTES);
    message[LIMIT_RESPONSE_HEADER_BYTES] = '\0';
    f->ok.message = message;
    assert_int_equal(
        send_queue_add(&f->sender.queue, &f->response, NULL, 0, NO_DESCRIPTOR, &f->error),
        CODE_RESOURCE_EXHAUSTED);
    assert_true(sender_idle(&f->sender));
    f->ok.message = NULL;
    free(message);
}

static int open_null(void)
{
    int fd = open("/dev/null", O_RDONLY | O_CLOEXEC);
    assert_true(fd >= 0);
    return fd;
}

static void add_with_fd(struct fixture *f, uint64_t id)
{
    f->response.id = id;
    assert_int_equal(
        send_queue_add(&f->sender.queue, &f->response, NULL, 0, open_null(), &f->error), CODE_OK);
}

/* Reads one frame without a body, byte by byte; true: a descriptor came with its first byte. */
static bool read_frame(struct fixture *f, uint64_t id)
{
    struct descriptors received = {0};
    uint8_t bytes[64];
    size_t n = FRAME_PREFIX_BYTES;
    bool with_fd = false;
    for (size_t i = 0; i < n; i++) {
        struct iovec byte = {&bytes[i], 1};
        assert_int_equal(descriptors_receive(&received, f->peer, &byte, 1, i), 1);
        int fd = descriptors_take(&received, i);
        assert_true(fd == NO_DESCRIPTOR || i == 0);
        with_fd = with_fd || fd >= 0;
        if (fd >= 0)
            close(fd);
        if (i == FRAME_PREFIX_BYTES - 1)
            n += bytes[4];
    }
    assert_int_equal(bytes[FRAME_PREFIX_BYTES + 1], id);
    return with_fd;
}

static void descriptors_go_one_by_one_with_the_first_byte_of_their_frame(void **state)
{
    struct fixture *f = *state;
    int lowest = open_null();
    close(lowest);
    add(f, 1);
    add_with_fd(f, 2);
    add(f, 3);
    add(f, 4);
    add_with_fd(f, 5);
    add_with_fd(f, 6);
    for (uint64_t id = 1; id <= 6; id++) {
        flush(f);
        assert_int_equal(sender_passes(&f->sender), id < 6); /* frame 5 or 6 waits */
        assert_int_equal(read_frame(f, id), id == 2 || id >= 5);
    }
    assert_true(sender_idle(&f->sender));
    int fd = open_null();
    assert_int_equal(fd, lowest); /* all are closed, here and there */
    close(fd);
}

static void a_dropped_queue_closes_its_descriptors(void **state)
{
    struct fixture *f = *state;
    int lowest = open_null();
    close(lowest);
    add_with_fd(f, 1);
    add_with_fd(f, 2);
    sender_drop(&f->sender);
    int fd = open_null();
    assert_int_equal(fd, lowest);
    close(fd);
}

/* Frame 2 rests on batch 7 of a store, and frame 3 on batch 8. */
static void frames_wait_until_their_records_are_safe(void **state)
{
    struct fixture *f = *state;
    _Atomic uint64_t safe = 6;
    f->sender.safe = &safe;
    add(f, 1);
    f->sender.queue.needed = 7;
    add(f, 2);
    f->sender.queue.needed = 8;
    add(f, 3);
    flush(f);
    read_frame(f, 1);
    assert_true(sender_held(&f->sender));
    assert_false(sender_stalled(&f->sender, f->now_ms + 1000000, 1));
    safe = 7;
    flush(f);
    read_frame(f, 2);
    assert_true(sender_held(&f->sender));
    safe = 8;
    assert_false(sender_held(&f->sender));
    flush(f);
    read_frame(f, 3);
    assert_true(sender_idle(&f->sender));
}

static void a_closed_peer_is_reported(void **state)
{
    struct fixture *f = *state;
    shutdown(f->peer, SHUT_RDWR);
    add(f, 1);
    flush(f);
    assert_int_equal(f->status, -EPIPE);
}

int main(void)
{
#define TEST(name) cmocka_unit_test_setup_teardown(name, setup, teardown)
    const struct CMUnitTest tests[] = {
        TEST(small_replies_are_sent_in_one_write),
        TEST(a_pull_is_sent_in_pieces_and_in_order),
        TEST(a_dropped_queue_gives_its_pulls_back_once),
        TEST(unsent_replies_make_a_sender_full),
        TEST(long_replies_that_nobody_reads_have_a_budget),
        TEST(a_write_without_progress_is_stalled),
        TEST(a_header_beyond_the_limit_is_not_queued),
        TEST(descriptors_go_one_by_one_with_the_first_byte_of_their_frame),
        TEST(a_dropped_queue_closes_its_descriptors),
        TEST(frames_wait_until_their_records_are_safe),
        TEST(a_closed_peer_is_reported),
    };
    return cmocka_run_group_tests(tests, NULL, NULL);
}
