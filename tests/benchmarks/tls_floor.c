/* The least CPU time of an all-reduce of two machines with TLS: bare sockets and the server's fold.
 * Needs root. The machines are the network namespaces of two processes. In each call, a machine
 *
 * 1. copies its tensor, as the row `large` of tests/benchmarks/collectives does,
 * 2. sends the other machine's half, and receives its own half,
 * 3. folds its half,
 * 4. sends the sum, and receives the other sum.
 *
 * Prints one line of JSON with the cost of a call. The CPU time is that of both machines. */
#include <errno.h>
#include <fcntl.h>
#include <openssl/err.h>
#include <openssl/ssl.h>
#include <pthread.h>
#include <sched.h>
#include <stdio.h>
#include <string.h>
#include <time.h>
#include <unistd.h>

#include "bench.h"
#include "fold/fold.h"
#include "socket.h"

enum {
    FLOOR_WARM_UP = 3,
    FLOOR_BUFFER_BYTES = 256 << 10 /* many TLS records go through one system call */
};

struct floor_machine {
    size_t rank;
    size_t half; /* elements that this machine sums */
    long calls;
    SSL *outgoing; /* each direction has a connection, so that two threads share nothing */
    SSL *incoming;
    float *source;
    float *tensor;
    float *received;
    const float *sending; /* the half that the sending thread writes */
};

static void check_tls(bool succeeded)
{
    if (!succeeded)
        bench_fail("cannot use TLS", ERR_error_string(ERR_get_error(), NULL));
}

static pthread_t start_floor_thread(void *(*run)(void *), void *argument)
{
    pthread_t thread;
    const int error = pthread_create(&thread, NULL, run, argument);
    if (error != 0)
        bench_fail("cannot start a thread", strerror(error));
    return thread;
}

static void enter_network(const char *pid)
{
    char path[64];
    snprintf(path, sizeof path, "/proc/%s/ns/net", pid);
    const int fd = open(path, O_RDONLY | O_CLOEXEC);
    if (fd < 0 || setns(fd, CLONE_NEWNET) != 0)
        bench_fail("cannot enter a network namespace", strerror(errno));
    close(fd);
}

/* Has gradfold's first cipher, and a certificate that nobody checks. */
static SSL_CTX *new_floor_context(void)
{
    SSL_CTX *context = SSL_CTX_new(TLS_method());
    EVP_PKEY *key = EVP_PKEY_Q_keygen(NULL, NULL, "ED25519");
    X509 *certificate = X509_new();
    check_tls(context && key && certificate && X509_set_pubkey(certificate, key) &&
              X509_gmtime_adj(X509_getm_notBefore(certificate), 0) &&
              X509_gmtime_adj(X509_getm_notAfter(certificate), 0) &&
              X509_sign(certificate, key, NULL) && SSL_CTX_use_certificate(context, certificate) &&
              SSL_CTX_use_PrivateKey(context, key) && SSL_CTX_set_num_tickets(context, 0) &&
              SSL_CTX_set_ciphersuites(context, "TLS_AES_128_GCM_SHA256"));
    SSL_CTX_set_read_ahead(context, 1);
    SSL_CTX_set_default_read_buffer_len(context, FLOOR_BUFFER_BYTES);
    return context;
}

static SSL *new_floor_connection(SSL_CTX *context, int fd)
{
    SSL *ssl = SSL_new(context);
    BIO *buffer = BIO_new(BIO_f_buffer());
    check_tls(ssl && buffer && BIO_set_write_buffer_size(buffer, FLOOR_BUFFER_BYTES));
    SSL_set_bio(ssl, BIO_new_socket(fd, BIO_NOCLOSE),
                BIO_push(buffer, BIO_new_socket(fd, BIO_NOCLOSE)));
    return ssl;
}

/* The handshakes happen in the first call. */
static void connect_machines(const struct words *words, struct floor_machine *machines)
{
    const struct socket_address address = socket_address_of(words_text(words, "address", NULL));
    enter_network(words_text(words, "first", NULL));
    const int listener = socket(AF_INET, SOCK_STREAM, 0);
    if (listener < 0 || bind(listener, (const void *)&address.storage, address.length) != 0 ||
        listen(listener, 2) != 0)
        bench_fail("cannot listen", strerror(errno));
    enter_network(words_text(words, "second", NULL));
    SSL_CTX *context = new_floor_context();
    machines[1].outgoing = new_floor_connection(context, socket_connect(&address));
    machines[0].incoming = new_floor_connection(context, socket_accept(listener));
    machines[1].incoming = new_floor_connection(context, socket_connect(&address));
    machines[0].outgoing = new_floor_connection(context, socket_accept(listener));
    for (size_t rank = 0; rank < 2; rank++) {
        SSL_set_connect_state(machines[rank].outgoing);
        SSL_set_accept_state(machines[rank].incoming);
    }
}

