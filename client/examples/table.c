/* One of two workers that train an embedding table with Adagrad: table WORKER digits.csv [PAUSE_MS]
 *
 * Each pixel's place and grey value give an id. Its row has a score for each digit, and an image's
 * scores are the sum of its rows. Only the server has the table, and it runs the optimizer. */
#include "digits.h"

#include <gradfold/gradfold.h>

#include <inttypes.h>
#include <poll.h>
#include <stdlib.h>

constexpr uint32_t WORKERS = 2;
constexpr uint64_t STEPS = 100;
constexpr int PIXELS = INPUTS - 1;
constexpr size_t TEST_IMAGES = IMAGES - TRAINING_IMAGES;

static gf_client *client;
static gf_error error;
static int64_t ids[IMAGES][PIXELS];
static float rows[TEST_IMAGES][PIXELS][CLASSES]; /* those of the last pull */

static void check(gf_code code)
{
    if (code != GF_OK) {
        fprintf(stderr, "%s: %s\n", gf_code_name(code), error.message);
        exit(1);
    }
}

static void create_job(void)
{
    const uint64_t shape[] = {0, CLASSES}; /* 0 rows: the table takes raw ids */
    const gf_node table = {.name = "pixels",
                           .shape = shape,
                           .ndim = 2,
                           .dtype = GF_F32,
                           .rows = (uint64_t)BATCH * PIXELS,
                           .capacity = 1000000};
    const gf_optimizer adagrad = {.kind = GF_ADAGRAD, .lr = 0.1, .eps = 1e-8};
    const gf_job_args job = {.size = sizeof job,
                             .name = "table",
                             .nodes = &table,
                             .n_nodes = 1,
                             .world_size = WORKERS,
                             .holds_weights = true,
                             .optimizer = &adagrad};
    check(gf_job_create(client, &job, nullptr, &error));
}

/* Waits for this version of the table. */
static void pull_rows(uint64_t version, size_t first_image, size_t n_images)
{
    const gf_rows wanted = {.ids = ids[first_image], .n = n_images * PIXELS};
    gf_gradient into = {.data = rows, .bytes = n_images * sizeof rows[0]};
    const gf_pull_args pull = {.size = sizeof pull,
                               .job = "table",
                               .round = version,
                               .gradients = &into,
                               .n_gradients = 1,
                               .rows = &wanted,
                               .n_rows = 1};
    check(gf_pull(client, &pull, nullptr, &error));
}

/* Pushes `rows` as the gradients of a batch. The server adds those of equal ids exactly. */
static void push_rows(uint32_t worker, uint64_t step, size_t first_image)
{
    const uint64_t shape[] = {(uint64_t)BATCH * PIXELS, CLASSES};
    const gf_tensor tensors[] = {
        {.dtype = GF_I64, .shape = shape, .ndim = 1, .data = ids[first_image]},
        {.dtype = GF_F32, .shape = shape, .ndim = 2, .data = rows},
    };
    const gf_push_args push = {.size = sizeof push,
                               .job = "table",
                               .round = step + 1, /* round N makes version N */
                               .worker = worker,
                               .final = true,
                               .tensors = tensors,
                               .n_tensors = 2};
    check(gf_push(client, &push, nullptr, &error));
}

/* Returns the likeliest digit of an image of the last pull, and gives the probability of each. */
static int classify(size_t image, float probabilities[CLASSES])
{
    for (int c = 0; c < CLASSES; c++) {
        probabilities[c] = 0;
        for (int p = 0; p < PIXELS; p++)
            probabilities[c] += rows[image][p][c];
    }
    return softmax(probabilities);
}

static void train(uint32_t worker, uint64_t step)
{
    const size_t first_image = (step * WORKERS + worker) * BATCH % (TRAINING_IMAGES - BATCH);
    pull_rows(step, first_image, BATCH);
    for (size_t i = 0; i < BATCH; i++) {
        float gradient[CLASSES]; /* of the cross-entropy loss, for each row of the image */
        classify(i, gradient);
        gradient[labels[first_image + i]] -= 1;
        for (int p = 0; p < PIXELS; p++)
            memcpy(rows[i][p], gradient, sizeof gradient);
    }
    push_rows(worker, step, first_image);
}

static void test(void)
{
    float probabilities[CLASSES];
    int right = 0;
    pull_rows(STEPS, TRAINING_IMAGES, TEST_IMAGES);
    for (size_t i = 0; i < TEST_IMAGES; i++)
        right += classify(i, probabilities) == labels[TRAINING_IMAGES + i];
    print_result(right, rows, sizeof rows);
}

int main(int argc, char **argv)
{
    if (argc < 3 || !load_images(argv[2])) {
        fputs("usage: table WORKER digits.csv [PAUSE_MS]\n", stderr);
        return 2;
    }
    const uint32_t worker = (uint32_t)strtoul(argv[1], nullptr, 10);
    const int pause_ms = argc > 3 ? (int)strtol(argv[3], nullptr, 10) : 0;
    for (int i = 0; i < IMAGES; i++)
        for (int p = 0; p < PIXELS; p++)
            ids[i][p] = (int64_t)p << 40 | (int64_t)(images[i][p] * 3);

    /* Each call connects again if the server restarts. */
    check(gf_connect(nullptr, nullptr, &client, &error));
    create_job();
    for (uint64_t step = 0; step < STEPS; step++) {
        train(worker, step);
        printf("step %" PRIu64 "\n", step);
        fflush(stdout);
        poll(nullptr, 0, pause_ms);
    }
    test();
    gf_close(client);
    return 0;
}
