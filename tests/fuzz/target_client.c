/* Runs the client library with a server that sends any answers.
 *
 * Input: two calls (1 byte each; the highest bit of the first selects a Unix socket), then answers
 * as fake_peer.h describes them.
 *
 * Each call must end in time with a result or an error. The library must not write beyond the
 * caller's memory. A successful pull must return the body of its answer. All returned memory must
 * be readable, views included, and no descriptor may stay open. */
#include <stdlib.h>
#include <string.h>
#include <unistd.h>

#include "fake_peer.h"
#include "fuzz.h"
#include "gradfold/communicator.h"
#include "gradfold/gradfold.h"
#include "proto/header.h"
#include "records.h"

enum {
    CALL_MS = 400,
    SLACK_MS = 20,
    GUARD = 64,
    BUFFERS = 3,
};

extern const struct record_format record_format;
const struct record_format record_format = {2, 1, &gradfold__v1__response__descriptor};

static const uint64_t sizes[BUFFERS] = {16, 0, 24};
static const float pushed[6] = {1, 2, 3, 4, 5, 6};

/* -- Reading all results -- */

static uint64_t read_job(const gf_job *job)
{
    uint64_t sum = strlen(job->name) + job->world_size + job->quorum + job->grace_ms +
                   job->reduction + job->accumulation + job->non_finite + job->retain_rounds +
                   job->open_round;
    for (size_t i = 0; i < job->n_nodes; i++) {
        const gf_node *node = &job->nodes[i];
        sum += strlen(node->name) + node->expected;
        for (size_t k = 0; k < node->ndim; k++)
            sum += node->shape[k];
    }
    for (size_t i = 0; i < job->n_rounds; i++)
        for (size_t k = 0; k < job->rounds[i].n_final_workers; k++)
            sum += job->rounds[i].final_workers[k];
    must(job->open_round == job->rounds[job->n_rounds - 1].round);
    return sum;
}

static void read_names(const gf_job_names *names)
{
    size_t n = names->n_names;
    for (size_t i = 0; i < n; i++)
        must(strlen(names->names[i]) < UINT32_MAX);
}

/* -- Memory with guard bytes around it -- */

struct buffers {
    gf_gradient at[BUFFERS];
    uint8_t *memory[BUFFERS];
};

static void buffers_init(struct buffers *b)
{
    for (uint64_t i = 0; i < BUFFERS; i++) {
        b->memory[i] = malloc(sizes[i] + 2 * GUARD);
        must(b->memory[i] != NULL);
        memset(b->memory[i], 0xA5, sizes[i] + 2 * GUARD);
        b->at[i] = (gf_gradient){.node = i,
                                 .dtype = i == 0 ? GF_F32 : 0,
                                 .data = b->memory[i] + GUARD,
                                 .bytes = sizes[i]};
    }
}

static void buffers_check(const struct buffers *b, bool pulled)
{
    struct span body;
    bool known = fake_peer_last_body(&body);
    for (size_t i = 0; i < BUFFERS; i++) {
        for (size_t k = 0; k < GUARD; k++)
            must(b->memory[i][k] == 0xA5 && b->memory[i][GUARD + sizes[i] + k] == 0xA5);
        struct span mine = input_take(&body, sizes[i]);
        if (pulled && known)
            must(mine.n == sizes[i] && memcmp(mine.at, b->memory[i] + GUARD, mine.n) == 0);
    }
    if (pulled && known)
        must(body.n == 0);
}

static void buffers_free(struct buffers *b)
{
    for (size_t i = 0; i < BUFFERS; i++)
        free(b->memory[i]);
}

/* -- Calls -- */

static gf_push_args push_args(void)
{
    static const uint64_t shape[] = {2, 3};
    static const gf_tensor tensors[] = {
        {.node = 2, .dtype = GF_F32, .shape = shape, .ndim = 2, .data = pushed},
        {.node = 0, .dtype = GF_F32, .shape = NULL, .ndim = 0, .data = pushed}};
    return (gf_push_args){.size = sizeof(gf_push_args),
                          .job = "digits",
                          .round = 3,
                          .sequence = 1,
                          .checksum = true,
                          .tensors = tensors,
                          .n_tensors = 2,
                          .timeout_ms = CALL_MS};
}

