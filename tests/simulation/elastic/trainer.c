/* The program of a worker, and the oracle for its results.
 *
 * Each process has other initial weights. Each bit of a mean changes the weights for good, so one
 * wrong sum shows in all later states. Gradients are integers of 24 bits: their sums need two terms
 * on the wire, and are exact in the oracle's int64_t. */
#include <inttypes.h>
#include <stdio.h>
#include <stdlib.h>
#include <string.h>

#include "lib/client.h"
#include "prefetch.h"
#include "state_hash.h"
#include "world.h"

enum {
    ORIGINS_MAX = 1024,
    STATE_ARRAYS = 5
};

/* -- The model -- */

static struct model_state *model_state_new(uint64_t origin)
{
    struct model_state *state = malloc(sizeof *state + world.elements * sizeof(uint32_t));
    must(state != NULL);
    *state = (struct model_state){.origin = origin};
    for (uint64_t i = 0, n = world.elements; i < n; i++)
        state->weights[i] = (uint32_t)((i + 1) * (2 * origin + 1) * 0x9e3779b1U);
    return state;
}

static int32_t gradient_of(uint32_t weight, uint32_t index)
{
    return (int32_t)((weight ^ weight >> 15) * (2 * index + 0x85ebca6bU) >> 8) - (1 << 23);
}

static uint32_t samples_in(uint64_t step, uint32_t index)
{
    return 1 + (uint32_t)(step + index) % 3;
}

static void model_update(struct model_state *state, const float *means)
{
    for (uint64_t i = 0, n = world.elements; i < n; i++) {
        uint32_t bits;
        memcpy(&bits, &means[i], sizeof bits);
        state->weights[i] = state->weights[i] * 0xc2b2ae35U + bits;
    }
}

static gf_state model_describe(struct model_state *state, gf_array arrays[static STATE_ARRAYS])
{
    arrays[0] =
        (gf_array){"weights", GF_I32, &world.elements, 1, state->weights, NULL, 0, NULL, NULL};
    arrays[1] = (gf_array){"origin", GF_I64, NULL, 0, &state->origin, NULL, 0, NULL, NULL};
    arrays[2] = (gf_array){"steps", GF_I64, NULL, 0, &state->steps, NULL, 0, NULL, NULL};
    arrays[3] = (gf_array){"flaw", GF_I64, NULL, 0, &state->flaw, NULL, 0, NULL, NULL};
    arrays[4] = (gf_array){"residue", GF_I64, NULL, 0, &state->residue, NULL, 0, NULL, NULL};
    return (gf_state){arrays, STATE_ARRAYS, NULL};
}

uint64_t model_state_hash(struct model_state *state)
{
    gf_array arrays[STATE_ARRAYS];
    const gf_state described = model_describe(state, arrays);
    return state_hash(&described);
}

/* -- The oracle -- */

static void plain_step(struct model_state *state)
{
    int64_t *sums = calloc(world.elements, sizeof *sums), all_samples = 0;
    float *means = malloc(world.elements * sizeof *means);
    must(sums != NULL && means != NULL);
    for (uint32_t index = 0; index < world.microbatches; index++) {
        const int64_t samples = samples_in(state->steps, index);
        for (uint64_t i = 0, n = world.elements; i < n; i++)
            sums[i] += samples * gradient_of(state->weights[i], index);
        all_samples += samples;
    }
    for (uint64_t i = 0, n = world.elements; i < n;
         i++) /* too few bits for a fault by rounding twice */
        means[i] = (float)((double)sums[i] / (double)all_samples);
    model_update(state, means);
    state->steps++;
    free(sums);
    free(means);
}

uint64_t plain_loop_hash(uint64_t origin, uint64_t steps)
{
    static struct model_state *states[ORIGINS_MAX];
    static uint64_t hashes[ORIGINS_MAX][STEPS_MAX + 1];
    must(origin < ORIGINS_MAX && steps <= STEPS_MAX);
    if (states[origin] == NULL)
        hashes[origin][0] = model_state_hash(states[origin] = model_state_new(origin));
    for (struct model_state *state = states[origin]; state->steps < steps;) {
        plain_step(state);
        hashes[origin][state->steps] = model_state_hash(state);
    }
    return hashes[origin][steps];
}

/* -- The worker -- */

