/* The rules that a CreateJob must obey (docs/reference/protocol.md, "Jobs"). */
#include "core/rounds/part_check.h"

#include <inttypes.h>
#include <stdlib.h>
#include <string.h>
#include <xxhash.h>

#include "base/checked.h"
#include "base/shape.h"
#include "core/rounds/optimizer_check.h"
#include "fold/table_check.h"

size_t name_span(const char *name)
{
    return strspn(name, "ABCDEFGHIJKLMNOPQRSTUVWXYZabcdefghijklmnopqrstuvwxyz0123456789._-");
}

bool job_name_is_valid(const char *name)
{
    const size_t n = name_span(name);
    return n > 0 && n <= LIMIT_NAME && name[n] == '\0';
}

bool name_is_in_scope(const char *name, struct name_scope scope)
{
    return scope.n == 0 || strncmp(name, scope.prefix, scope.n) == 0;
}

/* `what` is the beginning of the error message. */
static enum code check_name(const char *what, const char *name, struct error *error)
{
    size_t n = strlen(name);
    if (n > LIMIT_NAME)
        return error_set(error, CODE_INVALID_ARGUMENT,
                         "%sa name has %d characters at most, this one has %zu", what, LIMIT_NAME,
                         n);
    if (name_span(name) < n)
        return error_set(error, CODE_INVALID_ARGUMENT,
                         "%sa name is made of A-Z a-z 0-9 . _ - only; byte %zu is not", what,
                         name_span(name));
    return CODE_OK;
}

/* The job's name must not be empty, but the part's name may be. */
static enum code check_job_and_part(const struct part_spec *s, struct error *error)
{
    if (s->job[0] == '\0')
        return error_set(error, CODE_INVALID_ARGUMENT, "a job needs a name of 1 to %d characters",
                         LIMIT_NAME);
    const enum code code = check_name("the job: ", s->job, error);
    return code != CODE_OK ? code : check_name("the part: ", s->name, error);
}

/* own_rounds: those of retain_rounds that a share has added to the user's number. */
static enum code check_rules(const struct part_rules *r, uint32_t own_rounds, struct error *error)
{
    if (r->world_size == 0)
        return error_set(error, CODE_INVALID_ARGUMENT, "world_size is 0; a job needs a worker");
    if (r->world_size > LIMIT_WORLD_SIZE)
        return error_set(error, CODE_RESOURCE_EXHAUSTED, "world_size %" PRIu32 "; at most %d",
                         r->world_size, LIMIT_WORLD_SIZE);
    if (r->quorum > r->world_size)
        return error_set(error, CODE_INVALID_ARGUMENT,
                         "quorum %" PRIu32 " exceeds world_size %" PRIu32, r->quorum,
                         r->world_size);
    if (r->retain_rounds == 0)
        return error_set(error, CODE_INVALID_ARGUMENT,
                         "retain_rounds is 0; nobody could pull a round");
    uint32_t retain_max = LIMIT_RETAINED_WORKERS / r->world_size;
    if (retain_max > LIMIT_RETAIN_ROUNDS)
        retain_max = LIMIT_RETAIN_ROUNDS;
    if (r->retain_rounds > retain_max)
        return error_set(error, CODE_RESOURCE_EXHAUSTED,
                         "retain_rounds %" PRIu32 "; at most %" PRIu32,
                         r->retain_rounds - own_rounds, retain_max - own_rounds);
    if (r->reduction != REDUCTION_SUM && r->reduction != REDUCTION_MEAN)
        return error_set(error, CODE_INVALID_ARGUMENT, "reduction %d is unknown", r->reduction);
    if (r->accumulation != ACCUMULATION_EXACT && r->accumulation != ACCUMULATION_IN_ORDER)
        return error_set(error, CODE_INVALID_ARGUMENT, "accumulation %d is unknown",
                         r->accumulation);
    if (r->non_finite != NON_FINITE_REJECT && r->non_finite != NON_FINITE_PROPAGATE)
        return error_set(error, CODE_INVALID_ARGUMENT, "non_finite %d is unknown", r->non_finite);
    if (r->durability != DURABILITY_SERVER && r->durability != DURABILITY_MEMORY)
        return error_set(error, CODE_INVALID_ARGUMENT, "durability %d is unknown", r->durability);
    if (r->error_feedback && r->accumulation != ACCUMULATION_EXACT)
        return error_set(error, CODE_INVALID_ARGUMENT, "error_feedback needs accumulation EXACT");
    return CODE_OK;
}

