/* Tests client/collectives/calls.c, collective.c, comm.c, engine.c, group.c, lanes.c, machine.c, plan.c, notices.c, shards.c,
 * client/collectives/transfer.c. */
/* The servers are real. Each rank is a thread, so that sanitizers see both sides of a mailbox. All
 * values are small integers, whose sums need no oracle but arithmetic. The machines of a trial have
 * different numbers of threads. */
#include <math.h>
#include <pthread.h>
#include <setjmp.h>
#include <stdarg.h>
#include <stddef.h>
#include <stdint.h>
#include <stdio.h>
#include <stdlib.h>
#include <string.h>
#include <unistd.h>

#include <cmocka.h>

#include "gradfold/communicator.h"
#include "gradfoldd.h"
#include "proxy.h"

enum {
    RANKS = 4,
    SERVERS = 3,
    KINDS = 6,
    IN_FLIGHT = 3
};

static struct gradfoldd servers[SERVERS];

/* -- Allocations that fail --------------------------------------------------------------------- */

static atomic_long allocations_left = -1; /* before one fails; negative: none fails */

static bool allocation_fails(void)
{
    return atomic_fetch_sub(&allocations_left, 1) == 0;
}

/* NOLINTBEGIN: the linker chooses these names */
void *__real_malloc(size_t bytes), *__real_calloc(size_t n, size_t bytes);
void *__wrap_malloc(size_t bytes), *__wrap_calloc(size_t n, size_t bytes);

void *__wrap_malloc(size_t bytes)
{
    return allocation_fails() ? NULL : __real_malloc(bytes);
}

void *__wrap_calloc(size_t n, size_t bytes)
{
    return allocation_fails() ? NULL : __real_calloc(n, bytes);
}

static float *new_floats(size_t count)
{
    return __real_calloc(count + 1, sizeof(float));
}
/* NOLINTEND */

/* -- Ranks ------------------------------------------------------------------------------------- */

struct trial {
    gf_code (*body)(gf_comm *comm, const struct trial *trial, uint32_t rank, gf_error *error);
    uint32_t machines[RANKS];
    const char *addresses[SERVERS]; /* NULL: that of the server */
    uint64_t seed;
    int collectives;
    uint32_t timeout_ms;
    char name[32];
    pthread_barrier_t *all_have_ended; /* NULL: a rank leaves at once */
    gf_error errors[RANKS];
};

struct rank_thread {
    struct trial *trial;
    uint32_t rank;
    pthread_t thread;
};

static void *run_rank(void *data)
{
    const struct rank_thread *me = data;
    struct trial *trial = me->trial;
    gf_error *error = &trial->errors[me->rank];
    gf_comm_rank ranks[RANKS];
    gf_comm_server shards[SERVERS];
    gf_comm *comm = NULL;
    for (uint32_t i = 0; i < RANKS; i++)
        ranks[i] = (gf_comm_rank){.machine = trial->machines[i], .id = i};
    for (uint32_t i = 0; i < SERVERS; i++)
        shards[i] = (gf_comm_server){trial->addresses[i] ? trial->addresses[i] : servers[i].address,
                                     NULL, i};
    const gf_comm_options options = {.size = sizeof options,
                                     .address = shards[0].address,
                                     .job = trial->name,
                                     .name = "all",
                                     .rank = me->rank,
                                     .world_size = RANKS,
                                     .ranks = ranks,
                                     .servers = shards,
                                     .n_servers = SERVERS,
                                     .connections = (uint32_t)(trial->seed % 2 * 3),
                                     .timeout_ms = trial->timeout_ms,
                                     .threads = 1 + (trial->seed + 3 + 3 * me->rank) % 4};
    if (gf_comm_init(&options, &comm, error) == GF_OK)
        error->code = trial->body(comm, trial, me->rank, error);
    if (trial->all_have_ended != NULL)
        pthread_barrier_wait(trial->all_have_ended);
    gf_comm_destroy(comm);
    return NULL;
}

static void run_trial(struct trial *trial)
{
    static int trials;
    struct rank_thread ranks[RANKS];
    snprintf(trial->name, sizeof trial->name, "trial-%d", trials++);
    for (uint32_t i = 0; i < RANKS; i++) {
        ranks[i] = (struct rank_thread){.trial = trial, .rank = i};
        assert_int_equal(pthread_create(&ranks[i].thread, NULL, run_rank, &ranks[i]), 0);
    }
    for (uint32_t i = 0; i < RANKS; i++)
        pthread_join(ranks[i].thread, NULL);
}