gf_client *trainer_connect(void)
{
    char list[HOSTS_MAX * 20] = "";
    gf_client *client;
    gf_error error;
    for (unsigned i = 0; i < world.n_hosts; i++)
        snprintf(list + strlen(list), 20, "%s10.0.0.1:%u", i > 0 ? "," : "", FIRST_PORT + i % 10);
    if (world.has_members)
        snprintf(list, sizeof list, "%s", machine_address(running_process()->machine));
    const gf_options options = {.size = sizeof options, .insecure = true};
    if (client_open(list, &options, &client, &error) != GF_OK)
        broken("%s", error.message);
    return client;
}

static void trainer_log(void *context, bool is_warning, const char *line)
{
    const struct trainer *trainer = context;
    tell("worker %u %s: %s", trainer->process->number, is_warning ? "warns" : "says", line);
    const bool tells_of_difference = strstr(line, "has repeated micro-batch") != NULL ||
                                     strstr(line, "does not compute what") != NULL;
    if (tells_of_difference) /* all gradients are reproducible */
        broken("false warning: a check of worker %u has found a difference",
               trainer->process->number);
}

/* With equal hardware, any difference ends a worker, which promise_failure() reports. */
static bool describe_arithmetic(void *context, gf_arithmetic *arithmetic)
{
    (void)context;
    arithmetic->hardware = "simulated";
    return true;
}

static bool are_zeros(const float *means)
{
    for (uint64_t i = 0, n = world.elements; i < n; i++)
        if (means[i] < 0 || means[i] > 0)
            return false;
    return true;
}

/* Half of the micro-batches come in two pieces, as from a GPU. */
static void push_gradient(struct trainer *trainer, uint64_t step, uint32_t index,
                          const float *numbers)
{
    const uint32_t samples = samples_in(step, index);
    if (any_below(2) == 0) {
        gf_loop_push(trainer->loop, index, (const void *[]){numbers}, NULL, samples);
        return;
    }
    const uint64_t bytes = world.elements * sizeof *numbers, cut = any_below(bytes);
    const gf_piece pieces[] = {{0, numbers, cut}, {0, (const char *)numbers + cut, bytes - cut}};
    gf_loop_add_pieces(trainer->loop, index, pieces, 2, samples);
    gf_loop_push(trainer->loop, index, NULL, NULL, samples);
}

static void train(struct trainer *trainer, float *numbers, float *means)
{
    const uint64_t time = world.microbatch_time[trainer->process->machine];
    uint64_t step;
    uint32_t index;
    gf_forecast expected = {0};
    while (gf_loop_next_step(trainer->loop, world.steps + world.calls_finish, &step)) {
        promise_state(trainer, step);
        if (step == world.steps || trainer->has_converged) {
            gf_loop_finish(trainer->loop);
            continue;
        }
        world.begun[step] = virtual_now();
        trainer->state->steps++;
        bool is_late = false;
        while (gf_loop_next_microbatch(trainer->loop, &index)) {
            prefetch_load(trainer->loop, trainer->process->machine, index, &expected);
            for (uint64_t i = 0, n = world.elements; i < n; i++)
                numbers[i] = (float)gradient_of(trainer->state->weights[i], index);
            const uint64_t duration = world.has_exact_times ? time : time + any_below(time / 4);
            const bool works_after_push = trainer->process->number % 3 == 2;
            task_sleep(works_after_push ? 0 : duration);
            is_late = step + 1 < STEPS_MAX && world.begun[step + 1] != 0;
            trainer->microbatches += !gf_loop_is_replay(trainer->loop);
            world.computed[step][trainer->process->machine]++;
            push_gradient(trainer, step, index, numbers);
            task_sleep(works_after_push ? duration : 0);
        }
        if (!gf_loop_mean(trainer->loop, (void *[]){means}))
            continue;
        model_update(trainer->state, means);
        trainer->state->flaw += trainer->is_faulty;
        if (world.has_unequal_arithmetic)
            trainer->state->residue += 1 + trainer->process->machine;
        task_sleep(trainer->is_faulty ? 0 : time / 10); /* a faulty worker votes first */
        if (!gf_loop_is_replay(trainer->loop)) {
            task_sleep(trainer->is_faulty ? 0 : any_below(world.evaluation_time + 1));
            promise_evaluation(trainer, step);
        }
        trainer->has_taken_zeros = are_zeros(means);
        world.n_lost_means += trainer->has_taken_zeros;
        world.n_late_means += trainer->has_taken_zeros && is_late;
        memset(means, 0xff, world.elements * sizeof *means); /* as clipping changes the mean */
        trainer->has_converged = world.stops_at_zeros && trainer->has_taken_zeros;
        const bool is_last = world.calls_finish && step + 1 == world.steps;
        if ((is_last || trainer->has_converged) && any_below(2) == 0) /* else in the next step */
            gf_loop_finish(trainer->loop);
    }
}