uint64_t part_residuals_bytes(const struct part_spec *spec, size_t node)
{
    const struct node_spec *n = &spec->nodes[node];
    uint64_t elements;
    uint64_t bytes;
    if (!spec->rules.error_feedback || !n->requires_grad ||
        !fold_has_residuals((enum dtype)n->dtype))
        return 0;
    must(shape_size((enum dtype)n->dtype, n->shape, n->ndim, &elements, &bytes));
    return elements * sizeof(float);
}

static enum code check_node(const struct part_spec *s, size_t i, struct error *error)
{
    const struct node_spec *n = &s->nodes[i];
    uint64_t elements;
    uint64_t bytes;
    char text[SHAPE_TEXT_MAX];
    if (check_name("", n->name, error) != CODE_OK) {
        error_prefix(error, "node %zu: ", i);
        return error->code;
    }
    if (!dtype_valid(n->dtype))
        return error_set(error, CODE_INVALID_ARGUMENT, "node %zu: dtype %d is unknown", i,
                         n->dtype);
    if (!shape_size((enum dtype)n->dtype, n->shape, n->ndim, &elements, &bytes))
        return error_set(error, CODE_INVALID_ARGUMENT, "node %zu: shape %s overflows", i,
                         shape_text(text, n->shape, n->ndim));
    if (n->ndim > LIMIT_DIMENSIONS)
        return error_set(error, CODE_RESOURCE_EXHAUSTED, "node %zu: %zu dimensions; at most %d", i,
                         n->ndim, LIMIT_DIMENSIONS);
    if (dtype_has_scales((enum dtype)n->dtype) && s->rules.accumulation != ACCUMULATION_EXACT)
        return error_set(error, CODE_INVALID_ARGUMENT,
                         "node %zu: dtype %s needs accumulation EXACT", i, dtype_name(n->dtype));
    if (n->rounding != ROUNDING_OFF && (n->rounding > ROUNDING_FINE || s->n_chunks == 0 ||
                                        (n->dtype != DTYPE_F32 && n->dtype != DTYPE_BF16)))
        return error_set(
            error, CODE_INVALID_ARGUMENT,
            "node %zu: rounding is COARSE or FINE, for f32 or bf16 in a part with chunks", i);
    if (n->expected > 0 && n->requires_grad && s->rules.quorum != 0 &&
        s->rules.quorum != s->rules.world_size)
        return error_set(error, CODE_INVALID_ARGUMENT,
                         "node %zu: expected needs quorum = world_size", i);
    return CODE_OK;
}

struct named_node {
    const char *name;
    uint64_t hash;
    uint32_t node;
};

/* Most comparisons need only the hashes, which is faster. */
static int compare_names(const void *a, const void *b)
{
    const struct named_node *x = a;
    const struct named_node *y = b;
    if (x->hash != y->hash)
        return x->hash < y->hash ? -1 : 1;
    int order = strcmp(x->name, y->name);
    return order != 0 ? order : x->node < y->node ? -1 : 1;
}

/* Sorts the names. A hash table would take quadratic time for names that a client has chosen to
 * have the same hash. */
static enum code check_names_unique(const struct part_spec *s, struct error *error)
{
    struct named_node *sorted = malloc((s->n_nodes + 1) * sizeof *sorted);
    const struct named_node *first = NULL; /* the first node whose name another one has */
    size_t n = 0;
    if (sorted == NULL)
        return error_set(error, CODE_RESOURCE_EXHAUSTED, "memory is exhausted");
    for (size_t i = 0; i < s->n_nodes; i++) {
        const char *name = s->nodes[i].name;
        if (name[0] != '\0')
            sorted[n++] = (struct named_node){name, XXH3_64bits(name, strlen(name)), (uint32_t)i};
    }
    if (n > 1)
        qsort(sorted, n, sizeof *sorted, compare_names);
    for (size_t i = 1; i < n; i++)
        if (sorted[i - 1].hash == sorted[i].hash &&
            strcmp(sorted[i - 1].name, sorted[i].name) == 0 &&
            (first == NULL || sorted[i - 1].node < first->node))
            first = &sorted[i - 1];
    enum code code = CODE_OK;
    if (first != NULL)
        code = error_set(error, CODE_INVALID_ARGUMENT,
                         "nodes %" PRIu32 " and %" PRIu32 " have the same name", first[0].node,
                         first[1].node);
    free(sorted);
    return code;
}