static void expect_outcome(const struct trial *trial, uint32_t rank, gf_code code, const char *text)
{
    const gf_error *error = &trial->errors[rank];
    if (error->code != code || strstr(error->message, text) == NULL)
        fail_msg("seed %d, rank %u: %s: %s", (int)trial->seed, rank, gf_code_name(error->code),
                 error->message);
}

static void expect_success(struct trial *trial)
{
    run_trial(trial);
    for (uint32_t rank = 0; rank < RANKS; rank++)
        expect_outcome(trial, rank, GF_OK, "");
}

/* Waits for a collective that has been submitted with this code. */
static gf_code complete(gf_code code, gf_collective **collective, gf_error *error)
{
    if (code != GF_OK)
        return code;
    code = gf_collective_wait(*collective, GF_NO_TIMEOUT, error);
    gf_collective_free(*collective);
    return code;
}

/* -- Generated collectives --------------------------------------------------------------------- */

struct generated {
    uint64_t kind, count, salt;
    uint32_t root;
    float *send, *recv; /* RANKS * count each */
    gf_collective *collective;
    gf_code submission;
};

static float input_of(const struct generated *call, uint64_t rank, uint64_t i)
{
    return (float)((call->salt + i * (2 * rank + 3)) % 1021 + 1024 * rank);
}

static float sum_of(const struct generated *call, uint64_t i)
{
    float sum = 0;
    for (uint64_t rank = 0; rank < RANKS; rank++)
        sum += input_of(call, rank, i);
    return sum;
}

/* The kinds are all-reduce, reduce-scatter, all-gather, all-to-all, broadcast and barrier. */
static gf_code submit_generated(gf_comm *comm, struct generated *call, gf_error *error)
{
    const uint64_t count = call->count, bytes = count * sizeof(float);
    const bool adds = call->kind <= 1;
    float *send = call->send, *recv = call->recv;
    gf_segment segments[RANKS * RANKS];
    size_t n = 0;
    if (call->kind == 0)
        segments[n++] = (gf_segment){GF_ALL_RANKS, GF_ALL_RANKS, count, send, recv};
    for (uint32_t rank = 0; rank < RANKS; rank++) {
        if (call->kind == 1)
            segments[n++] = (gf_segment){GF_ALL_RANKS, rank, count, send + rank * count, recv};
        if (call->kind == 2)
            segments[n++] = (gf_segment){rank, GF_ALL_RANKS, bytes, send, recv + rank * count};
        for (uint32_t to = 0; call->kind == 3 && to < RANKS; to++)
            segments[n++] = (gf_segment){rank, to, bytes, send + to * count, recv + rank * count};
    }
    if (call->kind == 4) {
        memcpy(recv, send, bytes);
        segments[n++] = (gf_segment){call->root, GF_ALL_RANKS, bytes, recv, recv};
    }
    return gf_exchange(comm, segments, n, adds ? GF_F32 : 0, adds ? GF_SUM : 0, NULL,
                       &call->collective, error);
}

/* Element i of `recv`, which has RANKS * count + 1 of them. */
static float expected_at(const struct generated *call, uint32_t rank, uint64_t i)
{
    const uint64_t count = call->count, part = count > 0 ? i / count : RANKS;
    if (call->kind == 2 && part < RANKS)
        return input_of(call, part, i % count);
    if (call->kind == 3 && part < RANKS)
        return input_of(call, part, rank * count + i % count);
    if (part > 0 || call->kind == 5)
        return 0;
    return call->kind == 4 ? input_of(call, call->root, i)
                           : sum_of(call, call->kind == 1 ? rank * count + i : i);
}

static void begin_generated(gf_comm *comm, uint32_t rank, uint64_t *random, struct generated *call,
                            gf_error *error)
{
    call->kind = random_below(random, KINDS);
    call->count = random_below(random, UINT64_C(1) << random_below(random, 19));
    call->salt = random_below(random, 1000);
    call->root = (uint32_t)random_below(random, RANKS);
    call->send = new_floats(RANKS * call->count);
    call->recv = new_floats(RANKS * call->count);
    for (uint64_t i = 0; i < RANKS * call->count; i++)
        call->send[i] = input_of(call, rank, i);
    call->submission = submit_generated(comm, call, error);
}

