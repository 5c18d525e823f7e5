/* Tests address.c, backoff.c, request.c, types.c, base/servers.c. */
/* Parts that need no network: addresses, servers of jobs, pauses, positions in scattered memory,
 * codes. */
#include <setjmp.h>
#include <stdarg.h>
#include <stddef.h>
#include <stdint.h>

#include <cmocka.h>
#include <stdio.h>
#include <string.h>

#include "base/servers.h"
#include "link/address.h"
#include "link/backoff.h"
#include "link/clock.h"
#include "link/request.h"
#include "link/request_queue.h"

static void assert_address(const char *text, const char *host, const char *port)
{
    struct address address;
    gf_error error;
    assert_int_equal(address_parse(text, &address, &error), GF_OK);
    assert_string_equal(address.host, host);
    assert_string_equal(address.port, port);
}

static void addresses_of_all_kinds_are_understood(void **state)
{
    (void)state;
    assert_address("localhost:7433", "localhost", "7433");
    assert_address("localhost", "localhost", "7433");
    assert_address("127.0.0.1:1", "127.0.0.1", "1");
    assert_address("[::1]", "::1", "7433");
    assert_address("[::1]:65535", "::1", "65535");
    assert_address("[fe80::1%eth0]:7433", "fe80::1%eth0", "7433");
}

static void a_unix_socket_is_a_path(void **state)
{
    (void)state;
    struct address address;
    gf_error error;
    char text[200] = "unix:/run/gradfold.sock";
    assert_int_equal(address_parse(text, &address, &error), GF_OK);
    assert_string_equal(address.path, "/run/gradfold.sock");
    assert_int_equal(address_parse("unix:7433", &address, &error), GF_OK); /* a host's name */
    assert_string_equal(address.host, "unix");
    assert_string_equal(address.path, "");
    memset(text + 6, 'x', 106);
    text[6 + 106] = '\0';
    assert_int_equal(address_parse(text, &address, &error), GF_OK);
    text[6 + 106] = 'x';
    assert_int_equal(address_parse(text, &address, &error), GF_INVALID_ARGUMENT);
}

static void nonsense_addresses_are_refused(void **state)
{
    (void)state;
    static const char *const texts[] = {
        "",           "host:",   ":7433",   "host:",       "host:0", "host:65536",
        "host:7433x", "unix:",   "unix:x",  "::1:7",       "[::1]x", "[::1:7433",
        "[]:7433",    "host:-1", "host: 1", "host:000080",
    };
    struct address address;
    gf_error error;
    for (size_t i = 0; i < sizeof texts / sizeof *texts; i++)
        if (address_parse(texts[i], &address, &error) != GF_INVALID_ARGUMENT)
            fail_msg("'%s' was taken", texts[i]);
    assert_int_equal(address_parse(NULL, &address, &error), GF_INVALID_ARGUMENT);
}

/* Compares the addresses of a list with the expected ones, which have spaces between them. */
static void assert_servers(const char *list, const char *expected)
{
    struct servers servers;
    char found[1000] = "";
    size_t n = 0;
    assert_null(servers_read(list, &servers));
    for (size_t i = 0; i < servers.n; i++)
        n += (size_t)snprintf(found + n, sizeof found - n, "%s%s", i > 0 ? " " : "",
                              servers.text[i]);
    assert_string_equal(found, expected);
}

static void a_list_can_have_ranges(void **state)
{
    (void)state;
    assert_servers("a", "a");
    assert_servers("b:7433,a:7433,unix:/run/s", "b:7433 a:7433 unix:/run/s");
    assert_servers("gradfold-{0..3}.gradfold:7433",
                   "gradfold-0.gradfold:7433 gradfold-1.gradfold:7433 gradfold-2.gradfold:7433 "
                   "gradfold-3.gradfold:7433");
    assert_servers("n{08..11},m{9..10}", "n08 n09 n10 n11 m9 m10");
    assert_servers("r{1..2}n{0..1}:1,[fd00::{1..2}]:5", "r1n0:1 r1n1:1 r2n0:1 r2n1:1 [fd00::1]:5 "
                                                        "[fd00::2]:5");
    assert_servers("a{0..0}", "a0");
    assert_servers("a:{18500..18501}", "a:18500 a:18501");
}

