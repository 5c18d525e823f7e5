/* Tests node_runs.c, batch.c. */
/* Small nodes are folded as runs, and each node still gets its own sum, norm and error. */
#include <stdatomic.h>

#include "core/rounds/jobs.h"
#include "fixture.h"
#include "random.h"

enum {
    SMALL_NODES = 100,
    ELEMENTS_MAX = 60,
    BYTES_MAX = SMALL_NODES * (ELEMENTS_MAX + 1) * 4,
    WORKERS = 2
};

/* A push, both as a body and in shared memory. */
struct drawn_push {
    struct push_offer offer;
    struct contribution contributions[SMALL_NODES];
    struct source sources[SMALL_NODES];
    struct mapping mapping;
    unsigned char body[BYTES_MAX];
    unsigned char shared[BYTES_MAX];
};

struct small_job {
    struct rig rig;
    struct random random;
    uint64_t odds; /* one in so many nodes and tensors is irregular; 0: none */
    bool may_overflow;
    struct node_spec nodes[SMALL_NODES];
    uint64_t shapes[SMALL_NODES];
    int64_t sums[SMALL_NODES][ELEMENTS_MAX];
    uint32_t counts[SMALL_NODES];
    struct drawn_push pushes[WORKERS];
};

static bool is_irregular(struct small_job *j)
{
    return j->odds > 0 && random_one_in(&j->random, j->odds);
}

static struct small_job *begin_job(uint64_t seed, uint64_t odds, uint32_t expected)
{
    static struct small_job job;
    struct small_job *j = memset(&job, 0, sizeof job);
    struct core_config config = rig_config();
    config.share_bytes_min = 16;
    j->random = random_seeded(seed);
    j->odds = odds;
    bool is_integer = random_one_in(&j->random, 2);
    for (size_t i = 0; i < SMALL_NODES; i++) {
        is_integer ^= is_irregular(j);
        j->shapes[i] = odds == 0 ? 16 : random_below(&j->random, ELEMENTS_MAX + 1);
        j->nodes[i] = (struct node_spec){.name = "",
                                         .dtype = is_integer ? DTYPE_I32 : DTYPE_F32,
                                         .shape = &j->shapes[i],
                                         .ndim = 1,
                                         .requires_grad = seed % 4 != 0 || !is_irregular(j)};
        j->nodes[i].expected = j->nodes[i].requires_grad ? expected : 0;
    }
    assert_true(rig_init(&j->rig, &config));
    rig_create(&j->rig, 0,
               &(struct part_spec){.job = "job",
                                   .name = "",
                                   .nodes = j->nodes,
                                   .n_nodes = SMALL_NODES,
                                   .rules = rig_rules(WORKERS)});
    assert_code(rig_last(&j->rig), CODE_OK);
    return j;
}

/* Writes the elements of a tensor, and adds them to the expected sums. Returns their bytes. */
static size_t draw_tensor(struct small_job *j, const struct contribution *c, uint32_t weight,
                          unsigned char *to)
{
    const size_t size = dtype_size((enum dtype)c->dtype);
    const bool is_huge = j->may_overflow && c->dtype == DTYPE_I32 && is_irregular(j);
    for (size_t i = 0; i < c->shape[0]; i++) {
        const int32_t value = is_huge ? INT32_MAX : random_from(&j->random, -100, 100);
        const float real = (float)value;
        const unsigned char *bits =
            c->dtype == DTYPE_I32 ? (const void *)&value : (const void *)&real;
        memcpy(to + i * size, bits + 4 - size, size); /* bf16 is the upper half of f32 */
        j->sums[c->node][i] += (int64_t)value * weight;
    }
    j->counts[c->node]++;
    return c->shape[0] * size;
}

/* Irregular tensors are for another node, have a narrower dtype, or follow a gap in shared memory. */
static void draw_push(struct small_job *j, uint32_t worker, uint64_t sequence, bool final)
{
    struct drawn_push *p = &j->pushes[worker];
    const uint32_t weight = 1 + (uint32_t)random_below(&j->random, 2);
    uint64_t offset = 0;
    bool is_narrow = false;
    p->offer = (struct push_offer){.job = "job",
                                   .has_round = true,
                                   .worker = worker,
                                   .sequence = sequence,
                                   .weight = weight,
                                   .final = final,
                                   .contributions = p->contributions,
                                   .n_contributions = SMALL_NODES};
    p->mapping = (struct mapping){.data = p->shared, .bytes = sizeof p->shared, .refs = 1};
    for (size_t i = 0; i < SMALL_NODES; i++) {
        const bool is_moved =
            j->nodes[i].requires_grad && j->nodes[i].expected == 0 && is_irregular(j);
        const size_t node = is_moved ? random_below(&j->random, SMALL_NODES) : i;
        const int dtype = j->nodes[node].dtype;
        unsigned char *data = p->body + p->offer.body_bytes;
        is_narrow ^= is_irregular(j);
        p->contributions[i] = (struct contribution){
            node, is_narrow && dtype == DTYPE_F32 ? DTYPE_BF16 : dtype, &j->shapes[node], 1};
        const size_t bytes = draw_tensor(j, &p->contributions[i], weight, data);
        offset += is_irregular(j) ? 4 : 0;
        p->sources[i] = (struct source){.mapping = &p->mapping, .buffer = 1, .offset = offset};
        memcpy(p->shared + offset, data, bytes);
        offset += bytes;
        p->offer.body_bytes += bytes;
    }
}

static void send_body(struct small_job *j, uint32_t worker)
{
    rig_push(&j->rig, (int)worker, &j->pushes[worker].offer, j->pushes[worker].body);
}

