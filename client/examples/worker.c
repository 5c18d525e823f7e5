/* One of several workers that train softmax regression on images of handwritten digits.
 *
 * In each step, a worker pushes the gradient of its own images, and pulls the mean of all workers.
 * The workers start with the same weights and get the same means, so their weights stay equal. */
#include <gradfold/gradfold.h>

#include <math.h>
#include <stdio.h>
#include <stdlib.h>

enum {
    IMAGES = 1797,
    TRAINING_IMAGES = 1500,
    INPUTS = 65,
    CLASSES = 10,
    BATCH = 32,
    STEPS = 200
};

static float images[IMAGES][INPUTS]; /* 8 x 8 pixels, and a constant 1 for the bias */
static int labels[IMAGES];
static float weights[CLASSES][INPUTS];

static void check(gf_code code, const gf_error *error)
{
    if (code != GF_OK) {
        fprintf(stderr, "%s: %s\n", gf_code_name(code), error->message);
        exit(1);
    }
}

/* Each line of the file has 64 grey values from 0 to 16, and then the digit. */
static bool load_images(const char *path)
{
    FILE *file = fopen(path, "r");
    if (file == NULL)
        return false;
    int count = 0;
    for (int i = 0; i < IMAGES; i++) {
        for (int j = 0; j < INPUTS - 1; j++) {
            count += fscanf(file, "%f,", &images[i][j]);
            images[i][j] /= 16;
        }
        images[i][INPUTS - 1] = 1;
        count += fscanf(file, "%d", &labels[i]);
    }
    fclose(file);
    return count == IMAGES * INPUTS;
}

/* Returns the likeliest digit, and gives the probability of each. */
static int predict(const float image[INPUTS], float probabilities[CLASSES])
{
    float total = 0;
    int best = 0;
    for (int c = 0; c < CLASSES; c++) {
        float score = 0;
        for (int j = 0; j < INPUTS; j++)
            score += weights[c][j] * image[j];
        probabilities[c] = expf(score);
        total += probabilities[c];
        best = probabilities[c] > probabilities[best] ? c : best;
    }
    for (int c = 0; c < CLASSES; c++)
        probabilities[c] /= total;
    return best;
}

/* Adds the gradient of the mean cross-entropy loss of a batch. */
static void add_gradient(uint64_t batch, float gradient[CLASSES][INPUTS])
{
    for (uint64_t n = batch * BATCH; n < (batch + 1) * BATCH; n++) {
        const uint64_t i = n % TRAINING_IMAGES;
        float probabilities[CLASSES];
        predict(images[i], probabilities);
        for (int c = 0; c < CLASSES; c++)
            for (int j = 0; j < INPUTS; j++)
                gradient[c][j] +=
                    (probabilities[c] - (float)(c == labels[i])) * images[i][j] / BATCH;
    }
}

static void print_result(uint32_t worker)
{
    float probabilities[CLASSES];
    int right = 0;
    for (int i = TRAINING_IMAGES; i < IMAGES; i++)
        right += predict(images[i], probabilities) == labels[i];
    unsigned long long hash = 0xcbf29ce484222325; /* FNV-1a */
    for (size_t i = 0; i < sizeof weights; i++)
        hash = (hash ^ ((const unsigned char *)weights)[i]) * 0x100000001b3;
    printf("worker %u: test accuracy %.1f %%, weights %016llx\n", (unsigned)worker,
           100.0 * right / (IMAGES - TRAINING_IMAGES), hash);
}

int main(int argc, char **argv)
{
    if (argc != 5 || !load_images(argv[4])) {
        fprintf(stderr, "usage: %s ADDRESS WORKER WORKERS tests/support/data/digits.csv\n",
                argv[0]);
        return 2;
    }
    const uint32_t worker = (uint32_t)strtoul(argv[2], NULL, 10);
    const uint32_t workers = (uint32_t)strtoul(argv[3], NULL, 10);
    const uint64_t shape[2] = {CLASSES, INPUTS};
    const char *job = "c-digits";
    gf_client *client;
    gf_error error;
    check(gf_connect(argv[1], NULL, &client, &error), &error);

    /* The first worker creates the job, and the others find it. Its one tensor is node 0. */
    gf_spec *spec = gf_spec_new(job, workers);
    gf_spec_add_node(spec, "weights", GF_F32, shape, 2);
    gf_spec_set_reduction(spec, GF_MEAN);
    gf_job *found;
    check(gf_job_create(client, spec, GF_DEFAULT_TIMEOUT, NULL, &found, &error), &error);
    const uint64_t first_round = gf_job_open_round(found); /* earlier runs have used the others */
    gf_job_free(found);
    gf_spec_free(spec);
    if (first_round % STEPS != 0) {
        fprintf(stderr, "cannot start within an unfinished run: gradfoldctl delete %s\n", job);
        gf_close(client);
        return 1;
    }

    /* Each step is a round. A pull waits until all workers have made their final push. */
    float mean[CLASSES][INPUTS];
    gf_gradient wanted = {.node = 0, .data = mean, .bytes = sizeof mean};
    gf_push_args push = {.size = sizeof push, .job = job, .worker = worker, .final = true};
    gf_pull_args pull = {.size = sizeof pull, .job = job, .gradients = &wanted, .n_gradients = 1};
    for (uint64_t step = 0; step < STEPS; step++) {
        float gradient[CLASSES][INPUTS] = {{0}};
        add_gradient(step * workers + worker, gradient);
        const gf_tensor tensor = {.dtype = GF_F32, .shape = shape, .ndim = 2, .data = gradient};
        push.round = pull.round = first_round + step;
        push.tensors = &tensor;
        push.n_tensors = 1;
        check(gf_push(client, &push, NULL, &error), &error);
        check(gf_pull(client, &pull, NULL, &error), &error);
        for (int c = 0; c < CLASSES; c++)
            for (int j = 0; j < INPUTS; j++)
                weights[c][j] -= 0.5f * mean[c][j];
    }
    print_result(worker);
    gf_close(client);
    return 0;
}
