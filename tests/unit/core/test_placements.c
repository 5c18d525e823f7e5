/* Tests placements.c. */
/* How many means a placement keeps, and what a new one inherits. The jobs only reserve memory, and
 * never get a tensor. */
#include "core/elastic/elastic_job.h"
#include "core/state.h"
#include "fixture.h"

enum {
    MICROBATCHES = 16,
    /* How client/elastic/job/layout.c and packed_state.c divide a large model. */
    CHUNKS = 500,
    SLICES_IN_CHUNK = 32,
    SLICES = CHUNKS * SLICES_IN_CHUNK,
    BLOB_BYTES = 256 << 10,
    /* Two checkpoints exist at once. With AdamW, each has three times the bytes of the weights. */
    CHECKPOINT_MODELS = 2 * 3
};

#define MILLION          UINT64_C(1000000)
#define JOB_MEMORY_BYTES ((UINT64_C(20) << 30) / 16 * 15) /* with --memory 20G */

struct large_job {
    struct rig rig;
    enum dtype dtype;
    uint64_t parameters, model_bytes;
};

static const struct elastic_job *elastic_of(const struct large_job *job)
{
    return core_find_job(job->rig.core, "job")->elastic;
}

/* lost_placement: one that the worker cannot use any more; 0: none */
static void claim_first_step(struct large_job *job, uint64_t lost_placement)
{
    const struct claim_offer claim = {.job = "job",
                                      .name = "worker",
                                      .want = WANT_STEP,
                                      .state = {.is_known = true, .hash = 1},
                                      .placing.placement = lost_placement,
                                      .placing.is_placement_invalid = lost_placement != 0,
                                      .placing.mean_bytes = job->model_bytes,
                                      .placing.chunks = CHUNKS};
    rig_step(&job->rig, (struct event){.kind = EVENT_CLAIM,
                                       .peer = &job->rig.peers[0],
                                       .request_id = ++job->rig.next_id,
                                       .claim = &claim});
    assert_code(rig_last(&job->rig), CODE_OK);
}

static void begin_job(struct large_job *job, enum dtype dtype, uint64_t parameters)
{
    const struct part_spec spec = {.job = "job",
                                   .name = CHECKPOINT_PART,
                                   .is_elastic = true,
                                   .internal = true,
                                   .run = 1, /* has begun elsewhere, so it needs no first state */
                                   .rules = rig_rules(1),
                                   .has_elastic_spec = true,
                                   .elastic_spec = {.microbatches = MICROBATCHES, .settings = ""}};
    struct core_config config = rig_config_of(JOB_MEMORY_BYTES);
    config.records = true;
    *job = (struct large_job){
        .dtype = dtype, .parameters = parameters, .model_bytes = parameters * dtype_size(dtype)};
    assert_true(rig_init(&job->rig, &config));
    rig_create(&job->rig, 0, &spec);
    claim_first_step(job, 0);
}

static struct rig_reply *create_means(struct large_job *job)
{
    static struct node_spec nodes[SLICES];
    static uint32_t chunks[CHUNKS];
    const struct elastic_job *elastic = elastic_of(job);
    const uint64_t shape[] = {job->parameters / SLICES};
    struct part_spec spec = {.job = "job",
                             .name = "",
                             .is_elastic = true,
                             .nodes = nodes,
                             .n_nodes = SLICES,
                             .rules = rig_rules(MICROBATCHES),
                             .chunks = chunks,
                             .n_chunks = CHUNKS,
                             .placement = {.id = elastic->placement.id, .run = elastic->part->uid}};
    for (size_t i = 0; i < SLICES; i++)
        nodes[i] = (struct node_spec){"", job->dtype, shape, 1, .requires_grad = true};
    for (size_t i = 0; i < CHUNKS; i++)
        chunks[i] = SLICES_IN_CHUNK;
    spec.rules.reduction = REDUCTION_MEAN;
    spec.rules.retain_rounds = elastic->placement.kept_means;
    rig_create(&job->rig, 0, &spec);
    return rig_last(&job->rig);
}