/* Only nodes that require a gradient have sums. */
static enum code check_model_bytes(const struct part_spec *s, struct error *error)
{
    uint64_t total = 0;
    for (size_t i = 0; i < s->n_nodes; i++) {
        const struct node_spec *n = &s->nodes[i];
        uint64_t elements;
        uint64_t bytes;
        must(shape_size((enum dtype)n->dtype, n->shape, n->ndim, &elements, &bytes));
        if (n->requires_grad &&
            (!checked_add(total, bytes, &total) ||
             !checked_add(total, part_residuals_bytes(s, i), &total) || total > MEMORY_BYTES_MAX))
            return error_set(error, CODE_RESOURCE_EXHAUSTED,
                             "the nodes up to %zu need more than the %" PRIu64
                             " bytes that a round may have",
                             i, MEMORY_BYTES_MAX);
    }
    return CODE_OK;
}

static enum code check_elastic_spec(const struct part_spec *s, struct error *error)
{
    const struct elastic_spec *t = &s->elastic_spec;
    if (!s->is_elastic || !s->internal || s->n_nodes > 0 || s->n_chunks > 0 ||
        strcmp(s->name, CHECKPOINT_PART) != 0)
        return error_set(error, CODE_INVALID_ARGUMENT,
                         "a part with `elastic_spec` is elastic and internal, has the name "
                         "'" CHECKPOINT_PART "', and has no nodes");
    if (t->microbatches == 0 && t->settings[0] == '\0') /* an import */
        return CODE_OK;
    if (t->microbatches == 0 || t->microbatches > LIMIT_WORLD_SIZE)
        return error_set(error, CODE_INVALID_ARGUMENT, "a step has 1 to %d micro-batches",
                         LIMIT_WORLD_SIZE);
    if (strlen(t->settings) > LIMIT_SETTINGS)
        return error_set(error, CODE_RESOURCE_EXHAUSTED, "the settings have more than %d bytes",
                         LIMIT_SETTINGS);
    return CODE_OK;
}

static enum code check_chunks(const struct part_spec *s, struct error *error)
{
    const struct part_rules *r = &s->rules;
    uint64_t nodes = 0;
    const bool is_shard = s->name[0] != '\0';
    if (s->placement.n_servers >= LIMIT_SERVERS || s->placement.first_step > INT64_MAX / 2 ||
        (s->placement.id == 0 && s->placement.n_servers > 0))
        return error_set(error, CODE_INVALID_ARGUMENT,
                         "a placement has an id, a first step below 2^62, and fewer than %d other "
                         "servers",
                         LIMIT_SERVERS);
    if (is_shard && (s->placement.id == 0 || s->placement.run == 0 || !s->internal ||
                     s->number == 0 || strcmp(s->name, CHECKPOINT_PART) == 0))
        return error_set(error, CODE_INVALID_ARGUMENT,
                         "a part with chunks has no name, unless it is internal, has a number, and "
                         "has a placement with a run");
    if (!s->is_elastic || s->internal != is_shard || r->error_feedback ||
        r->accumulation != ACCUMULATION_EXACT || (r->quorum != 0 && r->quorum != r->world_size))
        return error_set(error, CODE_INVALID_ARGUMENT,
                         "a part with chunks is elastic, and takes the exact sum of all workers, "
                         "without error_feedback");
    if (s->n_chunks > LIMIT_CHUNKS)
        return error_set(error, CODE_RESOURCE_EXHAUSTED, "%zu chunks; at most %d", s->n_chunks,
                         LIMIT_CHUNKS);
    for (size_t i = 0; i < s->n_chunks; i++)
        nodes += s->chunks[i];
    if (nodes != s->n_nodes)
        return error_set(error, CODE_INVALID_ARGUMENT,
                         "the chunks have %" PRIu64 " nodes, and the part has %zu", nodes,
                         s->n_nodes);
    for (size_t i = 0; i < s->n_nodes; i++)
        if (!s->nodes[i].requires_grad || s->nodes[i].expected > 0 ||
            dtype_has_scales((enum dtype)s->nodes[i].dtype))
            return error_set(error, CODE_INVALID_ARGUMENT,
                             "node %zu: a node in a chunk requires a gradient, and has neither "
                             "`expected` nor a dtype with scales",
                             i);
    return CODE_OK;
}

