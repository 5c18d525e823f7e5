/* Measures rounds with MPI_Allreduce of Open MPI. Each rank is a worker, and there is no server. */
#include <mpi.h>
#include <stdlib.h>

#include "bench.h"

int main(int argc, char **argv)
{
    MPI_Init(&argc, &argv);
    const char *const keys[] = {BENCH_KEYS, NULL};
    struct words words = words_read(argv, "mpirun -np WORKERS mpi_allreduce " BENCH_USAGE, keys);
    struct bench bench = bench_read("MPI_Allreduce", &words);
    int rank, ranks;
    MPI_Comm_rank(MPI_COMM_WORLD, &rank);
    MPI_Comm_size(MPI_COMM_WORLD, &ranks);
    if (ranks != bench.workers || bench.tensors != 1)
        bench_fail("mpirun", "-np must be the workers, and there must be one tensor");
    int meetings = (bench.warm_up + bench.rounds) * BENCH_MEETINGS;
    double *arrival = calloc((size_t)meetings * 2, sizeof *arrival);
    if (arrival == NULL)
        bench_fail("memory", "none left");
    float *gradient = bench_floats(bench.bytes);
    float **sums = bench_sums(&bench, true);
    for (long r = 0; r < bench.warm_up + bench.rounds; r++) {
        double *times = arrival + r * BENCH_MEETINGS;
        bench_before(&bench, rank, r, gradient);
        times[0] = bench_seconds();
        MPI_Barrier(MPI_COMM_WORLD);
        MPI_Allreduce(gradient, sums[0], (int)(bench.bytes / sizeof(float)), MPI_FLOAT, MPI_SUM,
                      MPI_COMM_WORLD);
        times[1] = bench_seconds();
        bench_touch(&bench, r, sums);
        times[2] = bench_seconds();
        MPI_Barrier(MPI_COMM_WORLD);
        bench_after(&bench, r, sums);
    }
    double *last = arrival + meetings;
    MPI_Reduce(arrival, last, meetings, MPI_DOUBLE, MPI_MAX, 0, MPI_COMM_WORLD);
    if (rank == 0)
        bench_report(&bench, last);
    free(arrival);
    MPI_Finalize();
    return 0;
}
