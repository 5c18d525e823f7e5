/* Measures rounds with MPI_Allreduce. Each rank is a worker, and there is no server. The options of
 * mpirun choose the transport. */
#include <mpi.h>

#include "bench.h"
#include "round.h"

static void allreduce_join(void *state, struct round_worker *worker)
{
    (void)state;
    worker->memory = bench_array(worker->plan->memory_bytes, 1);
    worker->sums[0] = bench_array(worker->plan->elements, sizeof(float));
}

static void allreduce_push(void *state, struct round_worker *worker, long round, int sequence,
                           const float *gradient)
{
    (void)state, (void)round, (void)sequence;
    MPI_Allreduce(gradient, worker->sums[0], (int)worker->plan->elements, MPI_FLOAT, MPI_SUM,
                  MPI_COMM_WORLD);
}

int main(int argc, char **argv)
{
    MPI_Init(&argc, &argv);
    const char *const keys[] = {ROUND_KEYS, NULL};
    const struct words words = words_read(argv, "mpirun -np WORKERS mpi_round " ROUND_USAGE, keys);
    const struct round_plan plan = round_read_plan(&words);
    int rank, ranks;
    MPI_Comm_rank(MPI_COMM_WORLD, &rank);
    MPI_Comm_size(MPI_COMM_WORLD, &ranks);
    if (ranks != plan.workers || plan.nodes != 1 || plan.pushes != 1)
        bench_fail("cannot use MPI", "each worker must be a rank with one push of one node");
    const struct round_variant variant = {allreduce_join, allreduce_push, .tolerance = 1e-5};
    round_work(&plan, &variant, NULL, rank);
    return MPI_Finalize();
}