/* Returns GF_INTERNAL for a wrong result. */
static gf_code end_generated(uint32_t rank, struct generated *call, gf_error *error)
{
    gf_code code = complete(call->submission, &call->collective, error);
    for (uint64_t i = 0; code == GF_OK && i <= RANKS * call->count; i++)
        if (fabsf(call->recv[i] - expected_at(call, rank, i)) > 0 || isnan(call->recv[i]))
            code = GF_INTERNAL;
    free(call->send);
    free(call->recv);
    return code;
}

static gf_code generated_calls(gf_comm *comm, const struct trial *trial, uint32_t rank,
                               gf_error *error)
{
    struct generated calls[IN_FLIGHT];
    uint64_t random = trial->seed;
    gf_code code = GF_OK;
    int begun = 0;
    for (int ended = 0; ended < begun || begun == 0; ended++) {
        while (code == GF_OK && begun < trial->collectives && begun < ended + IN_FLIGHT) {
            struct generated *call = &calls[begun++ % IN_FLIGHT];
            begin_generated(comm, rank, &random, call, error);
            code = call->submission;
        }
        const gf_code outcome = end_generated(rank, &calls[ended % IN_FLIGHT], error);
        code = code == GF_OK || outcome == GF_INTERNAL ? outcome : code;
    }
    return code;
}

static void collectives_are_exact_on_any_machines(void **state)
{
    (void)state;
    const uint32_t layouts[][RANKS] = {{0, 1, 2, 3}, {0, 0, 0, 0}, {0, 1, 0, 2}, {2, 1, 1, 0}};
    for (uint64_t seed = 0; seed < 8; seed++) {
        struct trial trial = {.body = generated_calls, .seed = seed, .collectives = 40};
        memcpy(trial.machines, layouts[seed / 2], sizeof trial.machines);
        expect_success(&trial);
    }
}

static void collectives_are_exact_while_connections_are_cut_and_replayed(void **state)
{
    (void)state;
    static struct proxy proxies[SERVERS];
    unsigned long cuts = 0;
    for (uint64_t seed = 0; seed < 2; seed++) {
        struct trial trial = {generated_calls, {0, 1, 1, 2}, .seed = seed, .collectives = 20};
        for (uint64_t i = 0; i < SERVERS; i++) {
            assert_true(proxy_start(&proxies[i], servers[i].address, SERVERS * seed + i));
            trial.addresses[i] = proxies[i].address;
        }
        expect_success(&trial);
        for (size_t i = 0; i < SERVERS; i++) {
            proxy_stop(&proxies[i]);
            cuts += proxies[i].cuts;
        }
    }
    assert_true(cuts > 4);
}

/* -- Quantization ------------------------------------------------------------------------------ */

/* Each block has one large element, beside which the others round to 0 in a single step. */
static gf_code quantized_steps(gf_comm *comm, const struct trial *trial, uint32_t rank,
                               gf_error *error)
{
    const uint64_t count = 150001;
    const gf_bucket bucket = {"gradients", 0, GF_I8_BLOCK};
    float *values = new_floats(count), *sums = new_floats(count);
    gf_collective *made = NULL;
    gf_code code = GF_OK;
    for (int step = 0; step < trial->collectives && code == GF_OK; step++) {
        for (uint64_t i = 0; i < count; i++)
            values[i] = i % 64 == 0 ? 127 : (float)rank / 8;
        code = gf_all_reduce_quantized(comm, values, count, GF_F32, &bucket, NULL, &made, error);
        code = complete(code, &made, error);
        for (uint64_t i = 0; i < count; i++)
            sums[i] += values[i];
    }
    for (uint64_t i = 0; i < count && code == GF_OK; i++) {
        const float exact = (float)trial->collectives * (i % 64 == 0 ? 127 : 1.5f / 8);
        code = fabsf(sums[i] - exact) <= 1.01f ? GF_OK : GF_INTERNAL; /* twice half a step */
    }
    free(values);
    free(sums);
    return code;
}

static void error_feedback_loses_no_small_element(void **state)
{
    (void)state;
    expect_success(&(struct trial){quantized_steps, {0, 1, 1, 2}, .seed = 1, .collectives = 30});
}

/* -- Failures ---------------------------------------------------------------------------------- */

static gf_code both_kinds(gf_comm *comm, const struct trial *trial, uint32_t rank, gf_error *error)
{
    const gf_code code = generated_calls(comm, trial, rank, error);
    return code == GF_OK ? quantized_steps(comm, trial, rank, error) : code;
}