static void wrong_lists_are_refused(void **state)
{
    (void)state;
    static const char *const lists[] = {
        "a,a",      "a{0..1},a1",   "a{1..0}", "a{0..64}", "a{0..9999}{0..9999}",
        "a{",       "a{0",          "a{0..",   "a{0..1",   "a{..1}",
        "a{0-1}",   "a{-1..1}",     "a{x..y}", "a{0...1}", "a{ 0..1}",
        "a{0.. 1}", "a{000000..1}", "a{}",     "a{+0..1}", "a{0..+1}",
    };
    struct servers servers;
    char text[SERVER_TEXT_MAX + 1];
    for (size_t i = 0; i < sizeof lists / sizeof *lists; i++)
        if (servers_read(lists[i], &servers) == NULL)
            fail_msg("'%s' was taken", lists[i]);
    assert_non_null(servers_read(NULL, &servers));
    memset(text, 'x', SERVER_TEXT_MAX);
    text[SERVER_TEXT_MAX] = '\0';
    assert_non_null(servers_read(text, &servers));
}

/* Clients of other versions and in other languages compute the same: these numbers never change.
 * tests/python/client/test_multiple_servers.py has the rule of docs/reference/protocol.md in
 * Python. */
static void a_name_always_leads_to_the_same_server(void **state)
{
    (void)state;
    assert_int_equal(server_of_part("digits", 0, 1), 0);
    assert_int_equal(server_of_part("digits", 0, 8), 7);
    assert_int_equal(server_of_part("digits", 0, 64), 63);
    assert_int_equal(server_of_part("digits", 3, 8), 2);
    assert_int_equal(server_of_part("llama-3.1-8b", 5, 7), 4);
    assert_int_equal(server_of_part("digits", UINT32_MAX, 8), 6);
}

static void parts_with_different_numbers_are_spread_evenly(void **state)
{
    (void)state;
    for (uint32_t n = 1; n <= 8; n++) {
        size_t load[8] = {0};
        for (uint32_t i = 0; i < 8; i++)
            load[server_of_part("digits", i, n)]++;
        for (size_t i = 0; i < n; i++)
            assert_in_range(load[i], 8 / n, (8 + n - 1) / n);
    }
}

/* Trainings with one job each: with 4 servers, none gets more than 1.2 times the mean. */
static void trainings_are_spread_by_their_names(void **state)
{
    (void)state;
    size_t load[4] = {0};
    char name[32];
    for (int i = 0; i < 4000; i++) {
        snprintf(name, sizeof name, "run-%d", i);
        load[server_of_part(name, 0, 4)]++;
    }
    for (size_t i = 0; i < 4; i++)
        assert_in_range(load[i], 800, 1200);
}

static void pauses_double_up_to_the_limit_and_vary(void **state)
{
    (void)state;
    struct backoff backoff;
    backoff_init(&backoff, 20, 1000, 7);
    uint32_t whole = 20;
    for (int i = 0; i < 100; i++) {
        uint32_t ms = backoff_next_ms(&backoff);
        assert_in_range(ms, whole / 2, whole);
        whole = whole * 2 < 1000 ? whole * 2 : 1000;
    }
    backoff_reset(&backoff);
    assert_in_range(backoff_next_ms(&backoff), 10, 20);
}

static void two_clients_do_not_pause_in_step(void **state)
{
    (void)state;
    struct backoff a;
    struct backoff b;
    int equal = 0;
    backoff_init(&a, 1000, 1000, 1);
    backoff_init(&b, 1000, 1000, 2);
    for (int i = 0; i < 100; i++)
        equal += backoff_next_ms(&a) == backoff_next_ms(&b);
    assert_true(equal < 10);
}

/* Walks over pieces in steps of `step` bytes, at most two vectors at a time, and joins what it
 * meets. */
