/* Measures rounds through a bare server, which has no protocol, checks, state or TLS.
 *
 * The server is one thread that sleeps in epoll, and adds each push in float32 when it arrives. It
 * answers a worker's last push with the sum, and each other push with one byte. With path=shm, the
 * pushes and the sums are in shared memory, and each message is one byte. */
#include <errno.h>
#include <string.h>
#include <sys/epoll.h>
#include <sys/mman.h>
#include <sys/socket.h>
#include <unistd.h>

#include "bench.h"
#include "round.h"
#include "socket.h"

struct bare_connection {
    int worker_fd, server_fd;
    float *shared_memory; /* the worker's memory with path=shm */
    float *message;       /* the server's buffer for a push */
    size_t received_bytes;
    int sequence; /* pushes of the worker that the server has added in this round */
};

struct bare_server {
    const struct round_plan *plan;
    size_t message_bytes; /* size of a push or a sum on a socket */
    float *sums[2];       /* for even and for odd rounds */
    const float *partial; /* the sum of this round's pushes so far */
    int pushes;           /* pushes that the server has added in this round */
    long round;
    struct bare_connection connections[ROUND_WORKERS_MAX];
};

static void bare_send(int fd, const void *data, size_t bytes)
{
    if (send(fd, data, bytes, 0) != (ssize_t)bytes)
        bench_fail("cannot send a message", strerror(errno));
}

static void bare_receive(int fd, void *data, size_t bytes)
{
    if (recv(fd, data, bytes, MSG_WAITALL) != (ssize_t)bytes)
        bench_fail("cannot receive a message", strerror(errno));
}

static float *bare_shared_floats(size_t bytes)
{
    float *floats = mmap(NULL, bytes, PROT_READ | PROT_WRITE, MAP_SHARED | MAP_ANONYMOUS, -1, 0);
    if (floats == MAP_FAILED)
        bench_fail("cannot map shared memory", strerror(errno));
    return floats;
}

#ifdef __x86_64__
__attribute__((target_clones("avx2", "default")))
#endif
static void
bare_add(float *sum, const float *a, const float *b, size_t elements)
{
    for (size_t i = 0; i < elements; i++)
        sum[i] = a[i] + b[i];
}

static void bare_accept_push(struct bare_server *server, struct bare_connection *connection)
{
    const struct round_plan *plan = server->plan;
    float *sum = server->sums[server->round % 2];
    const float *term = connection->message;
    if (plan->path == ROUND_SHM)
        term = connection->shared_memory + round_push_offset(connection->sequence);

    if (server->pushes > 0) {
        bare_add(sum, server->partial, term, plan->elements);
        server->partial = sum;
    } else if (plan->pushes == 1 && plan->workers > 1) {
        server->partial = term; /* needs no copy, because the worker waits for the sum */
    } else {
        server->partial = memcpy(sum, term, plan->elements * sizeof *sum);
    }

    if (++connection->sequence < plan->pushes)
        bare_send(connection->server_fd, "", 1);
    if (++server->pushes < plan->workers * plan->pushes)
        return;
    for (int i = 0; i < plan->workers; i++) {
        bare_send(server->connections[i].server_fd, sum, server->message_bytes);
        server->connections[i].sequence = 0;
    }
    server->pushes = 0;
    server->round++;
}

static _Noreturn void bare_serve(struct bare_server *server)
{
    const int poller = epoll_create1(0);
    for (int i = 0; i < server->plan->workers; i++) {
        struct bare_connection *connection = &server->connections[i];
        connection->message = bench_array(server->message_bytes, 1);
        struct epoll_event event = {.events = EPOLLIN, .data.ptr = connection};
        if (epoll_ctl(poller, EPOLL_CTL_ADD, connection->server_fd, &event) != 0)
            bench_fail("cannot watch a socket", strerror(errno));
    }
    for (;;) {
        struct epoll_event events[ROUND_WORKERS_MAX];
        const int ready = epoll_wait(poller, events, ROUND_WORKERS_MAX, -1);
        for (int i = 0; i < ready; i++) {
            struct bare_connection *connection = events[i].data.ptr;
            const size_t offset = connection->received_bytes;
            const ssize_t bytes = read(connection->server_fd, (char *)connection->message + offset,
                                       server->message_bytes - offset);
            if (bytes <= 0)
                bench_fail("cannot receive a push", "connection closed");
            connection->received_bytes += (size_t)bytes;
            if (connection->received_bytes == server->message_bytes) {
                connection->received_bytes = 0;
                bare_accept_push(server, connection);
            }
        }
    }
}

static void bare_join(void *state, struct round_worker *worker)
{
    const struct bare_server *server = state;
    if (worker->plan->path == ROUND_SHM) {
        worker->memory = server->connections[worker->number].shared_memory;
    } else {
        worker->memory = bench_array(worker->plan->memory_bytes, 1);
        worker->sums[0] = bench_array(worker->plan->elements, sizeof(float));
    }
}

static void bare_push(void *state, struct round_worker *worker, long round, int sequence,
                      const float *gradient)
{
    const struct bare_server *server = state;
    const int fd = server->connections[worker->number].worker_fd;
    bare_send(fd, gradient, server->message_bytes);
    if (worker->plan->path == ROUND_SHM || sequence + 1 < worker->plan->pushes)
        bare_receive(fd, &(char){0}, 1);
    else
        bare_receive(fd, worker->sums[0], server->message_bytes);
    if (worker->plan->path == ROUND_SHM)
        worker->sums[0] = server->sums[round % 2];
}

int main(int argc, char **argv)
{
    (void)argc;
    const char *const keys[] = {ROUND_KEYS, NULL};
    const struct words words = words_read(argv, "bare_round " ROUND_USAGE, keys);
    struct round_plan plan = round_read_plan(&words);
    if (plan.nodes != 1)
        bench_fail("cannot use the bare server", "a push must have one node");
    const size_t sum_bytes = plan.elements * sizeof(float);
    struct bare_server server = {
        .plan = &plan,
        .message_bytes = plan.path == ROUND_SHM ? 1 : sum_bytes,
        .sums = {bare_shared_floats(sum_bytes), bare_shared_floats(sum_bytes)},
    };
    struct socket_address address;
    const int listener = socket_listen(plan.path != ROUND_TCP, &address);
    for (int i = 0; i < plan.workers; i++) {
        server.connections[i].worker_fd = socket_connect(&address);
        server.connections[i].server_fd = socket_accept(listener);
        server.connections[i].shared_memory = bare_shared_floats(plan.memory_bytes);
    }
    plan.server_pid = bench_fork();
    if (plan.server_pid == 0)
        bare_serve(&server);
    const struct round_variant variant = {bare_join, bare_push, .tolerance = 1e-5};
    round_run(&plan, &variant, &server);
    return 0;
}
