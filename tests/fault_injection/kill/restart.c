/* Does a server answer soon after it was killed, although it has many live pushes?
 *
 * 1. One worker sends many small pushes. None is final, so the round stays open.
 * 2. The server is killed and started again.
 * 3. The worker repeats its last push. The answer must be DUPLICATE, and the test prints how long
 *    it took.
 * 4. An empty final push closes the round. Its sum must have all pushes. */
#include <getopt.h>
#include <signal.h>
#include <stdio.h>
#include <stdlib.h>
#include <string.h>
#include <sys/wait.h>
#include <unistd.h>

#include "gradfold/gradfold.h"
#include "gradfoldd.h"

enum {
    ELEMENTS = 16, /* 64 bytes */
    WINDOW = 1000, /* pushes in flight */
    CALL_MS = 60000
};

static const uint64_t shape = ELEMENTS;

static void need(gf_code code, const char *what, const gf_error *error)
{
    if (code == GF_OK)
        return;
    fprintf(stderr, "restart: %s: %s\n", what, error->message);
    exit(EXIT_FAILURE);
}

static gf_client *client_of(const struct gradfoldd *d)
{
    const gf_options options = {.size = sizeof options, .no_shared_memory = true};
    gf_client *client;
    gf_error error;
    need(gf_connect(d->address, &options, &client, &error), "connect", &error);
    return client;
}

static void create_job(gf_client *client)
{
    gf_error error;
    const gf_node node = {.dtype = GF_F32, .shape = &shape, .ndim = 1};
    const gf_job_args spec = {.size = sizeof spec,
                              .name = "restart",
                              .world_size = 1,
                              .nodes = &node,
                              .n_nodes = 1,
                              .timeout_ms = CALL_MS};
    need(gf_job_create(client, &spec, NULL, &error), "create", &error);
}

static gf_op *submit(gf_client *client, uint64_t sequence)
{
    static float ones[ELEMENTS];
    const gf_tensor tensor = {.dtype = GF_F32, .shape = &shape, .ndim = 1, .data = ones};
    const gf_push_args args = {.size = sizeof args,
                               .job = "restart",
                               .sequence = sequence,
                               .tensors = &tensor,
                               .n_tensors = 1,
                               .timeout_ms = CALL_MS};
    gf_op *op;
    gf_error error;
    for (int i = 0; i < ELEMENTS; i++)
        ones[i] = 1;
    need(gf_push_submit(client, &args, &op, &error), "submit", &error);
    return op;
}

static gf_verdict finish(gf_op *op)
{
    gf_push_result result = {.verdict = 0};
    gf_error error;
    need(gf_op_wait(op, &error), "push", &error);
    gf_op_push_result(op, &result);
    gf_op_free(op);
    return result.verdict;
}

static void push_many(gf_client *client, uint64_t pushes)
{
    static gf_op *ops[WINDOW];
    for (uint64_t i = 0; i < pushes + WINDOW; i++) {
        if (i >= WINDOW && i - WINDOW < pushes)
            finish(ops[i % WINDOW]);
        if (i < pushes)
            ops[i % WINDOW] = submit(client, i);
    }
}

static bool sum_is(gf_client *client, uint64_t pushes)
{
    float sums[ELEMENTS];
    gf_error error;
    gf_gradient gradient = {.dtype = GF_F32, .data = sums, .bytes = sizeof sums};
    const gf_push_args last = {.size = sizeof last,
                               .job = "restart",
                               .sequence = pushes,
                               .final = true,
                               .timeout_ms = CALL_MS};
    const gf_pull_args pull = {.size = sizeof pull,
                               .job = "restart",
                               .gradients = &gradient,
                               .n_gradients = 1,
                               .timeout_ms = CALL_MS};
    need(gf_push_pull(client, &last, &pull, NULL, NULL, &error), "pull", &error);
    for (int i = 0; i < ELEMENTS; i++)
        if (sums[i] != (float)pushes)
            return false;
    return gradient.contributions == pushes;
}

static bool run(const char *program, uint64_t pushes, const char *state)
{
    const char *const options[] = {"--state-dir", state,   "--memory", "4GiB",
                                   "--log-level", "error", NULL};
    struct gradfoldd d;
    if (!gradfoldd_start(&d, program, false, options))
        return false;
    gf_client *client = client_of(&d);
    create_job(client);
    push_many(client, pushes);
    gf_close(client);
    kill(d.pid, SIGKILL);
    waitpid(d.pid, NULL, 0);
    d.pid = 0;
    gradfoldd_stop(&d);

    int64_t start_ms = now_ms();
    if (!gradfoldd_start(&d, program, false, options))
        return false;
    client = client_of(&d);
    bool known = finish(submit(client, pushes - 1)) == GF_DUPLICATE;
    int64_t ms = now_ms() - start_ms;
    bool right = sum_is(client, pushes);
    gf_close(client);
    bool stopped = gradfoldd_stop(&d) == 0;
    printf("result: %lld ms from the start to the first answer, with %llu live pushes%s%s\n",
           (long long)ms, (unsigned long long)pushes, known ? "" : "; the last one is lost",
           right ? "" : "; the sum is wrong");
    return known && right && stopped;
}

int main(int argc, char **argv)
{
    static const struct option options[] = {{"gradfoldd", required_argument, NULL, 'g'},
                                            {"pushes", required_argument, NULL, 'p'},
                                            {"disk", no_argument, NULL, 'd'},
                                            {NULL, 0, NULL, 0}};
    char state[64] = "/dev/shm/gradfold-restart-XXXXXX";
    const char *program = NULL;
    uint64_t pushes = 100000;
    bool disk = !dev_shm_has_room();
    for (int option; (option = getopt_long(argc, argv, "", options, NULL)) != -1;) {
        if (option == 'g')
            program = optarg;
        else if (option == 'p')
            pushes = strtoull(optarg, NULL, 10);
        else if (option == 'd')
            disk = true;
        else
            return 2;
    }
    if (disk)
        snprintf(state, sizeof state, "/var/tmp/gradfold-restart-XXXXXX");
    if (program == NULL || pushes == 0 || mkdtemp(state) == NULL) {
        fprintf(stderr, "restart: --gradfoldd or %s is missing\n", state);
        return 2;
    }
    bool ok = run(program, pushes, state);
    static const char *const files[] = {"lock", "log", "tensors", "history", "history.old"};
    for (size_t i = 0; i < sizeof files / sizeof *files; i++) {
        char path[80];
        snprintf(path, sizeof path, "%s/%s", state, files[i]);
        unlink(path);
    }
    rmdir(state);
    printf("%d passed, %d failed\n", ok, !ok);
    return ok ? EXIT_SUCCESS : EXIT_FAILURE;
}