static void walk(const struct iovec *pieces, size_t n, uint64_t step, char *joined)
{
    struct iov_cursor cursor = {0};
    struct iovec vector[2];
    int used;
    size_t length = 0;
    while ((used = iov_slice(pieces, n, cursor, vector, 2, step)) > 0) {
        for (int i = 0; i < used; i++) {
            memcpy(joined + length, vector[i].iov_base, vector[i].iov_len);
            length += vector[i].iov_len;
        }
        assert_true(iov_bytes(vector, used) <= step);
        iov_advance(pieces, n, &cursor, iov_bytes(vector, used));
    }
    joined[length] = '\0';
    assert_int_equal(cursor.i, n);
}

static void scattered_memory_is_walked_in_any_steps(void **state)
{
    (void)state;
    char a[] = "abc";
    char b[] = "d";
    char c[] = "efghij";
    const struct iovec pieces[] = {{NULL, 0}, {a, 3}, {NULL, 0}, {b, 1}, {c, 6}, {NULL, 0}};
    for (uint64_t step = 1; step <= 12; step++) {
        char joined[16];
        walk(pieces, 6, step, joined);
        assert_string_equal(joined, "abcdefghij");
    }
}

static const struct request_kind plain = {.what = "test"};

static void requests_begin(struct link *link, struct request *requests, size_t n)
{
    list_init(&link->queue);
    list_init(&link->awaiting);
    list_init(&link->open_others);
    list_init(&link->noted);
    for (size_t i = 0; i < n; i++) {
        requests[i].kind = &plain;
        request_begin(link, &requests[i], GF_NO_TIMEOUT);
        request_submit(&requests[i]);
    }
}

static void request_sent(struct link *link, struct request *request)
{
    list_remove(&request->entry);
    list_append(&link->awaiting, &request->entry);
    request->state = REQUEST_AWAITING;
}

static void a_repeated_request_keeps_its_place_in_the_queue(void **state)
{
    (void)state;
    enum {
        N = 4
    };
    struct link link = {0};
    struct request requests[N] = {0};
    requests_begin(&link, requests, N);
    request_sent(&link, &requests[0]);
    request_sent(&link, &requests[1]);
    request_again(&requests[1]);
    request_again(&requests[0]);
    requests_finalize(&link);
    int i = 0;
    list_each (entry, &link.queue)
        assert_ptr_equal(list_entry(entry, struct request, entry), &requests[i++]);
    assert_int_equal(i, N);
}

static void a_second_answer_to_a_half_sent_request_is_ignored(void **state)
{
    (void)state;
    struct link link = {0};
    struct request request = {0};
    requests_begin(&link, &request, 1);
    assert_null(request_find(&link, request.id));
    request.state = REQUEST_SENDING;
    assert_ptr_equal(request_find(&link, request.id), &request);
    request.answered = true;
    assert_null(request_find(&link, request.id));
}

static unsigned ends;
static gf_code last_end;

static void count_end(struct request *request)
{
    ends++;
    last_end = request->outcome.code;
}

static void a_request_ends_once_with_its_first_outcome(void **state)
{
    (void)state;
    struct link link = {0};
    struct request request = {.ended = count_end};
    requests_begin(&link, &request, 1);
    ends = 0;
    request_done(&request, &(gf_error){.code = GF_CONFLICT});
    request_done(&request, &(gf_error){.code = GF_OK});
    request_again(&request);
    assert_int_equal(ends, 0);
    requests_finalize(&link);
    requests_finalize(&link);
    assert_int_equal(ends, 1);
    assert_int_equal(last_end, GF_CONFLICT);
    assert_false(link_busy(&link));
}

/* A broken connection is followed by a pause, a dropped one is not. */
static void a_connection_that_broke_is_not_merely_dropped(void **state)
{
    (void)state;
    struct link link = {0};
    link_drop(&link);
    assert_int_equal(link.fate, LINK_DROPPED);
    link_broke(&link, &(gf_error){.code = GF_CLIENT_UNREACHABLE, .message = "first"});
    link_broke(&link, &(gf_error){.code = GF_CLIENT_UNREACHABLE, .message = "second"});
    link_drop(&link);
    assert_int_equal(link.fate, LINK_BROKE);
    assert_string_equal(link.reason.message, "first");
}