static gf_pull_args pull_args(struct buffers *b)
{
    return (gf_pull_args){.size = sizeof(gf_pull_args),
                          .job = "digits",
                          .round = 3,
                          .gradients = b->at,
                          .n_gradients = BUFFERS,
                          .timeout_ms = CALL_MS};
}

static gf_code call_create(gf_client *client, gf_error *error)
{
    gf_job *job = NULL;
    const gf_node node = {.name = "weights", .dtype = GF_F32, .shape = &sizes[0], .ndim = 1};
    const gf_job_args spec = {.size = sizeof spec,
                              .name = "digits",
                              .world_size = 2,
                              .nodes = &node,
                              .n_nodes = 1,
                              .timeout_ms = CALL_MS};
    gf_code code = gf_job_create(client, &spec, &job, error);
    if (code == GF_OK)
        read_job(job);
    gf_job_free(job);
    return code;
}

static gf_code call_describe(gf_client *client, gf_error *error)
{
    gf_job *job = NULL;
    gf_code code = gf_job_describe(client, "digits", NULL, CALL_MS, &job, error);
    if (code == GF_OK)
        read_job(job);
    gf_job_free(job);
    return code;
}

static gf_code call_list(gf_client *client, gf_error *error)
{
    gf_job_names *names = NULL;
    gf_code code = gf_job_list(client, CALL_MS, &names, error);
    if (code == GF_OK)
        read_names(names);
    gf_job_names_free(names);
    return code;
}

static gf_code call_pull(gf_client *client, gf_error *error)
{
    struct buffers b;
    gf_pull_result result;
    buffers_init(&b);
    gf_pull_args args = pull_args(&b);
    gf_code code = gf_pull(client, &args, &result, error);
    buffers_check(&b, code == GF_OK);
    buffers_free(&b);
    return code;
}

static gf_code call_push(gf_client *client, gf_error *error)
{
    gf_push_result result;
    gf_push_args args = push_args();
    return gf_push(client, &args, &result, error);
}

static gf_code call_both(gf_client *client, gf_error *error)
{
    struct buffers b;
    gf_pull_result pulled;
    gf_push_result result;
    buffers_init(&b);
    gf_push_args push = push_args();
    gf_pull_args pull = pull_args(&b);
    gf_code code = gf_push_pull(client, &push, &pull, &result, &pulled, error);
    buffers_check(&b, false);
    buffers_free(&b);
    return code;
}

/* -- Shared memory, or a body if the connection has none -- */

static gf_code call_view(gf_client *client, gf_error *error)
{
    gf_gradient gradients[BUFFERS];
    gf_pull_result result;
    gf_pull_args args = {.size = sizeof args,
                         .job = "digits",
                         .round = 3,
                         .gradients = gradients,
                         .n_gradients = BUFFERS,
                         .timeout_ms = CALL_MS,
                         .view = true};
    for (uint64_t i = 0; i < BUFFERS; i++)
        gradients[i] = (gf_gradient){.node = i, .bytes = sizes[i]};
    gf_code code = gf_pull(client, &args, &result, error);
    if (code != GF_OK)
        return code;
    unsigned sum = 0;
    for (size_t i = 0; i < BUFFERS; i++)
        for (size_t k = 0; k < sizes[i]; k++)
            sum += ((const uint8_t *)gradients[i].data)[k];
    must(sum <= 255 * (sizes[0] + sizes[2]) && result.view != NULL);
    gf_view_free(result.view);
    return code;
}

static gf_code call_push_buffer(gf_client *client, gf_error *error)
{
    gf_buffer *buffer;
    gf_push_args args = push_args();
    gf_tensor tensor = args.tensors[0];
    gf_code code = gf_buffer_new(client, sizeof pushed, &buffer, error);
    must(code == GF_OK);
    memcpy(gf_buffer_data(buffer), pushed, sizeof pushed);
    tensor.data = gf_buffer_data(buffer);
    args.tensors = &tensor;
    args.n_tensors = 1;
    code = gf_push(client, &args, NULL, error);
    gf_buffer_free(buffer);
    return code;
}

