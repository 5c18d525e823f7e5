/* A snapshot of a job: the status in the server's answer. */
#include <stdlib.h>

#include "lib/spec.h"
#include "link/report.h"

/* What the pointers of a gf_node point to. */
struct node_settings {
    gf_optimizer optimizer;
    gf_uniform init;
};

struct job_snapshot {
    gf_job job;                      /* first, so that gf_job_free() finds the snapshot */
    Gradfold__V1__JobStatus *status; /* owns the names, shapes and lists of workers */
    gf_node *nodes;
    struct node_settings *settings; /* of each node */
    uint64_t *stored_rows;
    gf_optimizer optimizer;
    gf_round *rounds;
};

gf_code constant_check(const ProtobufCEnumDescriptor *type, int value, const char *what,
                       gf_error *error)
{
    if (value != 0 && protobuf_c_enum_descriptor_get_value(type, value) != NULL)
        return GF_OK;
    return report(error, GF_CLIENT_PROTOCOL,
                  "the server sent %s %d, which this version does not know", what, value);
}

static gf_code job_check_optimizer(const Gradfold__V1__Optimizer *optimizer, gf_error *error)
{
    if (optimizer == nullptr)
        return GF_OK;
    return constant_check(&gradfold__v1__optimizer_kind__descriptor, (int)optimizer->kind,
                          "optimizer", error);
}

static gf_code job_check_constants(const Gradfold__V1__JobStatus *status, gf_error *error)
{
    const Gradfold__V1__JobSpec *spec = status->spec;
    gf_code code = constant_check(&gradfold__v1__reduction__descriptor, (int)spec->reduction,
                                  "reduction", error);
    if (code == GF_OK)
        code = constant_check(&gradfold__v1__accumulation__descriptor, (int)spec->accumulation,
                              "accumulation", error);
    if (code == GF_OK)
        code = constant_check(&gradfold__v1__non_finite__descriptor, (int)spec->non_finite,
                              "non_finite", error);
    if (code == GF_OK)
        code = constant_check(&gradfold__v1__durability__descriptor, (int)spec->durability,
                              "durability", error);
    for (size_t i = 0; i < spec->n_nodes && code == GF_OK; i++)
        code = constant_check(&gradfold__v1__dtype__descriptor, (int)spec->nodes[i]->dtype, "dtype",
                              error);
    if (code == GF_OK)
        code = job_check_optimizer(spec->optimizer, error);
    for (size_t i = 0; i < spec->n_nodes && code == GF_OK; i++)
        code = job_check_optimizer(spec->nodes[i]->optimizer, error);
    for (size_t i = 0; i < status->n_rounds && code == GF_OK; i++)
        code = constant_check(&gradfold__v1__round_state__descriptor, (int)status->rounds[i]->state,
                              "round state", error);
    return code;
}

static const char *job_text(const char *text)
{
    return text != NULL ? text : "";
}

/* Returns `optimizer`, or nullptr without a message. */
static const gf_optimizer *job_read_optimizer(gf_optimizer *optimizer,
                                              const Gradfold__V1__Optimizer *message)
{
    if (message == nullptr)
        return nullptr;
    *optimizer = (gf_optimizer){.kind = (gf_optimizer_kind)message->kind,
                                .nesterov = message->nesterov,
                                .rowwise = message->rowwise,
                                .lr = message->lr,
                                .weight_decay = message->weight_decay,
                                .momentum = message->momentum,
                                .beta1 = message->beta1,
                                .beta2 = message->beta2,
                                .eps = message->eps,
                                .initial_accumulator_value = message->initial_accumulator_value};
    return optimizer;
}

static gf_node job_read_node(const Gradfold__V1__Node *node, struct node_settings *settings)
{
    if (node->init != nullptr)
        settings->init = (gf_uniform){node->init->low, node->init->high, node->init->seed};
    return (gf_node){.name = job_text(node->name),
                     .shape = node->shape,
                     .ndim = node->n_shape,
                     .dtype = (gf_dtype)node->dtype,
                     .expected = node->expected,
                     .frozen = !node->requires_grad,
                     .auxiliary = node->auxiliary,
                     .rows = node->rows,
                     .capacity = node->capacity,
                     .optimizer = job_read_optimizer(&settings->optimizer, node->optimizer),
                     .init = node->init != nullptr ? &settings->init : nullptr};
}

static gf_round job_read_round(const Gradfold__V1__RoundStatus *round)
{
    return (gf_round){.round = round->round,
                      .state = (gf_round_state)round->state,
                      .final_workers = round->final_workers,
                      .n_final_workers = round->n_final_workers,
                      .pushes = round->pushes,
                      .bytes = round->bytes,
                      .age_ms = round->age_ms};
}