static void give_last_witness(struct trainer *trainer, float *numbers)
{
    uint64_t step;
    uint32_t index;
    if (!gf_loop_begin_last_witness(trainer->loop, &step))
        return;
    promise_state(trainer, step);
    while (gf_loop_next_microbatch(trainer->loop, &index)) {
        for (uint64_t i = 0, n = world.elements; i < n; i++)
            numbers[i] = (float)gradient_of(trainer->state->weights[i], index);
        push_gradient(trainer, step, index, numbers);
    }
}

static void *trainer_main(void *data)
{
    struct trainer *trainer = data;
    struct model_state *state = trainer->state;
    float *numbers = malloc(world.elements * sizeof *numbers);
    float *means = malloc(world.elements * sizeof *means);
    const gf_array gradient = {"weights", GF_F32, &world.elements, 1, NULL, NULL, 0, NULL, NULL};
    gf_array arrays[STATE_ARRAYS];
    const gf_loop_args args = {.size = sizeof args,
                               .job = JOB,
                               .microbatches = world.microbatches,
                               .checkpoint_every = world.checkpoint_every,
                               .gradients = &gradient,
                               .n_gradients = 1,
                               .state = model_describe(state, arrays),
                               .no_determinism_check =
                                   !world.checks_determinism || any_below(2) == 0,
                               .log = trainer_log,
                               .describe_arithmetic = describe_arithmetic,
                               .context = trainer};
    gf_client *client = trainer_connect();
    gf_error error;
    must(numbers != NULL && means != NULL);
    if (gf_loop_open(client, &args, &trainer->loop, &error) == GF_OK) {
        if (any_below(4) != 0)
            gf_loop_set_mean_memory(trainer->loop, (void *[]){means});
        train(trainer, numbers, means);
        give_last_witness(trainer, numbers);
        trainer->has_result =
            gf_loop_error(trainer->loop, &error) == GF_OK && !gf_loop_has_left(trainer->loop);
    }
    if (trainer->has_result)
        promise_state(trainer, world.steps);
    else if (trainer->loop != NULL && gf_loop_has_left(trainer->loop))
        promise_departure(trainer);
    else
        promise_failure(trainer, &error);
    gf_loop *loop = trainer->loop;
    trainer->loop = NULL;
    gf_loop_close(loop);
    gf_close(client);
    free(numbers);
    free(means);
    trainer_kill(trainer, true);
    return NULL;
}

struct trainer *trainer_start(unsigned machine)
{
    struct trainer *trainer = malloc(sizeof *trainer);
    must(trainer != NULL);
    *trainer = (struct trainer){.process = process_new(machine), .thawed = virtual_now()};
    trainer->started = virtual_now();
    trainer->state = model_state_new(trainer->process->number);
    task_start(trainer->process, trainer_main, trainer);
    tell("worker %u starts on machine %u", trainer->process->number, machine);
    return world.trainers[machine] = trainer;
}

void trainer_ask_to_leave(struct trainer *trainer)
{
    if (trainer == NULL || trainer->process->is_dead)
        return;
    tell("worker %u is asked to leave", trainer->process->number);
    trainer->is_leaving = true;
    if (trainer->loop != NULL)
        gf_loop_leave(trainer->loop);
    else
        trainer_kill(trainer, true);
}

void trainer_kill(struct trainer *trainer, bool is_noticed)
{
    process_kill(trainer->process, is_noticed);
}

void process_kill(struct process *process, bool is_noticed)
{
    process->is_dead = true;
    list_each (link, &world.cables) {
        struct cable *cable = list_entry(link, struct cable, link);
        if (cable->process == process && is_noticed)
            cable_close(cable);
    }
}