static void send_shared(struct small_job *j, uint32_t worker)
{
    struct push_offer offer = j->pushes[worker].offer;
    offer.body_bytes = 0;
    offer.sources = j->pushes[worker].sources;
    rig_offer(&j->rig, (int)worker, &offer);
}

static void send_finals(struct small_job *j, bool is_shared)
{
    for (uint32_t worker = 0; worker < WORKERS; worker++) {
        draw_push(j, worker, 9, true);
        (is_shared ? send_shared : send_body)(j, worker);
    }
    rig_advance(&j->rig, IN_PLACE_WAIT_MS); /* a push with a frozen node is not folded in place */
    for (int worker = 0; worker < WORKERS; worker++)
        if (j->rig.peers[worker].intake.state == INTAKE_GRANTED)
            rig_copy(&j->rig, worker);
}

static void check_node(struct small_job *j, uint64_t node)
{
    const struct pull_offer ask = {.job = "job", .has_round = true, .nodes = &node, .n_nodes = 1};
    bool is_out_of_range = false;
    for (size_t i = 0; i < j->shapes[node]; i++)
        is_out_of_range |= j->sums[node][i] > INT32_MAX;
    rig_forget(&j->rig);
    rig_pull(&j->rig, 2, &ask);
    const struct rig_reply *reply = rig_last(&j->rig);
    assert_code(reply, is_out_of_range ? CODE_OUT_OF_RANGE : CODE_OK);
    if (is_out_of_range)
        return;
    assert_int_equal(reply->contributions[0], j->counts[node]);
    for (size_t i = 0; i < j->shapes[node]; i++) {
        const int32_t integer = (int32_t)j->sums[node][i];
        const float real = (float)integer;
        const bool is_integer = j->nodes[node].dtype == DTYPE_I32;
        assert_memory_equal(reply->sums + 4 * i,
                            is_integer ? (const void *)&integer : (const void *)&real, 4);
    }
}

static void check_norm(const struct small_job *j, const struct round *round, size_t node)
{
    double squares = 0;
    for (size_t i = 0; i < j->shapes[node] && j->nodes[node].dtype == DTYPE_F32; i++)
        squares += (double)(j->sums[node][i] * j->sums[node][i]);
    assert_exactly(round->results->nodes[node].squares, squares);
}

/* A final push that is repeated as a body is a duplicate only if the fold has hashed it right. */
static void check_and_end_job(struct small_job *j)
{
    const struct part *part = job_main_part(core_find_job(j->rig.core, "job"));
    for (uint64_t node = 0; node < SMALL_NODES; node++) {
        if (!j->nodes[node].requires_grad)
            continue;
        check_node(j, node);
        check_norm(j, round_find(part, 0), node);
    }
    for (uint32_t worker = 0; worker < WORKERS; worker++) {
        send_body(j, worker);
        assert_int_equal(rig_last(&j->rig)->verdict, VERDICT_DUPLICATE);
        assert_int_equal(atomic_load(&j->pushes[worker].mapping.refs), 1);
    }
    rig_free(&j->rig);
}

static void regular_nodes_are_folded_a_block_at_a_time(void **state)
{
    (void)state;
    for (int is_shared = 0; is_shared <= 1; is_shared++) {
        struct small_job *j = begin_job(1, 0, 0);
        j->rig.hold_folds = true;
        send_finals(j, is_shared);
        const struct batch *batch = list_entry(j->rig.folds.next, struct action, link)->task->batch;
        assert_int_equal(batch->purpose, is_shared ? BATCH_IN_PLACE : BATCH_CLOSE);
        assert_int_equal(batch->n_items, fold_blocks(SMALL_NODES * 16));
        rig_run_folds(&j->rig);
        check_and_end_job(j);
    }
}

static void each_node_of_a_run_gets_its_own_result(void **state)
{
    (void)state;
    for (uint64_t seed = 0; seed < 400; seed++) {
        const bool has_expected = seed % 7 == 0;
        struct small_job *j = begin_job(seed, 5 + seed % 50, has_expected ? WORKERS : 0);
        j->may_overflow = seed % 3 == 0;
        const uint64_t n_staged = has_expected ? 0 : random_below(&j->random, 3);
        for (uint64_t sequence = 1; sequence <= n_staged; sequence++) {
            draw_push(j, sequence % WORKERS, sequence, false);
            send_body(j, sequence % WORKERS);
        }
        send_finals(j, random_one_in(&j->random, 2));
        check_and_end_job(j);
    }
}

static void a_run_wakes_the_pulls_of_all_its_nodes(void **state)
{
    (void)state;
    const uint64_t node = 5;
    struct small_job *j = begin_job(1, 0, 1);
    rig_forget(&j->rig);
    rig_pull(&j->rig, 2,
             &(struct pull_offer){
                 .job = "job", .has_round = true, .nodes = &node, .n_nodes = 1, .wait_ms = 1000});
    assert_int_equal(j->rig.n_replies, 0);
    draw_push(j, 0, 1, false);
    send_body(j, 0);
    assert_int_equal(rig_last(&j->rig)->request, EVENT_PULL);
    assert_int_equal(rig_last(&j->rig)->contributions[0], 1);
    rig_free(&j->rig);
}

int main(void)
{
    const struct CMUnitTest tests[] = {
        cmocka_unit_test(regular_nodes_are_folded_a_block_at_a_time),
        cmocka_unit_test(each_node_of_a_run_gets_its_own_result),
        cmocka_unit_test(a_run_wakes_the_pulls_of_all_its_nodes),
    };
    return cmocka_run_group_tests(tests, NULL, NULL);
}
