/* An elastic worker for the benchmark `cores`. Its GPU is a sleep, and it hands over its gradients
 * in pieces, as the Python package does from a GPU. It prints one line of JSON after each step. */
#include <fcntl.h>
#include <inttypes.h>
#include <stdio.h>
#include <sys/mman.h>
#include <time.h>

#define XXH_INLINE_ALL
#include <xxhash.h>

#include "bench.h"
#include "gradfold/elastic.h"
#include "slow_cores.h"

enum {
    TENSORS = 448,  /* as in a LoRA on a model of 7 billion parameters */
    ROWS = 16,      /* of a tensor: the LoRA's rank */
    COPIES = 5,     /* the 42 million parameters of that LoRA fill five pinned buffers */
    OFFSETS = 4099, /* each micro-batch reads the numbers from a different offset */
};

struct training {
    gf_loop *loop;
    const float *numbers;
    size_t elements; /* of a tensor */
    uint32_t microbatches;
    struct timespec gpu_time; /* of a micro-batch */
    float *mean;
    void *mean_tensors[TENSORS];
    uint64_t hash; /* of all means so far. This is the job's whole state */
};

static void open_loop(struct training *training, const char *job)
{
    /* The loop borrows these descriptions. */
    static gf_array gradients[TENSORS], state;
    static char names[TENSORS][8];
    static const uint64_t hash_shape[] = {2};
    static uint64_t shape[] = {ROWS, 0};
    shape[1] = training->elements / ROWS;
    for (size_t i = 0; i < TENSORS; i++) {
        snprintf(names[i], sizeof names[i], "t%zu", i);
        gradients[i] = (gf_array){.name = names[i], .dtype = GF_F32, .shape = shape, .ndim = 2};
        training->mean_tensors[i] = training->mean + i * training->elements;
    }
    state = (gf_array){
        .name = "hash", .dtype = GF_I32, .shape = hash_shape, .ndim = 1, .data = &training->hash};
    const gf_loop_args args = {.size = sizeof args,
                               .job = job,
                               .microbatches = training->microbatches,
                               .gradients = gradients,
                               .n_gradients = TENSORS,
                               .state = {&state, 1},
                               .checkpoint_every = INT32_MAX,
                               .no_determinism_check = true};
    gf_error error;
    if (gf_loop_open(NULL, &args, &training->loop, &error) != GF_OK)
        bench_fail("open the loop", error.message);
    gf_loop_set_mean_memory(training->loop, training->mean_tensors);
}

static void push_microbatch(struct training *training, uint64_t step, uint32_t index)
{
    const size_t offset = ROWS * (step * training->microbatches + index) % OFFSETS;
    const size_t elements = training->elements;
    const double loss = 1;
    gf_piece pieces[TENSORS];
    for (uint32_t i = 0; i < TENSORS; i++)
        pieces[i] = (gf_piece){i, training->numbers + offset + i * elements, elements * 4};
    nanosleep(&training->gpu_time, NULL);
    for (size_t copy = 0; copy < COPIES; copy++) {
        const size_t first = copy * TENSORS / COPIES, end = (copy + 1) * TENSORS / COPIES;
        gf_loop_add_pieces(training->loop, index, pieces + first, end - first, 1);
    }
    gf_loop_push(training->loop, index, NULL, &loss, 1);
}

static void run_step(struct training *training, uint64_t step)
{
    for (uint32_t index; gf_loop_next_microbatch(training->loop, &index);)
        push_microbatch(training, step, index);
    if (!gf_loop_mean(training->loop, training->mean_tensors))
        return;
    const double end = bench_seconds();
    const size_t bytes = TENSORS * training->elements * sizeof(float);
    training->hash = XXH3_64bits_withSeed(training->mean, bytes, training->hash);
    slow_cores_forget_work();
    printf("{\"step\": %" PRIu64 ", \"end\": %.6f, \"hash\": %" PRIu64 "}\n", step, end,
           training->hash);
    fflush(stdout);
}

int main(int argc, char **argv)
{
    static const char *const keys[] = {"job",          "numbers", "parameters",
                                       "microbatches", "gpu-ns",  NULL};
    static struct training training;
    (void)argc;
    const struct words words = words_read(
        argv, "cores_worker job=NAME numbers=FILE parameters=N microbatches=N gpu-ns=N", keys);
    const size_t parameters = (size_t)words_number(&words, "parameters", -1, INT32_MAX);
    const long gpu_ns = words_number(&words, "gpu-ns", -1, INT64_MAX);
    const char *path = words_text(&words, "numbers", NULL);
    training.numbers = mmap(NULL, (parameters + OFFSETS) * sizeof(float), PROT_READ,
                            MAP_SHARED | MAP_POPULATE, open(path, O_RDONLY), 0);
    if (training.numbers == MAP_FAILED)
        bench_fail(path, "cannot map the file");
    training.elements = parameters / TENSORS;
    training.microbatches = (uint32_t)words_number(&words, "microbatches", -1, 65536);
    training.gpu_time = (struct timespec){gpu_ns / 1000000000, gpu_ns % 1000000000};
    training.mean = bench_floats(parameters * sizeof(float));
    slow_cores_forget_work();

    /* `cores` kills the workers, because one that ends would disturb the last step of the others. */
    open_loop(&training, words_text(&words, "job", NULL));
    for (uint64_t step; gf_loop_next_step(training.loop, INT32_MAX, &step);)
        run_step(&training, step);
    gf_error error;
    gf_loop_error(training.loop, &error);
    bench_fail("train", error.message);
}
