#include "fixture.h"

#include "core/rounds/memory.h"

static const uint64_t shape4[] = {4};
static const uint64_t shape2[] = {2};
static const uint64_t shape3[] = {3};

int setup(void **state)
{
    static struct fixture f;
    f = (struct fixture){
        .nodes = {{"w", DTYPE_F32, shape4, 1, .requires_grad = true},
                  {"b", DTYPE_I32, shape2, 1, .requires_grad = true},
                  {"frozen", DTYPE_F32, shape3, 1, .requires_grad = false}},
        .spec = {.job = "job", .name = "", .n_nodes = NODES, .rules = rig_rules(2)}};
    f.spec.nodes = f.nodes;
    struct core_config config = rig_config();
    *state = &f;
    return rig_init(&f.rig, &config) ? 0 : -1;
}

int setup_job(void **state)
{
    if (setup(state) != 0)
        return -1;
    struct fixture *f = *state;
    rig_create(&f->rig, 0, &f->spec);
    return 0;
}

int teardown(void **state)
{
    struct fixture *f = *state;
    rig_free(&f->rig);
    return 0;
}

struct push_offer *offer_w(uint32_t worker, uint64_t sequence, bool final)
{
    static const struct contribution w = {
        .node = W, .dtype = DTYPE_F32, .shape = shape4, .ndim = 1};
    static struct push_offer offer;
    offer = (struct push_offer){.job = "job",
                                .worker = worker,
                                .sequence = sequence,
                                .weight = 1,
                                .final = final,
                                .contributions = &w,
                                .n_contributions = 1,
                                .body_bytes = 16};
    return &offer;
}

struct push_offer *offer_empty(uint32_t worker, uint64_t sequence, bool final)
{
    struct push_offer *offer = offer_w(worker, sequence, final);
    offer->n_contributions = 0;
    offer->body_bytes = 0;
    return offer;
}

struct rig_reply *push_w(struct fixture *f, uint32_t worker, uint64_t sequence, float v, bool final)
{
    float body[4] = {v, v, v, v};
    rig_forget(&f->rig);
    rig_push(&f->rig, (int)worker, offer_w(worker, sequence, final), body);
    return &f->rig.replies[0];
}

struct rig_reply *push_final(struct fixture *f, uint32_t worker)
{
    rig_forget(&f->rig);
    rig_push(&f->rig, (int)worker, offer_empty(worker, UINT64_MAX, true), NULL);
    return &f->rig.replies[0];
}

void take_memory(struct fixture *f, uint64_t left_bytes)
{
    static const struct node_spec node = {
        "frozen", DTYPE_F32, shape3, 1, false, 0, false, false, .rounding = ROUNDING_OFF};
    struct part_spec spec = {
        .job = "greedy", .name = "", .nodes = &node, .n_nodes = 1, .rules = rig_rules(2)};
    struct draft draft;
    spec.rules.quorum = 1; /* so the part reserves all its round_bytes */
    core_draft(&spec, &draft);
    spec.round_bytes = core_memory_left(f->rig.core) - left_bytes -
                       reservation_bytes(draft.part, &draft.part->needs);
    draft_free(&draft);
    const struct event event = {
        .kind = EVENT_CREATE_JOB, .peer = &f->rig.peers[RIG_PEERS - 1], .spec = &spec};
    rig_step(&f->rig, event);
    assert_code(rig_last(&f->rig), CODE_OK);
}

struct rig_reply *pull_round(struct fixture *f, uint64_t round)
{
    struct pull_offer ask = {.job = "job", .has_round = true, .round = round};
    rig_forget(&f->rig);
    rig_pull(&f->rig, 0, &ask);
    return rig_last(&f->rig);
}

float sum_w(const struct rig_reply *reply)
{
    float v;
    memcpy(&v, reply->sums, sizeof v);
    return v;
}
