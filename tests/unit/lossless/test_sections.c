/* Tests sections.c, planes.c, heuristic.c.
 *
 * The transport below is in memory. The rate of the link, the clocks and the cores are simulated. */
#include <errno.h>
#include <linux/tcp.h>
#include <setjmp.h>
#include <stdarg.h>
#include <stddef.h>
#include <stdint.h>
#include <stdlib.h>
#include <string.h>
#include <time.h>

#include <cmocka.h>

#include "lossless/sections.h"

enum {
    DATA_BYTES = 6 << 20,
    SLOW = 25 * 1000 * 1000, /* bytes a second */
    FAST = 2000 * 1000 * 1000
};

static struct {
    struct compressor compressor;
    struct stream writer, reader;
    uint8_t data[DATA_BYTES], got[DATA_BYTES];
    uint8_t wire[2 * DATA_BYTES];
    size_t wire_at, wire_end;
    bool stutters; /* the transport takes and gives random numbers of bytes */
    bool holds;    /* the transport has unsent bytes after some writes, as TLS has */
    uint64_t rate, thread_ns, section_ns, now_ns;
    struct tcp_info info;  /* what the kernel says beside the rate */
    bool has_small_window; /* the peer's window is the limit all the time */
    uint64_t idle_cores;
    uint64_t delay_factor; /* the thread waits so many times as long as it runs */
    unsigned seed;
} rig;

static size_t below(size_t n)
{
    return (size_t)rand_r(&rig.seed) % n;
}

/* Short and long lengths are equally likely. */
static size_t any_length(void)
{
    return below((size_t)1 << below(19));
}

int __wrap_getsockopt(int fd, int level, int name, void *value, socklen_t *size);
int __wrap_getsockopt(int fd, int level, int name, void *value, socklen_t *size)
{
    (void)fd, (void)level, (void)name, (void)size;
    rig.info.tcpi_delivery_rate = rig.rate;
    rig.info.tcpi_bytes_acked = rig.wire_end;
    rig.info.tcpi_busy_time = rig.now_ns / 1000;
    rig.info.tcpi_rwnd_limited = rig.has_small_window ? rig.info.tcpi_busy_time : 0;
    *(struct tcp_info *)value = rig.info;
    return 0;
}

struct core_times __wrap_cores_read_times(void);
struct core_times __wrap_cores_read_times(void)
{
    return (struct core_times){.idle_ns = 1 + rig.idle_cores * rig.now_ns,
                               .running_ns = 1 + rig.thread_ns,
                               .delayed_ns = 1 + rig.delay_factor * rig.thread_ns};
}

int __wrap_clock_gettime(clockid_t clock, struct timespec *now);
int __wrap_clock_gettime(clockid_t clock, struct timespec *now)
{
    const uint64_t ns =
        clock == CLOCK_THREAD_CPUTIME_ID ? rig.thread_ns += rig.section_ns : rig.now_ns;
    *now = (struct timespec){(time_t)(ns / 1000000000), (long)(ns % 1000000000)};
    return 0;
}

static ssize_t wire_write(struct stream *s, struct iovec *buffers, size_t n, int fd)
{
    const size_t most = rig.stutters ? any_length() : SIZE_MAX;
    size_t total = 0;
    (void)fd;
    assert_true(s->unsent <= 1);
    if (most == 0)
        return -EAGAIN;
    for (size_t i = 0; i < n; i++) {
        const size_t take = buffers[i].iov_len < most - total ? buffers[i].iov_len : most - total;
        memcpy(rig.wire + rig.wire_end + total, buffers[i].iov_base, take);
        total += take;
    }
    rig.wire_end += total;
    rig.now_ns += total * 1000000000 / rig.rate;
    s->unsent = rig.holds && below(4) == 0;
    return (ssize_t)total;
}

