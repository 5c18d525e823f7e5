/* The clients of a rig, and the tensors that they push. */
#include <stdio.h>
#include <string.h>

#include "plan.h"
#include "rig.h"

enum {
    LARGE_ELEMENTS = 1 << 18, /* elements of a vector */
    RESULT_BYTES = 4 << 20,
};

/* Static, so that a run allocates no memory for them. */
static float vectors[RIG_PUSHES][LARGE_ELEMENTS];
static double wide[RIG_PUSHES][RIG_PUSHES];
static int64_t longs[RIG_PUSHES][RIG_PUSHES];
static uint16_t halves[RIG_PUSHES][RIG_PUSHES];
static gf_tensor tensors[RIG_PUSHES][RIG_NODES];
static gf_gradient buffers[2][RIG_NODES];
static unsigned char results[2][RESULT_BYTES];

void rig_make_vectors(void)
{
    for (int i = 0; i < RIG_PUSHES; i++) {
        vectors[i][i] = 1;
        wide[i][i] = 1;
        longs[i][i] = 1;
        halves[i][i] = 0x3c00; /* 1 as binary16 */
    }
}

gf_code rig_connect(struct rig *rig, int i, const char *host)
{
    char text[300];
    const char *port = strrchr(rig->address.text, ':');
    const gf_options options = {.size = sizeof options,
                                .connect_timeout_ms = rig->timeout_ms,
                                .call_timeout_ms = rig->timeout_ms,
                                .retry_min_ms = 1,
                                .retry_max_ms = 8,
                                .name = "sweep"};
    snprintf(text, sizeof text, "%s%s", host != NULL ? host : "",
             host != NULL ? port : rig->address.text);
    gf_code code = gf_connect(text, &options, &rig->client[i], &rig->error);
    rig_check(rig, "connect", code, GF_OK);
    return code;
}

static gf_code create_job_of_model(struct rig *rig, gf_client *client)
{
    static char names[RIG_NODES][32];
    static gf_node nodes[RIG_NODES];
    const struct model *model = &rig->model;
    for (size_t i = 0; i < model->n_nodes; i++) {
        snprintf(names[i], sizeof names[i], "node.%zu", i);
        nodes[i] = (gf_node){.name = model->named ? names[i] : NULL,
                             .dtype = model->dtype,
                             .shape = &model->elements,
                             .ndim = 1,
                             .expected = model->expected,
                             .frozen = i == 0 && model->first_frozen};
    }
    const gf_job_args spec = {.size = sizeof spec,
                              .name = model->name,
                              .world_size = model->world,
                              .nodes = nodes,
                              .n_nodes = model->n_nodes,
                              .quorum = model->quorum,
                              .grace_ms = model->grace_ms,
                              .reduction = model->mean ? GF_MEAN : GF_SUM,
                              .accumulation = model->in_order ? GF_IN_ORDER : GF_EXACT,
                              .durability = model->in_memory ? GF_IN_MEMORY : GF_DURABLE,
                              .retain_rounds = model->retain,
                              .timeout_ms = rig->timeout_ms};
    return gf_job_create(client, &spec, NULL, &rig->error);
}

gf_code rig_create(struct rig *rig, int i, const struct model *model)
{
    rig->model = *model;
    if (rig->model.dtype == 0)
        rig->model.dtype = GF_F32;
    must(model->n_nodes <= RIG_NODES && model->elements >= RIG_PUSHES &&
         model->elements <= LARGE_ELEMENTS);
    if (rig->client[i] == NULL)
        return GF_CLIENT_CANCELLED;
    const gf_code code = create_job_of_model(rig, rig->client[i]);
    rig_check(rig, "create", code, GF_OK);
    return code;
}

static const void *vector_of(gf_dtype dtype, size_t mark)
{
    switch (dtype) {
    case GF_F64:
        return wide[mark];
    case GF_I64:
        return longs[mark];
    case GF_F16:
        return halves[mark];
    default:
        return vectors[mark];
    }
}