static struct rig_reply *list_checkpoints(struct large_job *job)
{
    static struct blob_name names[LIMIT_BLOBS];
    const size_t n = CHECKPOINT_MODELS * job->model_bytes / BLOB_BYTES;
    const struct save_offer save = {"job", 0, 1, names, n, NULL};
    for (size_t i = 0; i < n; i++)
        names[i] = (struct blob_name){.hash = i, .bytes = BLOB_BYTES};
    rig_step(&job->rig,
             (struct event){.kind = EVENT_SAVE, .peer = &job->rig.peers[0], .save = &save});
    return rig_last(&job->rig);
}

/* Returns the means that the admitted job keeps. */
static uint32_t admit(enum dtype dtype, uint64_t parameters)
{
    static struct large_job job;
    begin_job(&job, dtype, parameters);
    assert_code(create_means(&job), CODE_OK);
    assert_code(list_checkpoints(&job), CODE_OK);
    assert_in_range(core_memory_used(job.rig.core), 0, JOB_MEMORY_BYTES);
    const uint32_t kept_means = elastic_of(&job)->placement.kept_means;
    rig_free(&job.rig);
    return kept_means;
}

static void a_larger_model_keeps_fewer_means_and_is_admitted(void **state)
{
    (void)state;
    assert_int_equal(admit(DTYPE_F32, 10 * MILLION), 16);
    assert_int_equal(admit(DTYPE_F32, 300 * MILLION), 5);
    assert_int_equal(admit(DTYPE_F32, 810 * MILLION), 2); /* 24.9 bytes for a parameter */
    /* These sizes just get a further mean, so they leave the least room. */
    assert_int_equal(admit(DTYPE_BF16, 838 * MILLION), 5);
    assert_int_equal(admit(DTYPE_BF16, 1006 * MILLION), 3);
    assert_int_equal(admit(DTYPE_BF16, 1118 * MILLION), 2);
}

static void a_model_is_refused_if_its_fewest_means_do_not_fit(void **state)
{
    static struct large_job job;
    (void)state;
    begin_job(&job, DTYPE_F32, 920 * MILLION);
    assert_code(create_means(&job), CODE_RESOURCE_EXHAUSTED);
    rig_free(&job.rig);
}

static void a_new_placement_counts_on_the_memory_of_the_old_one(void **state)
{
    static struct large_job job;
    (void)state;
    begin_job(&job, DTYPE_F32, 300 * MILLION);
    assert_code(create_means(&job), CODE_OK);
    const struct coordination old = elastic_of(&job)->placement;
    claim_first_step(&job, old.id);
    assert_int_not_equal(elastic_of(&job)->placement.id, old.id);
    assert_int_equal(elastic_of(&job)->placement.kept_means, old.kept_means);
    assert_code(create_means(&job), CODE_OK);
    rig_free(&job.rig);
}

/* The coordinator has named its successor. A worker that only wants to save its result then causes a
 * new placement. That must keep the successor, so that all workers move to the same server. */
static void a_new_placement_keeps_the_successor(void **state)
{
    static struct large_job job;
    const struct claim_offer claim = {.job = "job",
                                      .name = "late",
                                      .step = 1,
                                      .want = WANT_RESULT,
                                      .state = {.is_known = true, .hash = 2},
                                      .placing.chunks = CHUNKS};
    (void)state;
    begin_job(&job, DTYPE_F32, 10 * MILLION);
    struct coordination *placement = &core_find_job(job.rig.core, "job")->elastic->placement;
    const uint64_t old_id = placement->id;
    placement->successor = 7;
    placement->successor_ms = job.rig.now_ms;
    rig_step(&job.rig,
             (struct event){.kind = EVENT_CLAIM, .peer = &job.rig.peers[1], .claim = &claim});
    assert_int_not_equal(placement->id, old_id);
    assert_int_equal(placement->successor, 7);
    rig_free(&job.rig);
}

int main(void)
{
    const struct CMUnitTest tests[] = {
        cmocka_unit_test(a_larger_model_keeps_fewer_means_and_is_admitted),
        cmocka_unit_test(a_model_is_refused_if_its_fewest_means_do_not_fit),
        cmocka_unit_test(a_new_placement_counts_on_the_memory_of_the_old_one),
        cmocka_unit_test(a_new_placement_keeps_the_successor),
    };
    return cmocka_run_group_tests_name("placements", tests, NULL, NULL);
}