static ssize_t wire_read(struct stream *s, struct iovec *buffers, size_t n)
{
    size_t most = rig.stutters ? any_length() : SIZE_MAX, total = 0;
    most = most < rig.wire_end - rig.wire_at ? most : rig.wire_end - rig.wire_at;
    for (size_t i = 0; i < n; i++) {
        const size_t take = buffers[i].iov_len < most - total ? buffers[i].iov_len : most - total;
        memcpy(buffers[i].iov_base, rig.wire + rig.wire_at + total, take);
        total += take;
    }
    rig.wire_at += total;
    s->received += total;
    return total > 0 ? (ssize_t)total : -EAGAIN;
}

static bool wire_pending(const struct stream *s)
{
    (void)s;
    return false;
}

static void wire_close(struct stream *s)
{
    s->fd = -1;
}

static const struct transport wire = {NULL, wire_read, wire_write, wire_pending, NULL, wire_close};

static void open_end(struct stream *s, size_t bare_bytes, size_t early_bytes)
{
    if (s->transport)
        s->transport->close(s);
    *s = stream_of(&wire, 0);
    assert_int_equal(sections_wrap(s, &rig.compressor, bare_bytes,
                                   (struct iovec){rig.wire + rig.wire_at, early_bytes}),
                     0);
    rig.wire_at += early_bytes;
}

/* Like float32 with bfloat16 values: two zero bytes, a random one, and one with few values. */
static void make_gradients(void)
{
    for (size_t i = 0; i < DATA_BYTES; i++)
        rig.data[i] = (uint8_t)(i % 4 < 2 ? 0 : i % 4 == 2 ? below(256) : 0x38 + below(8));
}

static int setup(void **state)
{
    (void)state;
    memset(&rig, 0, sizeof rig);
    rig.rate = SLOW;
    rig.section_ns = 50000;
    make_gradients();
    open_end(&rig.writer, 0, 0);
    open_end(&rig.reader, 0, 0);
    return 0;
}

static int teardown(void **state)
{
    (void)state;
    rig.writer.transport->close(&rig.writer);
    rig.reader.transport->close(&rig.reader);
    compressor_free(&rig.compressor);
    return 0;
}

/* Cuts the bytes from `at` to `end` into three buffers. They can be empty or leave a rest. */
static void cut(uint8_t *bytes, size_t at, size_t end, struct iovec buffers[static 3])
{
    for (size_t i = 0; i < 3; at += buffers[i++].iov_len) {
        const size_t n = rig.stutters ? any_length() + (i == 2) : 128 << 10;
        buffers[i] = (struct iovec){bytes + at, n < end - at ? n : end - at};
    }
}

/* Returns the share of the bytes that the wire has got. */
static double send_data(size_t from, size_t end)
{
    const size_t before = rig.wire_end;
    for (size_t at = from; at < end || rig.writer.unsent > 0;) {
        struct iovec buffers[3];
        cut(rig.data, at, end, buffers);
        const ssize_t n = rig.writer.transport->write(&rig.writer, buffers, 3, NO_DESCRIPTOR);
        assert_true(n >= 0 || n == -EAGAIN);
        at += n > 0 ? (size_t)n : 0;
    }
    return (double)(rig.wire_end - before) / (double)(end - from);
}

/* Reads while poll() or `pending` would wake a caller. Returns the end of the bytes in rig.got. */
static size_t receive_data(size_t at, bool *is_damaged)
{
    *is_damaged = false;
    while (at < DATA_BYTES &&
           (rig.wire_at < rig.wire_end || rig.reader.transport->pending(&rig.reader))) {
        struct iovec buffers[3];
        cut(rig.got, at, DATA_BYTES, buffers);
        const ssize_t n = rig.reader.transport->read(&rig.reader, buffers, 3);
        assert_true((n > 0 && !*is_damaged) || n == -EAGAIN || n == -EBADMSG);
        *is_damaged |= n == -EBADMSG;
        at += n > 0 ? (size_t)n : 0;
    }
    return at;
}