struct entry *rig_entry(struct rig *rig, uint64_t round, uint32_t worker, uint64_t sequence,
                        bool final, size_t first, size_t n)
{
    must(rig->n_entries < RIG_PUSHES && first + n <= rig->model.n_nodes);
    size_t mark = rig->n_entries++;
    struct entry *entry = &rig->entries[mark];
    *entry = (struct entry){.round = round,
                            .worker = worker,
                            .sequence = sequence,
                            .final = final,
                            .first = first,
                            .n = n,
                            .shape = {rig->model.elements},
                            .tensors = tensors[mark]};
    for (size_t i = 0; i < n; i++)
        entry->tensors[i] = (gf_tensor){.node = first + i,
                                        .dtype = rig->model.dtype,
                                        .shape = entry->shape,
                                        .ndim = 1,
                                        .data = vector_of(rig->model.dtype, mark)};
    return entry;
}

gf_push_args rig_push_args(struct rig *rig, const struct entry *entry)
{
    struct entry *e = &rig->entries[entry - rig->entries];
    if (e->dtype != 0)
        for (size_t i = 0; i < e->n; i++) {
            e->tensors[i].dtype = e->dtype;
            e->tensors[i].data = vector_of(e->dtype, (size_t)(e - rig->entries));
        }
    return (gf_push_args){.size = sizeof(gf_push_args),
                          .job = rig->model.name,
                          .round = e->round,
                          .worker = e->worker,
                          .sequence = e->sequence,
                          .final = e->final,
                          .tensors = e->tensors,
                          .n_tensors = e->n,
                          .timeout_ms = rig->timeout_ms};
}

void rig_settle(struct rig *rig, struct entry *entry, gf_code code)
{
    (void)rig;
    bool unknown =
        code >= GF_CLIENT_UNREACHABLE || code == GF_DEADLINE_EXCEEDED || code == GF_UNAVAILABLE;
    entry->fate = code == GF_OK ? FATE_ACCEPTED : unknown ? FATE_UNKNOWN : FATE_REFUSED;
}

gf_code rig_push(struct rig *rig, int i, uint64_t round, uint32_t worker, uint64_t sequence,
                 bool final)
{
    if (rig->client[i] == NULL)
        return GF_CLIENT_CANCELLED;
    struct entry *entry = rig_entry(rig, round, worker, sequence, final, 0, rig->model.n_nodes);
    gf_push_args args = rig_push_args(rig, entry);
    gf_code code = gf_push(rig->client[i], &args, NULL, &rig->error);
    rig_check(rig, "push", code, GF_OK);
    rig_settle(rig, entry, code);
    return code;
}

gf_pull_args rig_pull_args(struct rig *rig, int which, uint64_t round, size_t first, size_t n)
{
    uint64_t bytes = gf_dtype_bytes(rig->model.dtype, rig->model.elements);
    must(n * bytes <= RESULT_BYTES);
    for (size_t i = 0; i < n; i++)
        buffers[which][i] = (gf_gradient){.node = first + i,
                                          .dtype = rig->model.dtype,
                                          .data = results[which] + i * bytes,
                                          .bytes = bytes};
    return (gf_pull_args){.size = sizeof(gf_pull_args),
                          .job = rig->model.name,
                          .round = round,
                          .gradients = buffers[which],
                          .n_gradients = n,
                          .timeout_ms = rig->timeout_ms};
}

gf_code rig_pull(struct rig *rig, int i, uint64_t round, size_t first, size_t n)
{
    if (rig->client[i] == NULL)
        return GF_CLIENT_CANCELLED;
    gf_pull_args args = rig_pull_args(rig, 0, round, first, n);
    /* If the fault broke an earlier push, the pull waits in vain. So the wait is short. */
    if (!rig->strict)
        args.timeout_ms = rig->forever ? 20 : 400;
    gf_code code = gf_pull(rig->client[i], &args, NULL, &rig->error);
    if (code != GF_DEADLINE_EXCEEDED || rig->strict)
        rig_check(rig, "pull", code, GF_OK);
    return code;
}