/* Each reason to act is one of its own: the driver must not sleep over any of them. */
static void every_note_keeps_the_driver_awake(void **state)
{
    (void)state;
    struct link link = {.timer_ms = NEVER, .stream = stream_of(&transport_tcp, -1)};
    struct request request = {0};
    struct request greeting = {.state = REQUEST_DONE};
    list_init(&link.queue);
    list_init(&link.awaiting);
    list_init(&link.open_others);
    list_init(&link.noted);
    link.state = LINK_PAUSING;
    assert_false(link_noted(&link));
    assert_int_equal(link_due_ms(&link), NEVER);

    link.fate = LINK_DROPPED;
    assert_true(link_noted(&link));
    assert_int_equal(link_due_ms(&link), 0);
    link.fate = LINK_CONTINUES;

    link.dial_ready = true;
    assert_true(link_noted(&link));
    link.dial_ready = false;

    link.greeting = &greeting;
    assert_true(link_noted(&link));
    greeting.state = REQUEST_AWAITING;
    assert_false(link_noted(&link));
    link.greeting = NULL;

    list_append(&link.noted, &request.entry);
    assert_true(link_noted(&link));
    assert_int_equal(link_due_ms(&link), 0);
}

static void a_link_is_busy_with_queued_and_sent_requests(void **state)
{
    (void)state;
    struct link link = {.timer_ms = NEVER, .stream = stream_of(&transport_tcp, -1)};
    struct request request = {0};
    requests_begin(&link, &request, 1);
    assert_true(link_busy(&link));
    assert_int_equal(link_due_ms(&link), 0); /* there is no connection yet */
    request_sent(&link, &request);
    assert_true(link_busy(&link));
    list_remove(&request.entry);
    assert_false(link_busy(&link));
}

static void a_link_is_due_at_the_earliest_of_its_times(void **state)
{
    (void)state;
    struct link link = {.timer_ms = 500, .stream = stream_of(&transport_tcp, -1)};
    struct request request = {0};
    link.state = LINK_PAUSING;
    requests_begin(&link, &request, 0);
    assert_int_equal(link_due_ms(&link), 500);
    link.hold_ms = 400;
    assert_int_equal(link_due_ms(&link), 400);
    heap_insert(&link.deadlines, &request.deadline, 300);
    assert_int_equal(link_due_ms(&link), 300);
}

/* What may be sent while the server is stopping. */
static void only_requests_that_can_be_sent_are_wanted(void **state)
{
    (void)state;
    struct link link = {.timer_ms = NEVER, .state = LINK_READY};
    struct request request = {0};
    requests_begin(&link, &request, 1);
    assert_true(link_send_wanted(&link));
    link.hold_ms = 1;
    assert_false(link_send_wanted(&link));
    request.state = REQUEST_SENDING; /* half of it has left */
    assert_true(link_send_wanted(&link));
    link.send_blocked = true;
    assert_false(link_send_wanted(&link));
    link.send_blocked = false;
    link.fate = LINK_DROPPED;
    assert_false(link_send_wanted(&link));
}

static uint64_t write_began_ms;

/* Returns only after the clock has advanced, like a write after which the thread is preempted. */
static ssize_t write_slowly(struct stream *stream, struct iovec *buffers, size_t n, int fd)
{
    (void)stream;
    (void)fd;
    write_began_ms = clock_now_ms();
    while (clock_now_ms() == write_began_ms)
        continue;
    return (ssize_t)iov_bytes(buffers, (int)n);
}

static void a_round_trip_begins_before_the_write(void **state)
{
    (void)state;
    const struct transport slow = {.write = write_slowly};
    struct link link = {.timer_ms = NEVER, .state = LINK_READY, .stream = stream_of(&slow, -1)};
    char head[FRAME_PREFIX_BYTES] = {0};
    struct iovec out = {head, sizeof head};
    struct request request = {.out = &out, .n_out = 1, .head_bytes = sizeof head};
    struct link_io io = {0};
    requests_begin(&link, &request, 1);

    assert_true(link_send_begin(&link, &io));
    link_io_run(&io);
    link_send_end(&link, &io);

    assert_int_equal(request.state, REQUEST_AWAITING);
    assert_in_range(request.sent_ms, request.begun_ms, write_began_ms);
}

