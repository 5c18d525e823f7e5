/* Translates gf_job_args into the message that creates the job. */
#include "lib/spec.h"

#include <stdlib.h>

#include "link/report.h"

/* The public enums have the same numbers as the protocol. */
_Static_assert((int)GF_SUM == (int)GRADFOLD__V1__REDUCTION__REDUCTION_SUM &&
                   (int)GF_MEAN == (int)GRADFOLD__V1__REDUCTION__REDUCTION_MEAN,
               "reductions");
_Static_assert((int)GF_EXACT == (int)GRADFOLD__V1__ACCUMULATION__ACCUMULATION_EXACT &&
                   (int)GF_IN_ORDER == (int)GRADFOLD__V1__ACCUMULATION__ACCUMULATION_IN_ORDER,
               "accumulations");
_Static_assert((int)GF_REJECT == (int)GRADFOLD__V1__NON_FINITE__NON_FINITE_REJECT &&
                   (int)GF_PROPAGATE == (int)GRADFOLD__V1__NON_FINITE__NON_FINITE_PROPAGATE,
               "non-finite values");
_Static_assert((int)GF_DURABLE == (int)GRADFOLD__V1__DURABILITY__DURABILITY_SERVER &&
                   (int)GF_IN_MEMORY == (int)GRADFOLD__V1__DURABILITY__DURABILITY_MEMORY,
               "durabilities");
_Static_assert((int)GF_ADD == (int)GRADFOLD__V1__OPTIMIZER_KIND__OPTIMIZER_KIND_ADD &&
                   (int)GF_ADAMW == (int)GRADFOLD__V1__OPTIMIZER_KIND__OPTIMIZER_KIND_ADAMW,
               "optimizers");

struct node_message {
    Gradfold__V1__Node message;
    Gradfold__V1__Optimizer optimizer;
    Gradfold__V1__Uniform init;
};

constexpr size_t SPEC_BYTES_MAX = (4 << 20) - 1024; /* a header, less the rest of its request */