static void *send_half(void *argument)
{
    const struct floor_machine *machine = argument;
    size_t written;
    check_tls(SSL_write_ex(machine->outgoing, machine->sending, machine->half * sizeof(float),
                           &written) == 1);
    check_tls(BIO_flush(SSL_get_wbio(machine->outgoing)) == 1);
    return NULL;
}

static void exchange_halves(struct floor_machine *machine, const float *from, float *into)
{
    machine->sending = from;
    const pthread_t sender = start_floor_thread(send_half, machine);
    const size_t bytes = machine->half * sizeof(float);
    for (size_t done = 0, got = 0; done < bytes; done += got)
        check_tls(SSL_read_ex(machine->incoming, (char *)into + done, bytes - done, &got) == 1);
    pthread_join(sender, NULL);
}

static void *run_floor_machine(void *argument)
{
    struct floor_machine *machine = argument;
    const size_t half = machine->half;
    float *own = machine->tensor + machine->rank * half;
    float *other = machine->tensor + (1 - machine->rank) * half;
    const struct fold_rule rule = {DTYPE_F32, ACCUMULATION_EXACT, REDUCTION_SUM, ROUNDING_OFF};
    const struct tensor tensors[] = {{.data = own, .dtype = DTYPE_F32},
                                     {.data = machine->received, .dtype = DTYPE_F32}};
    const struct terms terms = {.tensors = tensors, .count = 2};
    for (long call = 0; call < machine->calls; call++) {
        memcpy(machine->tensor, machine->source, 2 * half * sizeof(float));
        exchange_halves(machine, other, machine->received);
        if (!fold_read(&rule, NULL, &terms, 2, half, own, 0, fold_blocks(half)))
            bench_fail("cannot fold", "a sum is out of range");
        exchange_halves(machine, own, other);
    }
    return NULL;
}

static void run_floor_calls(struct floor_machine *machines, long calls)
{
    machines[0].calls = machines[1].calls = calls;
    const pthread_t second = start_floor_thread(run_floor_machine, &machines[1]);
    run_floor_machine(&machines[0]);
    pthread_join(second, NULL);
}

int main(int argc, char **argv)
{
    (void)argc;
    const struct words words = words_read(
        argv, "tls_floor first=PID second=PID address=IP_OF_FIRST:PORT elements=N calls=N",
        (const char *const[]){"first", "second", "address", "elements", "calls", NULL});
    const size_t half = (size_t)words_number(&words, "elements", -1, 1 << 30) / 2;
    const size_t bytes = 2 * half * sizeof(float);
    const long calls = words_number(&words, "calls", -1, 1000000);
    fold_kernels_choose(NULL);
    struct floor_machine machines[2];
    for (size_t rank = 0; rank < 2; rank++) {
        machines[rank] = (struct floor_machine){.rank = rank,
                                                .half = half,
                                                .source = bench_floats(bytes),
                                                .tensor = bench_floats(bytes),
                                                .received = bench_floats(bytes / 2)};
        for (size_t i = 0; i < 2 * half; i++)
            machines[rank].source[i] = 1e-6f * ((float)((i + rank) * 7919 % 2003) - 1001.5f);
    }
    connect_machines(&words, machines);
    run_floor_calls(machines, FLOOR_WARM_UP);

    const double began = bench_seconds();
    const clock_t cpu_began = clock();
    run_floor_calls(machines, calls);
    const double cpu_seconds = (double)(clock() - cpu_began) / CLOCKS_PER_SEC;
    const double seconds = bench_seconds() - began;
    for (size_t i = 0; i < 2 * half; i++) {
        const float sum = machines[0].source[i] + machines[1].source[i];
        if (machines[0].tensor[i] != sum || machines[1].tensor[i] != sum)
            bench_fail("cannot report the time", "a sum is wrong");
    }
    printf("{\"seconds\": %g, \"cpu_seconds\": %g, \"sent_bytes\": %zu}\n", seconds / (double)calls,
           cpu_seconds / (double)calls, bytes);
    return 0;
}