static gf_code call_ping(gf_client *client, gf_error *error)
{
    gf_server_info info;
    gf_code code = gf_ping(client, CALL_MS, &info, error);
    if (code == GF_OK)
        must(memchr(info.version, '\0', sizeof info.version) != NULL);
    return code;
}

static gf_code call_close(gf_client *client, gf_error *error)
{
    gf_round_state state;
    return gf_round_close(client, "digits", NULL, 3, CALL_MS, &state, error);
}

static gf_code call_delete(gf_client *client, gf_error *error)
{
    return gf_job_delete(client, "digits", NULL, CALL_MS, error);
}

static gf_code call_put(gf_client *client, gf_error *error)
{
    const gf_key_args args = {
        .size = sizeof args, .job = "digits", .key = "a", .timeout_ms = CALL_MS};
    return gf_put(client, &args, "1", false, error);
}

static gf_code call_read(gf_client *client, gf_error *error)
{
    const gf_key_args args = {.size = sizeof args, .job = "digits", .timeout_ms = CALL_MS};
    gf_keys *keys = NULL;
    gf_code code = gf_read(client, &args, &keys, error);
    for (size_t i = 0; code == GF_OK && i < keys->n; i++) {
        const gf_key *key = &keys->list[i];
        must(strlen(key->key) + strlen(key->value) < UINT32_MAX); /* reads each byte */
    }
    gf_keys_free(keys);
    return code;
}

static gf_code (*const calls[])(gf_client *client, gf_error *error) = {
    call_ping,  call_create, call_describe, call_list,        call_push, call_pull, call_both,
    call_close, call_delete, call_view,     call_push_buffer, call_put,  call_read,
};

static void run(gf_client *client, size_t which)
{
    gf_error error;
    gf_code (*call)(gf_client * client, gf_error * error) =
        calls[which % (sizeof calls / sizeof *calls)];
    /* A refused push or pull asks whether its job is spread, and may then begin again.
     * gf_buffer_new() asks the server, too. */
    const bool is_transfer =
        call == call_push || call == call_pull || call == call_both || call == call_view;
    const uint64_t most_ms = (call == call_push_buffer ? 4 : is_transfer ? 3 : 1) * CALL_MS;
    memset(&error, 0xA5, sizeof error);
    uint64_t before_ms = fake_peer_passed_ms();
    gf_code code = call(client, &error);
    must(fake_peer_passed_ms() - before_ms <= most_ms + SLACK_MS);
    must(memchr(error.message, '\0', sizeof error.message) != NULL);
    must(error.code == code && (code == GF_OK) == (error.message[0] == '\0'));
}

/* The fake server cannot read compressed sections, for which target_sections.c is there. */
int LLVMFuzzerInitialize(int *argc, char ***argv)
{
    (void)argc;
    (void)argv;
    return setenv("GRADFOLD_LOSSLESS", "off", 1);
}

int LLVMFuzzerTestOneInput(const uint8_t *data, size_t n)
{
    static const gf_options options = {
        .size = sizeof options, .connect_timeout_ms = CALL_MS, .call_timeout_ms = CALL_MS};
    struct span in = {data, n};
    uint8_t first = input_u8(&in);
    uint8_t second = input_u8(&in);
    gf_client *client = NULL;
    gf_error error;
    int lowest = dup(STDERR_FILENO);
    close(lowest);
    fake_peer_begin(in);
    gf_code code = gf_connect((first & 0x80) != 0 ? "unix:/fuzz" : "127.0.0.1:7433", &options,
                              &client, &error);
    must(fake_peer_passed_ms() <= CALL_MS + SLACK_MS);
    must((code == GF_OK) == (client != NULL));
    if (client != NULL) {
        run(client, first & 0x7F);
        run(client, second);
        gf_close(client);
    }
    fake_peer_end();
    int again = dup(STDERR_FILENO);
    close(again);
    must(again == lowest);
    return 0;
}