static void expect_data(size_t from, size_t end)
{
    bool is_damaged;
    assert_int_equal(receive_data(from, &is_damaged), end);
    assert_false(is_damaged);
    assert_true(memcmp(rig.got + from, rig.data + from, end - from) == 0);
}

static void partial_reads_and_writes_change_no_byte(void **state)
{
    (void)state;
    rig.stutters = true;
    rig.section_ns = 1000;
    for (size_t at = 0, end; at < DATA_BYTES; at = end) {
        end = at + 1 + any_length();
        end = end < DATA_BYTES ? end : DATA_BYTES;
        rig.rate = at / (1 << 20) == 2 ? FAST : SLOW;
        rig.holds = below(2);
        send_data(at, end);
        expect_data(at, end);
    }
    assert_true(rig.wire_end < DATA_BYTES / 5 * 4);
}

static void bytes_around_the_switch_arrive(void **state)
{
    (void)state;
    open_end(&rig.writer, 100, 0);
    send_data(0, 5000);
    assert_memory_equal(rig.wire, rig.data, 100);
    rig.wire_at = 100;
    open_end(&rig.reader, 0, 3);
    expect_data(100, 5000);
}

static void slow_link_gets_few_bytes(void **state)
{
    (void)state;
    send_data(0, 256 << 10);
    assert_true(send_data(256 << 10, DATA_BYTES) < 0.36);
    expect_data(0, DATA_BYTES);
}

static void fast_link_never_runs_the_encoder(void **state)
{
    (void)state;
    rig.rate = FAST;
    assert_true(send_data(0, DATA_BYTES) < 1.0001);
    assert_null(rig.compressor.planes.encoder);
    expect_data(0, DATA_BYTES);
}

static void low_rate_without_a_queue_is_no_slow_link(void **state)
{
    (void)state;
    rig.info.tcpi_min_rtt = 20000;
    rig.info.tcpi_rtt = 21000;
    rig.info.tcpi_delivery_rate_app_limited = 1;
    send_data(0, 1 << 20);
    rig.info.tcpi_delivery_rate_app_limited = 0;
    rig.info.tcpi_snd_ssthresh = INT32_MAX;
    send_data(1 << 20, 3 << 19);
    rig.info.tcpi_snd_ssthresh = 100;
    rig.has_small_window = true;
    send_data(3 << 19, 2 << 20);
    assert_null(rig.compressor.planes.encoder);
    rig.info.tcpi_rtt = 40000;
    assert_true(send_data(2 << 20, DATA_BYTES) < 0.5);
}

static void slow_proxy_nearby_is_a_slow_link(void **state)
{
    (void)state;
    rig.info.tcpi_min_rtt = rig.info.tcpi_rtt = 200;
    rig.has_small_window = true;
    assert_true(send_data(0, DATA_BYTES) < 0.4);
}

/* Sends the data a few times, with a pause before each. Returns the share of the last time. */
static double send_steps(int steps, uint64_t pause_ns)
{
    double share = 0;
    for (int step = 0; step < steps; step++) {
        rig.now_ns += pause_ns;
        rig.wire_end = 0;
        open_end(&rig.writer, 0, 0);
        share = send_data(0, DATA_BYTES);
    }
    return share;
}

static void gigabit_link_gets_few_bytes_only_with_idle_cores(void **state)
{
    (void)state;
    rig.rate = 125 * 1000 * 1000;
    rig.section_ns = PLANES_PLAIN_BYTES_MAX * 9 / 4;
    rig.idle_cores = 1;
    assert_true(send_steps(2, 1000000000) > 0.9);
    rig.idle_cores = 2;
    rig.compressor.allowance.times.idle_ns = 1 + rig.idle_cores * rig.now_ns;
    assert_true(send_steps(2, 1000000000) < 0.5);
    rig.idle_cores = 0;
    assert_true(send_steps(2, 1000000000) > 0.9);
}

static void thread_that_waits_for_a_core_encodes_less(void **state)
{
    (void)state;
    rig.section_ns = PLANES_PLAIN_BYTES_MAX * 2;
    assert_true(send_steps(8, 0) < 0.45);
    rig.delay_factor = 3;
    assert_true(send_steps(8, 0) > 0.55);
}