static void a_failed_allocation_gives_an_error_or_the_right_result(void **state)
{
    (void)state;
    int failures = 0;
    for (long left = 0; allocations_left < 0; left += 1 + left / 8) {
        struct trial trial = {both_kinds, {0, 1, 1, 2}, .collectives = 2, .timeout_ms = 300};
        allocations_left = left;
        run_trial(&trial);
        for (uint32_t rank = 0; rank < RANKS; rank++) {
            assert_int_not_equal(trial.errors[rank].code, GF_INTERNAL);
            failures += trial.errors[rank].code == GF_CLIENT_NO_MEMORY;
        }
    }
    allocations_left = -1;
    assert_true(failures > 10);
}

/* The rank with the number of the seed deviates: by another count, or by no call at all. */
static gf_code one_deviates(gf_comm *comm, const struct trial *trial, uint32_t rank,
                            gf_error *error)
{
    float values[2] = {0};
    gf_collective *made = NULL;
    const bool deviates = rank == trial->seed;
    if (deviates && trial->collectives == 0)
        return GF_OK;
    const gf_segment all = {GF_ALL_RANKS, GF_ALL_RANKS, deviates ? 1 : 2, values, values};
    const gf_code code = gf_exchange(comm, &all, 1, GF_F32, GF_SUM, NULL, &made, error);
    return complete(code, &made, error);
}

static void different_calls_fail_on_all_ranks(void **state)
{
    (void)state;
    for (uint64_t deviator = 0; deviator < RANKS; deviator++) {
        struct trial trial = {one_deviates, {0, 1, 1, 2}, .seed = deviator, .collectives = 1};
        run_trial(&trial);
        for (uint32_t rank = 0; rank < RANKS; rank++)
            expect_outcome(&trial, rank, GF_CONFLICT, "different calls in collective 1");
    }
}

static void a_rank_that_leaves_needs_no_timeout(void **state)
{
    (void)state;
    for (uint64_t deviator = 0; deviator < RANKS; deviator++) {
        struct trial trial = {one_deviates, {0, 1, 1, 2}, .seed = deviator};
        run_trial(&trial);
        for (uint32_t rank = 0; rank < RANKS; rank++)
            if (rank != deviator)
                expect_outcome(&trial, rank, GF_UNAVAILABLE, "has ended");
    }
}

static void a_timeout_names_the_missing_rank(void **state)
{
    (void)state;
    pthread_barrier_t ends;
    pthread_barrier_init(&ends, NULL, RANKS);
    struct trial trial = {
        one_deviates, {0, 1, 1, 2}, .seed = 3, .timeout_ms = 3000, .all_have_ended = &ends};
    run_trial(&trial);
    pthread_barrier_destroy(&ends);
    for (uint32_t rank = 0; rank < 3; rank++)
        expect_outcome(&trial, rank, GF_DEADLINE_EXCEEDED, "rank 3");
}

static int start_servers(void **state)
{
    (void)state;
    char socket[64];
    snprintf(socket, sizeof socket, "--unix=/tmp/gradfold-communicator-%d", (int)getpid());
    const char *const remote[] = {"--log-level=error", NULL};
    const char *const local[] = {"--log-level=error", socket, NULL}; /* which shares memory */
    for (size_t i = 0; i < SERVERS; i++)
        if (!gradfoldd_start(&servers[i], GRADFOLDD, false, i == SERVERS - 1 ? local : remote))
            return -1;
    return 0;
}

static int stop_servers(void **state)
{
    (void)state;
    int status = 0;
    for (size_t i = 0; i < SERVERS; i++)
        status |= gradfoldd_stop(&servers[i]);
    return status;
}

int main(void)
{
    const struct CMUnitTest tests[] = {
        cmocka_unit_test(collectives_are_exact_on_any_machines),
        cmocka_unit_test(collectives_are_exact_while_connections_are_cut_and_replayed),
        cmocka_unit_test(error_feedback_loses_no_small_element),
        cmocka_unit_test(a_failed_allocation_gives_an_error_or_the_right_result),
        cmocka_unit_test(different_calls_fail_on_all_ranks),
        cmocka_unit_test(a_rank_that_leaves_needs_no_timeout),
        cmocka_unit_test(a_timeout_names_the_missing_rank),
    };
    return cmocka_run_group_tests(tests, start_servers, stop_servers);
}
