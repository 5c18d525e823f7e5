/* Measures rounds through libgradfold and a running gradfoldd. With path=shm, a worker keeps its
 * gradient in a gf_buffer and reads the sums in a gf_view. */
#include <limits.h>
#include <stdlib.h>

#include <gradfold/gradfold.h>

#include "bench.h"
#include "round.h"

#define JOB "benchmark"

struct library_worker {
    const char *address;
    gf_durability durability;
    gf_client *client;
    uint64_t shape[1];
    gf_tensor *tensors;
    gf_gradient *gradients;
    gf_view *view; /* the sums of the last round with path=shm */
};

static void need(gf_code code, const char *what, const gf_error *error)
{
    if (code != GF_OK)
        bench_fail(what, error->message);
}

static void library_join(void *state, struct round_worker *worker)
{
    struct library_worker *own = state;
    const struct round_plan *plan = worker->plan;
    const gf_options options = {.size = sizeof options,
                                .no_shared_memory = plan->path == ROUND_TCP,
                                .connect_timeout_ms = 30000};
    gf_error error;
    need(gf_connect(own->address, &options, &own->client, &error), "cannot connect", &error);

    gf_node *nodes = bench_array(plan->nodes, sizeof *nodes);
    own->shape[0] = plan->elements;
    own->tensors = bench_array(plan->nodes, sizeof *own->tensors);
    own->gradients = bench_array(plan->nodes, sizeof *own->gradients);
    for (size_t i = 0; i < plan->nodes; i++) {
        nodes[i] = (gf_node){.dtype = GF_F32, .shape = own->shape, .ndim = 1};
        own->tensors[i] = (gf_tensor){.node = i, .dtype = GF_F32, .shape = own->shape, .ndim = 1};
        own->gradients[i] = (gf_gradient){.node = i, .bytes = plan->elements * sizeof(float)};
    }
    const gf_job_args spec = {.size = sizeof spec,
                              .name = JOB,
                              .world_size = (uint32_t)plan->workers,
                              .durability = own->durability,
                              .nodes = nodes,
                              .n_nodes = plan->nodes};
    need(gf_job_create(own->client, &spec, NULL, &error), "cannot create the job", &error);
    free(nodes);

    if (plan->path == ROUND_SHM) {
        gf_buffer *buffer;
        need(gf_buffer_new(own->client, plan->memory_bytes, &buffer, &error),
             "cannot create a buffer", &error);
        worker->memory = gf_buffer_data(buffer);
        return;
    }
    worker->memory = bench_array(plan->memory_bytes, 1);
    float *sums = bench_array(plan->memory_bytes, 1);
    for (size_t i = 0; i < plan->nodes; i++)
        own->gradients[i].data = sums + i * plan->stride;
}

static void library_push(void *state, struct round_worker *worker, long round, int sequence,
                         const float *gradient)
{
    struct library_worker *own = state;
    const struct round_plan *plan = worker->plan;
    gf_view_free(own->view);
    own->view = NULL;
    for (size_t i = 0; i < plan->nodes; i++)
        own->tensors[i].data = gradient + i * plan->stride;
    const gf_push_args push = {
        .size = sizeof push,
        .job = JOB,
        .round = (uint64_t)round,
        .worker = (uint32_t)worker->number,
        .sequence = (uint32_t)sequence,
        .final = sequence + 1 == plan->pushes,
        .tensors = own->tensors,
        .n_tensors = plan->nodes,
    };
    gf_error error;
    if (!push.final) {
        need(gf_push(own->client, &push, NULL, &error), "cannot push", &error);
        return;
    }
    const gf_pull_args pull = {
        .size = sizeof pull,
        .job = JOB,
        .round = (uint64_t)round,
        .gradients = own->gradients,
        .n_gradients = plan->nodes,
        .view = plan->path == ROUND_SHM,
    };
    gf_pull_result pulled;
    need(gf_push_pull(own->client, &push, &pull, NULL, &pulled, &error), "cannot push and pull",
         &error);
    own->view = pulled.view;
    for (size_t i = 0; i < plan->nodes; i++)
        worker->sums[i] = own->gradients[i].data;
}

int main(int argc, char **argv)
{
    (void)argc;
    const char *const keys[] = {ROUND_KEYS, "address", "server-pid", "in-memory", NULL};
    const struct words words = words_read(
        argv, "gradfold_round address=ADDRESS [server-pid=N] [in-memory=1] " ROUND_USAGE, keys);
    struct round_plan plan = round_read_plan(&words);
    plan.server_pid = (int)words_number(&words, "server-pid", 0, INT_MAX);
    struct library_worker own = {.address = words_text(&words, "address", NULL)};
    own.durability = words_number(&words, "in-memory", 0, 1) ? GF_IN_MEMORY : GF_DURABLE;
    const struct round_variant variant = {library_join, library_push, .tolerance = 0};
    round_run(&plan, &variant, &own);
    return 0;
}