static void slow_processor_only_tries(void **state)
{
    (void)state;
    rig.section_ns = 2000000;
    assert_true(send_data(0, DATA_BYTES) > 0.93);
}

static void compression_returns_after_random_data(void **state)
{
    (void)state;
    for (size_t i = 0; i < DATA_BYTES / 2; i++)
        rig.data[i] = (uint8_t)below(256);
    send_data(0, DATA_BYTES / 2);
    assert_true(rig.thread_ns / (2 * rig.section_ns) <= 6); /* sections that were encoded */
    send_data(DATA_BYTES / 2, 5 << 20);
    assert_true(send_data(5 << 20, DATA_BYTES) < 0.36);
    expect_data(0, DATA_BYTES);
}

static void connections_of_a_thread_share_the_allowance(void **state)
{
    (void)state;
    rig.compressor.allowance.repaid_ns = UINT64_C(10) * 1000000000;
    assert_true(send_data(0, DATA_BYTES) >= 1);
}

static void no_changed_bit_of_an_encoded_section_gives_a_wrong_byte(void **state)
{
    enum {
        START = 256 << 10,
        END = START + 4096
    };
    (void)state;
    send_data(0, START);
    const size_t first = rig.wire_end;
    assert_true(send_data(START, END) < 0.5);
    for (size_t bit = 8 * first; bit < 8 * rig.wire_end; bit++) {
        bool is_damaged;
        rig.wire[bit / 8] ^= (uint8_t)(1 << bit % 8);
        rig.wire_at = first;
        open_end(&rig.reader, 0, 0);
        memset(rig.got + START, 0xff, END - START);
        const size_t end = receive_data(START, &is_damaged);
        const bool is_in_length = bit / 8 - first >= 4 && bit / 8 - first < 8;
        if (end == START) /* with a larger length, the reader waits for more bytes */
            assert_true(is_damaged || is_in_length);
        else /* zstd ignores a few bits */
            assert_true(end == END && memcmp(rig.got + START, rig.data + START, END - START) == 0);
        rig.wire[bit / 8] ^= (uint8_t)(1 << bit % 8);
    }
}

static void planes_cannot_exceed_their_declared_size(void **state)
{
    struct planes *planes = &rig.compressor.planes;
    (void)state;
    const size_t n = planes_encode(planes, rig.data, 8192, rig.wire);
    assert_int_equal(planes_decode(planes, rig.wire, n, rig.got, 8188), -EBADMSG);
    assert_int_equal(planes_decode(planes, rig.wire, n, rig.got, 8196), -EBADMSG);
    assert_int_equal(planes_decode(planes, rig.wire, n + 1, rig.got, 8192), -EBADMSG);
    assert_int_equal(planes_decode(planes, rig.wire, n, rig.got, 8192), 0);
}

#define TEST(name) cmocka_unit_test_setup_teardown(name, setup, teardown)

int main(void)
{
    const struct CMUnitTest tests[] = {
        TEST(partial_reads_and_writes_change_no_byte),
        TEST(bytes_around_the_switch_arrive),
        TEST(slow_link_gets_few_bytes),
        TEST(fast_link_never_runs_the_encoder),
        TEST(low_rate_without_a_queue_is_no_slow_link),
        TEST(slow_proxy_nearby_is_a_slow_link),
        TEST(gigabit_link_gets_few_bytes_only_with_idle_cores),
        TEST(thread_that_waits_for_a_core_encodes_less),
        TEST(slow_processor_only_tries),
        TEST(compression_returns_after_random_data),
        TEST(connections_of_a_thread_share_the_allowance),
        TEST(no_changed_bit_of_an_encoded_section_gives_a_wrong_byte),
        TEST(planes_cannot_exceed_their_declared_size),
    };
    return cmocka_run_group_tests(tests, NULL, NULL);
}
