/* NULL for an array is an error in each public function. Uses the server of `gradfoldd --run`. */
#include <setjmp.h>
#include <stdarg.h>
#include <stddef.h>
#include <stdint.h>
#include <string.h>

#include <cmocka.h>

#include "gradfold/communicator.h"
#include "gradfold/elastic.h"
#include "gradfold/member.h"

#define assert_refused(call) assert_int_equal(call, GF_INVALID_ARGUMENT)

static float weight;
static const gf_array weights = {.name = "weight", .dtype = GF_F32, .data = &weight};
static const gf_array gradient = {.name = "gradient", .dtype = GF_F32};
static const gf_array without_shape = {.name = "a", .dtype = GF_F32, .ndim = 1, .data = &weight};

static gf_loop_args loop_args(const char *job)
{
    return (gf_loop_args){.size = sizeof(gf_loop_args),
                          .job = job,
                          .microbatches = 1,
                          .gradients = &gradient,
                          .n_gradients = 1,
                          .state = {&weights, 1, NULL},
                          .no_determinism_check = true};
}

/* Returns a loop that waits for the push of micro-batch 0. */
static gf_loop *computing_loop(const char *job)
{
    const gf_loop_args args = loop_args(job);
    gf_loop *loop = NULL;
    assert_int_equal(gf_loop_open(NULL, &args, &loop, NULL), GF_OK);
    assert_true(gf_loop_next_step(loop, 1, &(uint64_t){0}));
    assert_true(gf_loop_next_microbatch(loop, &(uint32_t){0}));
    return loop;
}

static gf_loop *updating_loop(const char *job)
{
    gf_loop *loop = computing_loop(job);
    assert_true(gf_loop_push(loop, 0, (const void *[]){&weight}, NULL, 1));
    assert_false(gf_loop_next_microbatch(loop, &(uint32_t){0}));
    return loop;
}

static void close_failed_loop(gf_loop *loop, const char *words)
{
    gf_error error;
    assert_refused(gf_loop_error(loop, &error));
    assert_non_null(strstr(error.message, words));
    gf_loop_close(loop);
}

static void a_loop_refuses_null_for_its_means(void **state)
{
    (void)state;
    gf_loop *loop = updating_loop("mean");
    assert_false(gf_loop_mean(loop, (void *[]){NULL}));
    close_failed_loop(loop, "NULL as the memory for 'gradient'");
    loop = updating_loop("means");
    assert_false(gf_loop_mean(loop, NULL));
    close_failed_loop(loop, "gf_loop_mean()");
    loop = computing_loop("memory");
    gf_loop_set_mean_memory(loop, (void *[]){NULL});
    close_failed_loop(loop, "gf_loop_set_mean_memory()");
}

static void a_loop_refuses_null_for_its_gradients(void **state)
{
    (void)state;
    gf_loop *loop = computing_loop("push");
    assert_false(gf_loop_push(loop, 0, NULL, NULL, 1));
    close_failed_loop(loop, "NULL for its gradients");
    loop = computing_loop("pieces");
    assert_false(gf_loop_add_pieces(loop, 0, NULL, 1, 1));
    close_failed_loop(loop, "NULL for its pieces");
    loop = computing_loop("piece");
    assert_false(gf_loop_add_pieces(loop, 0, &(gf_piece){.bytes = sizeof weight}, 1, 1));
    close_failed_loop(loop, "pieces");
    loop = computing_loop("skipped");
    assert_true(gf_loop_push(loop, 0, NULL, NULL, 0));
    gf_loop_close(loop);
}

static bool get_state(void *context, gf_state *state)
{
    *state = *(const gf_state *)context;
    return true;
}

static bool set_state(void *context, const gf_state *state)
{
    (void)context;
    (void)state;
    return true;
}

static void a_state_needs_its_arrays(void **state)
{
    gf_state wrong[] = {{NULL, 1, NULL}, {&gradient, 1, NULL}, {&without_shape, 1, NULL}};
    gf_client *client = NULL;
    gf_loop *loop = NULL;
    (void)state;
    assert_int_equal(gf_connect(NULL, NULL, &client, NULL), GF_OK);
    for (size_t i = 0; i < sizeof wrong / sizeof *wrong; i++) {
        gf_loop_args args = loop_args("state");
        args.state = wrong[i];
        assert_refused(gf_loop_open(client, &args, &loop, NULL));
        args.get_state = get_state;
        args.set_state = set_state;
        args.context = &wrong[i];
        assert_refused(gf_loop_open(client, &args, &loop, NULL));
        assert_refused(gf_checkpoint_import(client, "state", &(gf_checkpoint){0, wrong[i]}, NULL));
    }
    assert_refused(gf_checkpoint_import(client, "state", NULL, NULL));
    gf_close(client);
}