static enum code check_weights_node(const struct node_spec *n, struct error *error)
{
    if (n->dtype == DTYPE_I32 || n->dtype == DTYPE_I64)
        return error_set(error, CODE_INVALID_ARGUMENT,
                         "weights are f32 or f64, and not integers. Leave it out");
    if (n->dtype != DTYPE_F32 && n->dtype != DTYPE_F64)
        return error_set(error, CODE_INVALID_ARGUMENT,
                         "weights of %s would round small updates away. Use f32; the pushes may "
                         "still be narrower",
                         dtype_name(n->dtype));
    if (!n->requires_grad || n->expected > 0)
        return error_set(error, CODE_INVALID_ARGUMENT,
                         "weights cannot be frozen, and have no `expected`. Weights that get no "
                         "push stay as they are");
    if (n->rows > PUSHED_IDS_MAX || (n->rows > 0 && n->ndim == 0))
        return error_set(error, CODE_INVALID_ARGUMENT,
                         "a table needs at least one dimension, and `rows` of at most %d",
                         PUSHED_IDS_MAX);
    return CODE_OK;
}

static enum code check_weights(const struct part_spec *s, struct error *error)
{
    const struct part_rules *r = &s->rules;
    if (r->accumulation != ACCUMULATION_EXACT || r->non_finite != NON_FINITE_REJECT ||
        r->error_feedback)
        return error_set(error, CODE_INVALID_ARGUMENT,
                         "a job that holds weights adds exactly, rejects NaN and infinity, and has "
                         "no error_feedback");
    if (s->n_nodes == 0 || s->is_elastic || s->internal || s->initial_version > INT64_MAX / 2)
        return error_set(error, CODE_INVALID_ARGUMENT,
                         "a job that holds weights has nodes and a version below 2^62, and is "
                         "neither elastic nor internal");
    for (size_t i = 0; i < s->n_nodes; i++) {
        if (check_weights_node(&s->nodes[i], error) != CODE_OK) {
            error_prefix(error, "node %zu '%.80s': ", i, s->nodes[i].name);
            return error->code;
        }
    }
    return CODE_OK;
}

static enum code check_no_weights(const struct part_spec *s, struct error *error)
{
    for (size_t i = 0; i < s->n_nodes; i++)
        if (s->nodes[i].rows > 0)
            return error_set(error, CODE_INVALID_ARGUMENT,
                             "node %zu '%.80s': a table needs a job that holds weights. Pass "
                             "`initial`, which may be empty",
                             i, s->nodes[i].name);
    if (s->initial_version > 0)
        return error_set(error, CODE_INVALID_ARGUMENT, "a version needs initial weights");
    return CODE_OK;
}

static enum code check_share(const struct part_spec *s, struct error *error)
{
    const struct part_rules *r = &s->rules;
    if (s->spread.servers > LIMIT_SERVERS || s->number >= s->spread.servers ||
        s->spread.model_nodes >= s->n_nodes || r->retain_rounds < 2)
        return error_set(error, CODE_INVALID_ARGUMENT,
                         "a share has the number of one of at most %d servers, has more nodes than "
                         "its model, and retains two rounds or more",
                         LIMIT_SERVERS);
    const uint32_t quorum = r->quorum != 0 ? r->quorum : r->world_size;
    if (s->name[0] != '\0' || s->is_elastic || s->internal ||
        quorum != (r->holds_weights ? 1 : r->world_size))
        return error_set(error, CODE_INVALID_ARGUMENT,
                         "a share is a plain part without a name. Its quorum is 1 if it holds "
                         "weights, and else all workers");
    if (r->holds_weights && s->n_nodes != 2 * (size_t)s->spread.model_nodes)
        return error_set(error, CODE_INVALID_ARGUMENT,
                         "a share of held weights has two nodes for each node of its model");
    return CODE_OK;
}

enum code part_check(const struct part_spec *spec, struct error *error)
{
    enum code code = check_job_and_part(spec, error);
    if (code == CODE_OK)
        code = check_rules(&spec->rules, spec->spread.servers > 0, error);
    if (code == CODE_OK && spec->n_nodes > LIMIT_NODES)
        code = error_set(error, CODE_RESOURCE_EXHAUSTED, "%zu nodes; at most %d", spec->n_nodes,
                         LIMIT_NODES);
    for (size_t i = 0; i < spec->n_nodes && code == CODE_OK; i++)
        code = check_node(spec, i, error);
    if (code == CODE_OK)
        code = (spec->rules.holds_weights ? check_weights : check_no_weights)(spec, error);
    if (code == CODE_OK)
        code = optimizers_check(spec, error);
    if (code == CODE_OK)
        code = check_names_unique(spec, error);
    if (code == CODE_OK)
        code = check_model_bytes(spec, error);
    if (code == CODE_OK && spec->spread.servers > 0)
        code = check_share(spec, error);
    if (code == CODE_OK && spec->has_elastic_spec)
        code = check_elastic_spec(spec, error);
    if (code == CODE_OK && spec->n_chunks > 0)
        code = check_chunks(spec, error);
    return code;
}