/* A share has nodes that describe the model: see lib/spread_layout.h and lib/held_layout.h. */
static void job_show_model(struct job_snapshot *snapshot, const Gradfold__V1__Spread *spread)
{
    gf_job *job = &snapshot->job;
    job->spread = true;
    job->n_servers = spread->servers;
    job->retain_rounds--;
    const bool has_shapes = job->holds_weights && job->n_nodes == 2 * (size_t)spread->model_nodes;
    if (spread->model_nodes < job->n_nodes)
        job->n_nodes = spread->model_nodes;
    for (gf_node *node = snapshot->nodes; node < snapshot->nodes + job->n_nodes; node++) {
        node->frozen = !job->holds_weights && node->expected == 0;
        node->expected = 0;
        if (has_shapes && node[job->n_nodes].ndim > 0) {
            node->shape = node[job->n_nodes].shape + 1;
            node->ndim = node[job->n_nodes].ndim - 1;
        }
    }
}

static void job_snapshot_fill(struct job_snapshot *snapshot)
{
    const Gradfold__V1__JobStatus *status = snapshot->status;
    const Gradfold__V1__JobSpec *spec = status->spec;
    for (size_t i = 0; i < spec->n_nodes; i++) {
        snapshot->nodes[i] = job_read_node(spec->nodes[i], &snapshot->settings[i]);
        snapshot->stored_rows[i] = spec->nodes[i]->stored_rows;
    }
    for (size_t i = 0; i < status->n_rounds; i++)
        snapshot->rounds[i] = job_read_round(status->rounds[i]);
    snapshot->job = (gf_job){
        .size = sizeof(gf_job),
        .name = job_text(spec->name),
        .part = job_text(spec->part),
        .id = status->job_id,
        .n_servers = spec->placement == NULL ? 1 : 1 + (uint32_t)spec->placement->n_servers,
        .nodes = snapshot->nodes,
        .n_nodes = spec->n_nodes,
        .rounds = snapshot->rounds,
        .n_rounds = status->n_rounds,
        .open_round = status->rounds[status->n_rounds - 1]->round,
        .world_size = spec->world_size,
        .quorum = spec->quorum,
        .grace_ms = spec->grace_ms,
        .reduction = (gf_reduction)spec->reduction,
        .accumulation = (gf_accumulation)spec->accumulation,
        .non_finite = (gf_non_finite)spec->non_finite,
        .durability = (gf_durability)spec->durability,
        .retain_rounds = spec->retain_rounds,
        .error_feedback = spec->error_feedback,
        .round_bytes = spec->round_bytes,
        .holds_weights = spec->holds_weights,
        .is_loading = spec->holds_weights && !status->has_version && !status->is_damaged,
        .has_overflowed = status->has_overflowed,
        .overflowed_node = status->overflowed,
        .version = status->version,
        .training = spec->training != 0 ? spec->training : status->job_id,
        .given_names = spec->given_names,
        .sums_by_default = spec->sums_by_default,
        .optimizer = job_read_optimizer(&snapshot->optimizer, spec->optimizer),
        .stored_rows = snapshot->stored_rows,
    };
    if (spec->spread != NULL)
        job_show_model(snapshot, spec->spread);
}

gf_code job_take_status(Gradfold__V1__JobStatus **from, gf_job **job, gf_error *error)
{
    Gradfold__V1__JobStatus *status = *from;
    if (status == NULL || status->spec == NULL || status->n_rounds == 0)
        return report(error, GF_CLIENT_PROTOCOL, "the answer describes no job");
    gf_code code = job_check_constants(status, error);
    if (code != GF_OK)
        return code;
    struct job_snapshot *snapshot = calloc(1, sizeof *snapshot);
    if (snapshot == NULL)
        return report(error, GF_CLIENT_NO_MEMORY, "no memory for a job");
    snapshot->nodes = calloc(status->spec->n_nodes + 1, sizeof *snapshot->nodes);
    snapshot->settings = calloc(status->spec->n_nodes + 1, sizeof *snapshot->settings);
    snapshot->stored_rows = calloc(status->spec->n_nodes + 1, sizeof *snapshot->stored_rows);
    snapshot->rounds = calloc(status->n_rounds, sizeof *snapshot->rounds);
    if (snapshot->nodes == NULL || snapshot->settings == NULL || snapshot->stored_rows == NULL ||
        snapshot->rounds == NULL) {
        gf_job_free(&snapshot->job);
        return report(error, GF_CLIENT_NO_MEMORY, "no memory for a job");
    }
    snapshot->status = status;
    *from = NULL;
    job_snapshot_fill(snapshot);
    *job = &snapshot->job;
    return GF_OK;
}

void gf_job_free(gf_job *job)
{
    struct job_snapshot *snapshot = (struct job_snapshot *)job;
    if (snapshot == NULL)
        return;
    if (snapshot->status != NULL)
        gradfold__v1__job_status__free_unpacked(snapshot->status, NULL);
    free(snapshot->nodes);
    free(snapshot->settings);
    free(snapshot->stored_rows);
    free(snapshot->rounds);
    free(snapshot);
}
