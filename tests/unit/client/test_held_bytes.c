/* Tests event_loop.c, receive.c. */
/* A transport that holds received bytes in the process, as TLS does. The library must read them
 * although the socket is not readable any more. */
#include <errno.h>
#include <sys/socket.h>

#include "fixture.h"
#include "lib/client.h"

static struct {
    char bytes[4096];
    size_t at, n;
} held;

/* Returns only a half of what it holds. */
static ssize_t read_half(struct stream *s, struct iovec *buffers, size_t n)
{
    assert_true(n > 0);
    if (held.at == held.n) {
        ssize_t got = recv(s->fd, held.bytes, sizeof held.bytes, 0);
        if (got <= 0)
            return got == 0 ? 0 : -errno;
        held.at = 0;
        held.n = (size_t)got;
    }
    size_t take = (held.n - held.at + 1) / 2;
    if (take > buffers->iov_len)
        take = buffers->iov_len;
    memcpy(buffers->iov_base, held.bytes + held.at, take);
    held.at += take;
    s->received += take;
    return (ssize_t)take;
}

static bool is_pending(const struct stream *s)
{
    (void)s;
    return held.at < held.n;
}

static void answers_are_read_to_their_end(void **state)
{
    enum {
        ELEMENTS = 1000
    };
    struct fixture *f = *state;
    static struct transport holding;
    holding = transport_tcp;
    holding.read = read_half;
    holding.pending = is_pending;
    f->client->links[0].stream.transport = &holding;
    const gf_push_args push = push_of(f, ELEMENTS, 1);
    assert_ok(f, gf_push(f->client, &push, NULL, &f->error));
    const gf_pull_args pull = pull_of(f, ELEMENTS);
    assert_ok(f, gf_pull(f->client, &pull, NULL, &f->error));
    assert_results(f, ELEMENTS, 1);
}

int main(void)
{
    const struct CMUnitTest tests[] = {TEST(answers_are_read_to_their_end)};
    return cmocka_run_group_tests(tests, NULL, NULL);
}
