/* The worker in C of test_replaced_workers.py. worker_process.py describes its commands. */
#include <inttypes.h>
#include <stdio.h>
#include <stdlib.h>
#include <string.h>

#include <gradfold/gradfold.h>

enum {
    NODES = 2,
    TIMEOUT_MS = 120 * 1000
};

struct command {
    char verb[8], address[64], job[64], path[1024];
    int shares, any_round, final, checksum;
    uint32_t worker;
    uint64_t round, sequence, elements[NODES];
};

static bool command_read(struct command *c)
{
    return scanf("%7s %63s %d %63s %" SCNu64 " %" SCNu64 " %" SCNu64 " %d %" SCNu32 " %" SCNu64
                 " %d %d %1023[^\n]",
                 c->verb, c->address, &c->shares, c->job, &c->round, &c->elements[0],
                 &c->elements[1], &c->any_round, &c->worker, &c->sequence, &c->final, &c->checksum,
                 c->path) == 13;
}

static void move_values(const struct command *c, float *values, bool is_written)
{
    const size_t n = c->elements[0] + c->elements[1];
    FILE *file = fopen(c->path, is_written ? "wb" : "rb");
    if (file == NULL ||
        (is_written ? fwrite(values, sizeof *values, n, file)
                    : fread(values, sizeof *values, n, file)) != n ||
        fclose(file) != 0) {
        perror(c->path);
        exit(1);
    }
}

static void push(gf_client *client, const struct command *c, float *values)
{
    const gf_tensor tensors[NODES] = {{0, GF_F32, &c->elements[0], 1, values},
                                      {1, GF_F32, &c->elements[1], 1, values + c->elements[0]}};
    const gf_push_args args = {.size = sizeof args,
                               .job = c->job,
                               .round = c->any_round ? GF_OPEN_ROUND : c->round,
                               .worker = c->worker,
                               .sequence = c->sequence,
                               .final = c->final,
                               .checksum = c->checksum,
                               .tensors = tensors,
                               .n_tensors = NODES};
    gf_push_result result;
    gf_error error;
    move_values(c, values, false);
    puts("begun");
    fflush(stdout);
    const gf_code code = gf_push(client, &args, &result, &error);
    if (code == GF_OK)
        puts(result.verdict == GF_DUPLICATE ? "duplicate" : "accepted");
    else if (code == GF_CONFLICT)
        puts("conflict");
    else if (code == GF_ALREADY_EXISTS)
        puts("taken");
    else
        printf("%s: %s\n", gf_code_name(code), error.message);
}

static void pull(gf_client *client, const struct command *c, float *values)
{
    gf_gradient sums[NODES] = {
        {.node = 0, .data = values, .bytes = c->elements[0] * sizeof *values},
        {.node = 1, .data = values + c->elements[0], .bytes = c->elements[1] * sizeof *values}};
    const gf_pull_args args = {.size = sizeof args,
                               .job = c->job,
                               .round = c->round,
                               .gradients = sums,
                               .n_gradients = NODES};
    gf_error error;
    puts("begun");
    fflush(stdout);
    const gf_code code = gf_pull(client, &args, NULL, &error);
    if (code != GF_OK) {
        printf("%s: %s\n", gf_code_name(code), error.message);
        return;
    }
    move_values(c, values, true);
    printf("pulled %" PRIu32 " %" PRIu32 "\n", sums[0].contributions, sums[1].contributions);
}

static void command_run(const struct command *c)
{
    const gf_options options = {.size = sizeof options,
                                .connect_timeout_ms = TIMEOUT_MS,
                                .call_timeout_ms = TIMEOUT_MS,
                                .retry_min_ms = 1,
                                .retry_max_ms = 20,
                                .no_shared_memory = !c->shares};
    const uint64_t bytes = (c->elements[0] + c->elements[1]) * sizeof(float);
    gf_client *client = NULL;
    gf_buffer *buffer = NULL;
    gf_error error;
    if (gf_connect(c->address, &options, &client, &error) != GF_OK ||
        gf_buffer_new(client, bytes, &buffer, &error) != GF_OK)
        printf("%s: %s\n", gf_code_name(error.code), error.message);
    else if (strcmp(c->verb, "push") == 0)
        push(client, c, gf_buffer_data(buffer));
    else
        pull(client, c, gf_buffer_data(buffer));
    gf_buffer_free(buffer);
    gf_close(client);
}

int main(void)
{
    struct command command;
    while (command_read(&command)) {
        command_run(&command);
        fflush(stdout); /* reports after gf_close(), so the next worker finds the job free */
    }
    return 0;
}
