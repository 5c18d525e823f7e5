/* Learns handwritten digits. Start this program as often as you like, and kill any copy at any
 * time: the weights at the end have the same bits. docs/elastic.md explains it.
 *
 * PAUSE_MS slows each micro-batch down, as a larger model would. With `trace`, the program prints
 * each micro-batch that it has computed. GRADFOLD_SERVER has the address of the server. */
#include "digits.h"

#include <gradfold/elastic.h>

#include <inttypes.h>
#include <poll.h>
#include <signal.h>
#include <stdlib.h>

enum {
    STEPS = 60,
    MICROBATCHES = 12
};

static void train(gf_loop *loop, int pause_ms, bool traces)
{
    float gradient[CLASSES][INPUTS];
    const void *gradients[] = {gradient};
    void *means[] = {gradient};
    uint64_t step;
    uint32_t index;
    double loss;
    while (gf_loop_next_step(loop, STEPS, &step)) {
        while (gf_loop_next_microbatch(loop, &index)) {
            loss = compute_gradient(step * MICROBATCHES + index, gradient);
            poll(NULL, 0, pause_ms);
            if (traces)
                printf("step %" PRIu64 ": micro-batch %" PRIu32 "\n", step, index);
            gf_loop_push(loop, index, gradients, &loss, 1);
        }
        if (gf_loop_mean(loop, means))
            update_weights(gradient);
        if (step % 20 == 0 && !gf_loop_is_replay(loop) && gf_loop_loss(loop, &loss))
            printf("step %" PRIu64 ": loss %.4f\n", step, loss);
    }
}

/* This program computes alike on all processors, so a worker that differs from the job is refused. */
static bool describe_arithmetic(void *context, gf_arithmetic *arithmetic)
{
    (void)context;
    arithmetic->hardware = "any processor";
    return true;
}

static gf_loop *volatile running_loop;

/* A scheduler sends SIGTERM before it takes the machine. */
static void leave_on_signal(int number)
{
    signal(number, leave_on_signal); /* the signal may come twice */
    gf_loop_leave(running_loop);
}

int main(int argc, char **argv)
{
    char *rest = NULL;
    const long pause_ms = argc > 2 ? strtol(argv[2], &rest, 10) : 0;
    if (argc < 2 || (rest && *rest) || pause_ms < 0 || pause_ms > 60000 || !load_images(argv[1])) {
        fprintf(stderr, "usage: %s tests/support/data/digits.csv [PAUSE_MS [trace]]\n", argv[0]);
        return 2;
    }
    setvbuf(stdout, NULL, _IOLBF, 0);

    /* The weights are the whole state, and the gradient has their shape. */
    const uint64_t shape[] = {CLASSES, INPUTS};
    const gf_array state = {
        .name = "weights", .dtype = GF_F32, .shape = shape, .ndim = 2, .data = weights};
    const gf_array like = {.name = "gradient", .dtype = GF_F32, .shape = shape, .ndim = 2};
    const gf_loop_args args = {
        .size = sizeof args,
        .job = "c-digits",
        .microbatches = MICROBATCHES,
        .gradients = &like,
        .n_gradients = 1,
        .state = {.arrays = &state, .n_arrays = 1},
        .describe_arithmetic = describe_arithmetic,
    };
    gf_loop *loop;
    gf_error error;
    gf_code code = gf_loop_open(NULL, &args, &loop, &error);
    bool has_left = false;
    if (code == GF_OK) {
        running_loop = loop;
        signal(SIGTERM, leave_on_signal);
        train(loop, (int)pause_ms, argc > 3);
        signal(SIGTERM, SIG_DFL);
        has_left = gf_loop_has_left(loop);
        code = gf_loop_error(loop, &error);
        gf_loop_close(loop);
    }
    if (code != GF_OK) {
        fprintf(stderr, "%s: %s\n", gf_code_name(code), error.message);
        return 1;
    }
    if (has_left) /* the weights are not the result */
        return 128 + SIGTERM;
    print_accuracy_and_hash();
    return 0;
}
