/* One of three workers that add a number each: sum WORKER NUMBER */
#include <gradfold/gradfold.h>

#include <stdio.h>
#include <stdlib.h>

static void check(gf_code code, const gf_error *error)
{
    if (code != GF_OK) {
        fprintf(stderr, "%s: %s\n", gf_code_name(code), error->message);
        exit(1);
    }
}

int main(int argc, char **argv)
{
    gf_client *client;
    gf_error error;
    if (argc != 3) {
        fputs("usage: sum WORKER NUMBER\n", stderr);
        return 2;
    }
    const uint32_t worker = (uint32_t)strtoul(argv[1], NULL, 10);
    const float number = strtof(argv[2], NULL);
    check(gf_connect(NULL, NULL, &client, &error), &error);

    const gf_node node = {.name = "number", .dtype = GF_F32};
    const gf_job_args job = {
        .size = sizeof job, .name = "sum", .nodes = &node, .n_nodes = 1, .world_size = 3};
    check(gf_job_create(client, &job, NULL, &error), &error);

    /* When this call returns, the push is on the server's disk. */
    const gf_tensor tensor = {.dtype = GF_F32, .data = &number};
    const gf_push_args push = {.size = sizeof push,
                               .job = job.name,
                               .worker = worker,
                               .final = true,
                               .tensors = &tensor,
                               .n_tensors = 1};
    check(gf_push(client, &push, NULL, &error), &error);
    puts("pushed");
    fflush(stdout);

    /* The pull waits for the other workers, and connects again if the server restarts. */
    float sum;
    gf_gradient wanted = {.data = &sum, .bytes = sizeof sum};
    const gf_pull_args pull = {
        .size = sizeof pull, .job = job.name, .gradients = &wanted, .n_gradients = 1};
    check(gf_pull(client, &pull, NULL, &error), &error);
    printf("%.9g\n", (double)sum);
    gf_close(client);
    return 0;
}
