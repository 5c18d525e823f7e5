/* One machine of tests/benchmarks/scaling. Prints the seconds of an all-reduce. */
#include <math.h>
#include <stdio.h>

#include "bench.h"
#include "gradfold/communicator.h"

enum {
    MACHINES_MAX = 64,
    PERIOD = 1000
};

static void check(gf_code code, const gf_error *error)
{
    if (code != GF_OK)
        bench_fail(gf_code_name(code), error->message);
}

static gf_comm *join(const char *subnet, uint32_t rank, uint32_t machines)
{
    static char addresses[MACHINES_MAX][64];
    gf_comm_server servers[MACHINES_MAX];
    gf_comm *comm;
    gf_error error;
    for (uint32_t i = 0; i < machines; i++) {
        snprintf(addresses[i], sizeof addresses[i], "%s.%u:7433", subnet, i + 1);
        servers[i] = (gf_comm_server){.address = addresses[i], .machine = i};
    }
    const gf_comm_options options = {.size = sizeof options,
                                     .address = addresses[0],
                                     .job = "benchmark", /* as in launch.py */
                                     .name = "all",
                                     .rank = rank,
                                     .world_size = machines,
                                     .servers = servers,
                                     .n_servers = machines};
    check(gf_comm_init(&options, &comm, &error), &error);
    return comm;
}

static void finish(gf_code submission, gf_collective **collective, gf_error *error)
{
    check(submission, error);
    check(gf_collective_wait(*collective, GF_NO_TIMEOUT, error), error);
    gf_collective_free(*collective);
}

int main(int argc, char **argv)
{
    (void)argc;
    const struct words words =
        words_read(argv, "scaling_worker subnet=A.B.C rank=N machines=N bytes=N calls=N",
                   (const char *const[]){"subnet", "rank", "machines", "bytes", "calls", NULL});
    const long machines = words_number(&words, "machines", -1, MACHINES_MAX);
    const long calls = words_number(&words, "calls", -1, 1000);
    const size_t bytes = (size_t)words_number(&words, "bytes", -1, 1L << 34);
    const size_t count = bytes / sizeof(float);
    float *send = bench_floats(bytes), *recv = bench_floats(bytes);
    gf_collective *made;
    gf_error error;
    for (size_t i = 0; i < count; i++)
        send[i] = (float)(i % PERIOD);
    gf_comm *comm = join(words_text(&words, "subnet", NULL),
                         (uint32_t)words_number(&words, "rank", -1, machines), (uint32_t)machines);
    finish(gf_barrier(comm, NULL, &made, &error), &made, &error);

    const double start = bench_seconds();
    for (long call = 0; call < calls; call++)
        finish(gf_all_reduce(comm, send, recv, count, GF_F32, GF_SUM, NULL, &made, &error), &made,
               &error);
    printf("%f\n", (bench_seconds() - start) / (double)calls);
    for (size_t i = 0; i < count; i++)
        if (!(fabsf(recv[i] - (float)machines * send[i]) < 0.5f))
            bench_fail("all-reduce", "a sum is wrong");
    gf_comm_destroy(comm);
    return 0;
}