/* Sets a field unless the value is 0, which stands for the server's default. */
#define SET_IF_GIVEN(message, name, value) \
    ((message)->has_##name = (value) != 0, (message)->name = (value))

/* A program for a newer library must not get a job that ignores one of its rules. */
static gf_code spec_check_optimizer(const gf_optimizer *optimizer, gf_error *error)
{
    for (size_t i = 0; optimizer != nullptr && i < sizeof optimizer->reserved / sizeof(uint64_t);
         i++)
        if (optimizer->reserved[i] != 0)
            return report(error, GF_INVALID_ARGUMENT,
                          "gf_optimizer sets a field that libgradfold %s does not support",
                          gf_version());
    return GF_OK;
}

static gf_code spec_check_node(const gf_node *node, size_t id, gf_error *error)
{
    if (node->shape == NULL && node->ndim > 0)
        return report(error, GF_INVALID_ARGUMENT, "gf_job_args: node %zu has no shape", id);
    if (node->rows > UINT32_MAX)
        return report(error, GF_INVALID_ARGUMENT, "gf_job_args: node %zu: `rows` is too large", id);
    return spec_check_optimizer(node->optimizer, error);
}

/* Returns `message`, or nullptr without an optimizer. */
static Gradfold__V1__Optimizer *spec_write_optimizer(Gradfold__V1__Optimizer *message,
                                                     const gf_optimizer *optimizer)
{
    if (optimizer == nullptr)
        return nullptr;
    gradfold__v1__optimizer__init(message);
    SET(message, kind, (Gradfold__V1__OptimizerKind)optimizer->kind);
    SET_IF_GIVEN(message, lr, optimizer->lr);
    SET_IF_GIVEN(message, weight_decay, optimizer->weight_decay);
    SET_IF_GIVEN(message, momentum, optimizer->momentum);
    SET_IF_GIVEN(message, beta1, optimizer->beta1);
    SET_IF_GIVEN(message, beta2, optimizer->beta2);
    SET_IF_GIVEN(message, eps, optimizer->eps);
    SET_IF_GIVEN(message, initial_accumulator_value, optimizer->initial_accumulator_value);
    SET_IF_GIVEN(message, nesterov, optimizer->nesterov);
    SET_IF_GIVEN(message, rowwise, optimizer->rowwise);
    return message;
}

static void spec_write_node(struct node_message *to, const gf_node *node)
{
    Gradfold__V1__Node *message = &to->message;
    gradfold__v1__node__init(message);
    message->name = (char *)(uintptr_t)node->name;
    message->shape = (uint64_t *)(uintptr_t)node->shape;
    message->n_shape = node->ndim;
    SET(message, dtype, (Gradfold__V1__DType)node->dtype);
    SET(message, requires_grad, !node->frozen);
    SET_IF_GIVEN(message, expected, node->expected);
    SET_IF_GIVEN(message, auxiliary, node->auxiliary);
    SET_IF_GIVEN(message, rows, (uint32_t)node->rows);
    SET_IF_GIVEN(message, capacity, node->capacity);
    message->optimizer = spec_write_optimizer(&to->optimizer, node->optimizer);
    if (node->init != nullptr) {
        message->init = &to->init;
        gradfold__v1__uniform__init(message->init);
        SET(message->init, low, node->init->low);
        SET(message->init, high, node->init->high);
        SET(message->init, seed, node->init->seed);
    }
}

bool spec_is_initial_ids(const gf_job_args *args, const gf_tensor *tensor)
{
    return tensor->node < args->n_nodes && args->nodes[tensor->node].capacity > 0 &&
           tensor->dtype == GF_I64 && tensor->ndim == 1 && tensor->shape != nullptr;
}

bool spec_needs_optimizers(const Gradfold__V1__JobSpec *spec)
{
    for (size_t i = 0; i < spec->n_nodes; i++) {
        const Gradfold__V1__Node *node = spec->nodes[i];
        if (node->optimizer != nullptr || node->capacity > 0 || node->init != nullptr)
            return true;
    }
    return spec->optimizer != nullptr;
}

static void spec_write_rules(Gradfold__V1__JobSpec *message, const gf_job_args *args)
{
    message->name = (char *)(uintptr_t)args->name;
    if (args->part != NULL) {
        message->part = (char *)(uintptr_t)(args->part->name != NULL ? args->part->name : "");
        SET(message, number, args->part->number);
    }
    SET(message, world_size, args->world_size);
    SET(message, quorum, args->quorum);
    SET(message, grace_ms, args->grace_ms);
    SET_IF_GIVEN(message, reduction, (Gradfold__V1__Reduction)args->reduction);
    SET_IF_GIVEN(message, accumulation, (Gradfold__V1__Accumulation)args->accumulation);
    SET_IF_GIVEN(message, non_finite, (Gradfold__V1__NonFinite)args->non_finite);
    SET_IF_GIVEN(message, durability, (Gradfold__V1__Durability)args->durability);
    SET_IF_GIVEN(message, retain_rounds, args->retain_rounds);
    SET_IF_GIVEN(message, round_bytes, args->round_bytes);
    SET(message, error_feedback, args->error_feedback);
    SET(message, internal, args->internal);
    SET_IF_GIVEN(message, holds_weights, args->holds_weights);
    SET_IF_GIVEN(message, initial_version, args->initial_version);
    SET_IF_GIVEN(message, training, args->training);
    message->given_names = (char *)(uintptr_t)args->given_names;
}

gf_code spec_message_init(struct spec_message *spec, const gf_job_args *args, gf_error *error)
{
    *spec = (struct spec_message){.message = GRADFOLD__V1__JOB_SPEC__INIT};
    spec_write_rules(&spec->message, args);
    spec->message.optimizer = spec_write_optimizer(&spec->optimizer, args->optimizer);
    gf_code code = spec_check_optimizer(args->optimizer, error);
    if (code != GF_OK || args->n_nodes == 0)
        return code;
    if (args->nodes == NULL)
        return report(error, GF_INVALID_ARGUMENT, "gf_job_args: n_nodes is %zu, but nodes is NULL",
                      args->n_nodes);
    spec->nodes = calloc(args->n_nodes, sizeof *spec->nodes);
    spec->message.nodes = calloc(args->n_nodes, sizeof(Gradfold__V1__Node *));
    if (spec->nodes == NULL || spec->message.nodes == NULL)
        return report(error, GF_CLIENT_NO_MEMORY, "no memory for %zu nodes", args->n_nodes);
    for (size_t id = 0; id < args->n_nodes; id++) {
        code = spec_check_node(&args->nodes[id], id, error);
        if (code != GF_OK)
            return code;
        spec_write_node(&spec->nodes[id], &args->nodes[id]);
        spec->message.nodes[id] = &spec->nodes[id].message;
    }
    for (size_t i = 0; args->initial != nullptr && i < args->n_initial; i++) {
        const gf_tensor *tensor = &args->initial[i];
        if (spec_is_initial_ids(args, tensor))
            SET(spec->message.nodes[tensor->node], stored_rows, tensor->shape[0]);
    }
    spec->message.n_nodes = args->n_nodes;
    /* They only serve an export and the dashboard, so they must not keep a job from being created. */
    if (args->given_names != nullptr &&
        gradfold__v1__job_spec__get_packed_size(&spec->message) > SPEC_BYTES_MAX)
        spec->message.given_names = nullptr;
    return GF_OK;
}

void spec_message_free(struct spec_message *spec)
{
    free(spec->message.nodes);
    free(spec->nodes);
}