static void a_push_and_a_pull_need_their_arrays(void **state)
{
    const gf_tensor tensors[] = {{.dtype = GF_F32}, {.dtype = GF_F32, .ndim = 1, .data = &weight}};
    const gf_push_args pushes[] = {
        {.size = sizeof *pushes, .job = "sum", .n_tensors = 1},
        {.size = sizeof *pushes, .job = "sum", .n_scalars = 1},
        {.size = sizeof *pushes, .job = "sum", .tensors = &tensors[0], .n_tensors = 1},
        {.size = sizeof *pushes, .job = "sum", .tensors = &tensors[1], .n_tensors = 1}};
    gf_pull_args pull = {.size = sizeof pull, .job = "sum", .n_gradients = 1};
    gf_client *client = NULL;
    (void)state;
    assert_int_equal(gf_connect(NULL, NULL, &client, NULL), GF_OK);
    for (size_t i = 0; i < sizeof pushes / sizeof *pushes; i++)
        assert_refused(gf_push(client, &pushes[i], NULL, NULL));
    assert_refused(gf_pull(client, &pull, NULL, NULL));
    pull.gradients = &(gf_gradient){.bytes = sizeof weight};
    assert_refused(gf_pull(client, &pull, NULL, NULL));
    gf_job_args spec = {.size = sizeof spec, .name = "sum", .world_size = 1, .n_nodes = 1};
    assert_refused(gf_job_create(client, &spec, NULL, NULL));
    spec.nodes = &(gf_node){.name = "weight", .dtype = GF_F32, .ndim = 1};
    assert_refused(gf_job_create(client, &spec, NULL, NULL));
    gf_close(client);
}

static void a_collective_needs_its_data_but_may_drop_its_result(void **state)
{
    gf_comm_options options = {
        .size = sizeof options, .job = "ranks", .name = "all", .world_size = 1, .n_servers = 1};
    gf_comm *comm = NULL;
    gf_collective *made = NULL;
    (void)state;
    assert_refused(gf_comm_init(&options, &comm, NULL));
    options.n_servers = 0;
    assert_int_equal(gf_comm_init(&options, &comm, NULL), GF_OK);
    const gf_segment sum = {GF_ALL_RANKS, GF_ALL_RANKS, 1, NULL, &weight};
    const gf_segment move = {0, GF_ALL_RANKS, sizeof weight, NULL, &weight};
    const gf_segment dropped = {GF_ALL_RANKS, GF_ALL_RANKS, 1, &weight, NULL};
    assert_refused(gf_exchange(comm, &sum, 1, GF_F32, GF_SUM, NULL, &made, NULL));
    assert_refused(gf_exchange(comm, &move, 1, 0, 0, NULL, &made, NULL));
    assert_refused(gf_exchange(comm, NULL, 1, GF_F32, GF_SUM, NULL, &made, NULL));
    gf_comm_missing(comm, NULL, 10);
    assert_int_equal(gf_exchange(comm, &dropped, 1, GF_F32, GF_SUM, NULL, &made, NULL), GF_OK);
    assert_int_equal(gf_collective_wait(made, GF_NO_TIMEOUT, NULL), GF_OK);
    gf_collective_free(made);
    gf_comm_destroy(comm);
}

static void the_other_functions_need_their_arrays(void **state)
{
    const gf_member_args args = {
        .size = sizeof args, .job = "members", .servers = "127.0.0.1:1", .n_known = 1};
    gf_member *member = NULL;
    char memory[16] = "";
    (void)state;
    assert_false(gf_quantize(GF_BF16, NULL, 1, NULL, memory));
    assert_false(gf_quantize(GF_BF16, &weight, 1, NULL, NULL));
    assert_false(gf_dequantize(GF_BF16, NULL, 1, &weight));
    assert_false(gf_dequantize(GF_BF16, memory, 1, NULL));
    assert_true(gf_quantize(GF_BF16, NULL, 0, NULL, NULL));
    assert_refused(gf_op_wait_any(NULL, 1, &(size_t){0}, NULL));
    assert_refused(gf_token_narrow(NULL, "job=a", memory, sizeof memory, NULL));
    assert_refused(gf_member_open(&args, &member, NULL));
}

int main(void)
{
    const struct CMUnitTest tests[] = {
        cmocka_unit_test(a_loop_refuses_null_for_its_means),
        cmocka_unit_test(a_loop_refuses_null_for_its_gradients),
        cmocka_unit_test(a_state_needs_its_arrays),
        cmocka_unit_test(a_push_and_a_pull_need_their_arrays),
        cmocka_unit_test(a_collective_needs_its_data_but_may_drop_its_result),
        cmocka_unit_test(the_other_functions_need_their_arrays),
    };
    return cmocka_run_group_tests_name("client: NULL arrays", tests, NULL, NULL);
}