static void codes_have_names_and_texts(void **state)
{
    (void)state;
    assert_string_equal(gf_code_name(GF_OK), "OK");
    assert_string_equal(gf_code_name(GF_INTERNAL), "INTERNAL");
    assert_string_equal(gf_code_name(GF_CLIENT_UNREACHABLE), "CLIENT_UNREACHABLE");
    assert_string_equal(gf_code_name(GF_CLIENT_SYSTEM), "CLIENT_SYSTEM");
    assert_string_equal(gf_code_name((gf_code)99), "UNKNOWN");
    assert_string_equal(gf_code_name((gf_code)108), "UNKNOWN");
    assert_string_equal(gf_code_name((gf_code)-1), "UNKNOWN");
    assert_true(gf_code_retryable(GF_UNAVAILABLE));
    assert_false(gf_code_retryable(GF_CONFLICT));
    for (int i = 0; i <= 20; i++)
        assert_true(strlen(gf_code_text((gf_code)i)) > 5);
}

static void dtypes_have_sizes_and_names(void **state)
{
    (void)state;
    const uint64_t bytes[] = {UINT64_MAX, 3 * 4, 3 * 8, 3 * 2, 3 * 2,
                              3 * 4,      3 * 8, 4 + 3, 4 + 2, UINT64_MAX};
    for (int i = 0; i < 10; i++)
        assert_int_equal(gf_dtype_bytes((gf_dtype)i, 3), bytes[i]);
    assert_int_equal(gf_dtype_bytes(GF_I8_BLOCK, 0), 0);
    assert_int_equal(gf_dtype_bytes(GF_I8_BLOCK, 2048), 4 + 2048);
    assert_int_equal(gf_dtype_bytes(GF_I8_BLOCK, 2049), 8 + 2049);
    assert_int_equal(gf_dtype_bytes(GF_I4_BLOCK, 128), 4 + 64);
    assert_int_equal(gf_dtype_bytes(GF_I4_BLOCK, 129), 8 + 65);
    assert_int_equal(gf_dtype_bytes(GF_I4_BLOCK, UINT64_MAX), UINT64_MAX);
    assert_int_equal(gf_dtype_bytes(GF_F32, UINT64_C(1) << 61), UINT64_MAX);
    assert_string_equal(gf_dtype_name(GF_I8_BLOCK), "i8_block");
    assert_string_equal(gf_dtype_name(GF_BF16), "bf16");
    assert_string_equal(gf_dtype_name((gf_dtype)9), "?");
}

int main(void)
{
    const struct CMUnitTest tests[] = {
        cmocka_unit_test(addresses_of_all_kinds_are_understood),
        cmocka_unit_test(a_unix_socket_is_a_path),
        cmocka_unit_test(nonsense_addresses_are_refused),
        cmocka_unit_test(a_list_can_have_ranges),
        cmocka_unit_test(wrong_lists_are_refused),
        cmocka_unit_test(a_name_always_leads_to_the_same_server),
        cmocka_unit_test(parts_with_different_numbers_are_spread_evenly),
        cmocka_unit_test(trainings_are_spread_by_their_names),
        cmocka_unit_test(pauses_double_up_to_the_limit_and_vary),
        cmocka_unit_test(two_clients_do_not_pause_in_step),
        cmocka_unit_test(scattered_memory_is_walked_in_any_steps),
        cmocka_unit_test(a_repeated_request_keeps_its_place_in_the_queue),
        cmocka_unit_test(a_second_answer_to_a_half_sent_request_is_ignored),
        cmocka_unit_test(a_request_ends_once_with_its_first_outcome),
        cmocka_unit_test(a_connection_that_broke_is_not_merely_dropped),
        cmocka_unit_test(every_note_keeps_the_driver_awake),
        cmocka_unit_test(a_link_is_busy_with_queued_and_sent_requests),
        cmocka_unit_test(a_link_is_due_at_the_earliest_of_its_times),
        cmocka_unit_test(only_requests_that_can_be_sent_are_wanted),
        cmocka_unit_test(a_round_trip_begins_before_the_write),
        cmocka_unit_test(codes_have_names_and_texts),
        cmocka_unit_test(dtypes_have_sizes_and_names),
    };
    return cmocka_run_group_tests(tests, NULL, NULL);
}
