/* A spec is stored as the message that creates its job. */
#include "lib/spec.h"

#include <inttypes.h>
#include <stdlib.h>
#include <string.h>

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

gf_spec *gf_spec_new(const char *name, uint32_t world_size)
{
    gf_spec *spec = calloc(1, sizeof *spec);
    if (spec == NULL)
        return NULL;
    gradfold__v1__job_spec__init(&spec->message);
    spec->message.name = strdup(name != NULL ? name : "");
    SET(&spec->message, world_size, world_size);
    if (spec->message.name != NULL)
        return spec;
    free(spec);
    return NULL;
}

static void spec_free_node(Gradfold__V1__Node *node)
{
    free(node->name);
    free(node->shape);
    free(node);
}

void gf_spec_free(gf_spec *spec)
{
    if (spec == NULL)
        return;
    for (size_t i = 0; i < spec->message.n_nodes; i++)
        spec_free_node(spec->message.nodes[i]);
    free(spec->message.nodes);
    free(spec->message.name);
    free(spec->message.part);
    free(spec);
}

static void spec_set_error(gf_spec *spec, gf_code code, const char *what, uint64_t node)
{
    if (spec->first_error.code == GF_OK)
        report(&spec->first_error, code, "spec: node %" PRIu64 ": %s", node, what);
}

static Gradfold__V1__Node *spec_new_node(const char *name, gf_dtype dtype, const uint64_t *shape,
                                         size_t ndim)
{
    Gradfold__V1__Node *node = malloc(sizeof *node);
    if (node == NULL)
        return NULL;
    gradfold__v1__node__init(node);
    node->name = name != NULL ? strdup(name) : NULL;
    node->shape = calloc(ndim + 1, sizeof *shape);
    node->n_shape = ndim;
    SET(node, dtype, (Gradfold__V1__DType)dtype);
    SET(node, requires_grad, true);
    if (node->shape == NULL || (name != NULL && node->name == NULL)) {
        spec_free_node(node);
        return NULL;
    }
    if (ndim > 0)
        memcpy(node->shape, shape, ndim * sizeof *shape);
    return node;
}

static bool spec_reserve(gf_spec *spec)
{
    if (spec->message.n_nodes < spec->capacity)
        return true;
    size_t capacity = spec->capacity == 0 ? 16 : 2 * spec->capacity;
    Gradfold__V1__Node **nodes = realloc(spec->message.nodes, capacity * sizeof *nodes);
    if (nodes == NULL)
        return false;
    spec->message.nodes = nodes;
    spec->capacity = capacity;
    return true;
}

uint64_t gf_spec_add_node(gf_spec *spec, const char *name, gf_dtype dtype, const uint64_t *shape,
                          size_t ndim)
{
    uint64_t id = spec->message.n_nodes;
    if (shape == NULL && ndim > 0) {
        spec_set_error(spec, GF_INVALID_ARGUMENT, "no shape", id);
        ndim = 0;
    }
    Gradfold__V1__Node *node = spec_reserve(spec) ? spec_new_node(name, dtype, shape, ndim) : NULL;
    if (node != NULL)
        spec->message.nodes[spec->message.n_nodes++] = node;
    else
        spec_set_error(spec, GF_CLIENT_NO_MEMORY, "no memory", id);
    return id;
}

/* Returns NULL if there is no such node. gf_job_create() reports the error. */
static Gradfold__V1__Node *spec_find(gf_spec *spec, uint64_t node)
{
    if (node < spec->message.n_nodes)
        return spec->message.nodes[node];
    spec_set_error(spec, GF_INVALID_ARGUMENT, "no such node", node);
    return NULL;
}

void gf_spec_freeze_node(gf_spec *spec, uint64_t node)
{
    Gradfold__V1__Node *found = spec_find(spec, node);
    if (found != NULL)
        found->requires_grad = false;
}

void gf_spec_expect(gf_spec *spec, uint64_t node, uint32_t k)
{
    Gradfold__V1__Node *found = spec_find(spec, node);
    if (found != NULL)
        SET(found, expected, k);
}

void gf_spec_mark_auxiliary(gf_spec *spec, uint64_t node)
{
    Gradfold__V1__Node *found = spec_find(spec, node);
    if (found != NULL)
        found->has_auxiliary = found->auxiliary = true;
}

void gf_spec_set_part(gf_spec *spec, const gf_part *part, bool internal)
{
    free(spec->message.part);
    spec->message.part = strdup(part->name != NULL ? part->name : "");
    if (spec->message.part == NULL)
        report(&spec->first_error, GF_CLIENT_NO_MEMORY, "no memory for a spec");
    SET(&spec->message, number, part->number);
    SET(&spec->message, internal, internal);
}

void gf_spec_set_quorum(gf_spec *spec, uint32_t quorum, uint64_t grace_ms)
{
    SET(&spec->message, quorum, quorum);
    SET(&spec->message, grace_ms, grace_ms);
}

void gf_spec_set_reduction(gf_spec *spec, gf_reduction reduction)
{
    spec->message.has_reduction = reduction != 0;
    spec->message.reduction = (Gradfold__V1__Reduction)reduction;
}

void gf_spec_set_accumulation(gf_spec *spec, gf_accumulation accumulation)
{
    spec->message.has_accumulation = accumulation != 0;
    spec->message.accumulation = (Gradfold__V1__Accumulation)accumulation;
}

void gf_spec_set_non_finite(gf_spec *spec, gf_non_finite non_finite)
{
    spec->message.has_non_finite = non_finite != 0;
    spec->message.non_finite = (Gradfold__V1__NonFinite)non_finite;
}

void gf_spec_set_durability(gf_spec *spec, gf_durability durability)
{
    spec->message.has_durability = durability != 0;
    spec->message.durability = (Gradfold__V1__Durability)durability;
}

void gf_spec_set_retain_rounds(gf_spec *spec, uint32_t rounds)
{
    SET(&spec->message, retain_rounds, rounds);
}

void gf_spec_set_round_bytes(gf_spec *spec, uint64_t bytes)
{
    spec->message.has_round_bytes = bytes != 0;
    spec->message.round_bytes = bytes;
}

void gf_spec_set_error_feedback(gf_spec *spec, bool error_feedback)
{
    SET(&spec->message, error_feedback, error_feedback);
}
