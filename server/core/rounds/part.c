#include "core/rounds/part.h"

#include <inttypes.h>
#include <stdio.h>
#include <stdlib.h>
#include <string.h>

#include "base/shape.h"
#include "core/rounds/id_tables.h"
#include "core/rounds/optimizer_check.h"
#include "core/rounds/part_check.h"
#include "core/rounds/seats.h"
#include "core/state.h"

/* The rules with defaults and limits. */
static struct part_rules effective_rules(const struct part_spec *spec)
{
    struct part_rules rules = spec->rules;
    if (rules.quorum == 0)
        rules.quorum = rules.world_size;
    if (rules.grace_ms > LIMIT_TIME_MS)
        rules.grace_ms = LIMIT_TIME_MS;
    if (spec->n_chunks > 0) /* workers can compute lost mean gradients again */
        rules.durability = DURABILITY_MEMORY;
    return rules;
}

/* Clients can read sums in a segment, so each node is aligned. */
static uint64_t aligned(uint64_t offset, enum dtype dtype)
{
    uint64_t size = dtype_alignment(dtype);
    return (offset + size - 1) / size * size;
}

/* Nodes, shapes and names share one allocation. */
static bool build_tape(struct part *part, const struct part_spec *spec)
{
    size_t n_dims = 0;
    size_t n_chars = 1;
    for (size_t i = 0; i < spec->n_nodes; i++) {
        n_dims += spec->nodes[i].ndim;
        n_chars += strlen(spec->nodes[i].name) + 1;
    }
    part->list_bytes = spec->n_nodes * sizeof(struct node) + n_dims * sizeof(uint64_t) + n_chars;
    struct node *nodes = malloc(part->list_bytes);
    if (nodes == NULL)
        return false;
    uint64_t *shapes = (void *)(nodes + spec->n_nodes);
    char *names = (void *)(shapes + n_dims);
    uint64_t offset = arrays_weights_offset(spec);
    for (size_t i = 0; i < spec->n_nodes; i++) {
        const struct node_spec *s = &spec->nodes[i];
        struct node *n = &nodes[i];
        size_t name_size = strlen(s->name) + 1;
        *n = (struct node){.name = names,
                           .shape = shapes,
                           .ndim = s->ndim,
                           .dtype = (enum dtype)s->dtype,
                           .requires_grad = s->requires_grad,
                           .auxiliary = s->auxiliary,
                           .is_loss = s->is_loss,
                           .rounding = (uint8_t)s->rounding,
                           .expected = s->expected,
                           .rows = s->rows,
                           .offset = aligned(offset, (enum dtype)s->dtype)};
        if (s->ndim > 0)
            memcpy(shapes, s->shape, s->ndim * sizeof *shapes);
        memcpy(names, s->name, name_size);
        must(shape_size(n->dtype, n->shape, n->ndim, &n->elements, &n->bytes));
        if (s->capacity > 0)
            must(shape_size(n->dtype, n->shape + 1, n->ndim - 1, &n->width, &(uint64_t){}));
        else if (n->rows > 0 && n->shape[0] > 0)
            n->width = n->elements / n->shape[0];
        if (n->requires_grad)
            offset = n->offset + n->bytes;
        part->has_tables |= n->rows > 0;
        n->has_residuals = part_residuals_bytes(spec, i) > 0;
        n->residuals_offset = part->residuals_bytes;
        part->residuals_bytes += part_residuals_bytes(spec, i);
        shapes += s->ndim;
        names += name_size;
    }
    part->tape = (struct tape){.nodes = nodes, .size = spec->n_nodes};
    part->grads_bytes = part->version_bytes = offset;
    return true;
}

static bool copy_given_names(struct part *part, const struct part_spec *spec)
{
    if (spec->given_names == NULL)
        return true;
    part->list_bytes += strlen(spec->given_names) + 1;
    part->given_names = strdup(spec->given_names);
    return part->given_names != NULL;
}

static bool build_chunks(struct part *part, const struct part_spec *spec)
{
    if (spec->n_chunks == 0)
        return true;
    part->n_chunks = (uint32_t)spec->n_chunks;
    part->chunk_begins = calloc(spec->n_chunks + 1, sizeof *part->chunk_begins);
    part->list_bytes += (spec->n_chunks + 1) * sizeof *part->chunk_begins;
    for (size_t i = 0; part->chunk_begins != NULL && i < spec->n_chunks; i++)
        part->chunk_begins[i + 1] = part->chunk_begins[i] + spec->chunks[i];
    const size_t servers_bytes = spec->placement.n_servers * sizeof *spec->placement.servers;
    uint32_t *servers = malloc(servers_bytes + 1);
    if (servers != NULL && servers_bytes > 0)
        memcpy(servers, spec->placement.servers, servers_bytes);
    part->placement = spec->placement;
    part->placement.servers = servers;
    part->list_bytes += servers_bytes;
    return part->chunk_begins != NULL && servers != NULL;
}

static enum part_kind kind_of_spec(const struct part_spec *spec)
{
    if (spec->has_elastic_spec)
        return PART_CHECKPOINT;
    if (spec->n_chunks == 0)
        return PART_PLAIN;
    return spec->name[0] == '\0' ? PART_GRADIENTS : PART_GRADIENT_SHARD;
}

static bool expects_all(const struct part *part)
{
    bool has_sums = false;
    for (size_t i = 0; i < part->tape.size; i++) {
        const struct node *node = &part->tape.nodes[i];
        if (node->requires_grad && node->expected == 0)
            return false;
        has_sums |= node->requires_grad;
    }
    return has_sums && part->kind == PART_PLAIN && !part_has_quorum(part);
}

enum code part_create(const struct part_spec *spec, struct part **part, struct error *error)
{
    enum code code = part_check(spec, error);
    if (code != CODE_OK)
        return code;
    struct part *p = calloc(1, sizeof *p);
    if (p == NULL)
        return error_set(error, CODE_RESOURCE_EXHAUSTED, "memory is exhausted");
    p->kind = kind_of_spec(spec);
    p->number = spec->number;
    p->internal = spec->internal;
    p->is_elastic = spec->is_elastic;
    p->round_bytes = spec->round_bytes;
    p->rules = effective_rules(spec);
    p->spread = spec->spread;
    p->training = spec->training;
    p->refs = 1;
    list_init(&p->link);
    list_init(&p->of_job);
    list_init(&p->rounds);
    list_init(&p->intakes);
    list_init(&p->waiting);
    list_init(&p->queued);
    list_init(&p->spare);
    list_init(&p->values);
    p->name = strdup(spec->name);
    const bool is_asynchronous = part_has_quorum(p) || p->rules.holds_weights;
    const uint64_t last_pushes_bytes = last_pushes_init(
        &p->last_pushes, p->rules.world_size, is_asynchronous ? LIMIT_DISPLACED_PUSHES : 0);
    p->pushers = calloc(part_traced_workers(p), sizeof *p->pushers);
    const size_t n_seats = p->kind == PART_PLAIN && !p->internal ? p->rules.world_size : 0;
    p->seats = n_seats > 0 ? calloc(n_seats, sizeof *p->seats) : NULL;
    const bool lacks_seats = n_seats > 0 && p->seats == NULL;
    if (p->name == NULL || last_pushes_bytes == 0 || p->pushers == NULL || lacks_seats ||
        !build_tape(p, spec) || !build_chunks(p, spec) || !copy_given_names(p, spec) ||
        (p->rules.holds_weights && !arrays_build(p, spec))) {
        part_unref(p);
        return error_set(error, CODE_RESOURCE_EXHAUSTED, "memory is exhausted");
    }
    p->list_bytes += last_pushes_bytes + part_traced_workers(p) * sizeof *p->pushers +
                     n_seats * sizeof *p->seats;
    p->expects_all = expects_all(p);
    for (size_t i = 0; i < p->tape.size; i++)
        p->expects_some |= p->tape.nodes[i].expected > 0;
    *part = p;
    return CODE_OK;
}

static enum code compare_node(const struct node *n, const struct node_spec *s, size_t i,
                              struct error *error)
{
    char is[SHAPE_TEXT_MAX];
    char asked[SHAPE_TEXT_MAX];
    const char *exists = "the job exists with a different spec";
    if (strcmp(n->name, s->name) != 0)
        return error_set(error, CODE_ALREADY_EXISTS, "%s: node %zu: name is '%.80s', not '%.80s'",
                         exists, i, n->name, s->name);
    if ((int)n->dtype != s->dtype)
        return error_set(error, CODE_ALREADY_EXISTS, "%s: node %zu: dtype is %s, not %s", exists, i,
                         dtype_name((int)n->dtype), dtype_name(s->dtype));
    if (!shape_equal(n->shape, n->ndim, s->shape, s->ndim))
        return error_set(error, CODE_ALREADY_EXISTS, "%s: node %zu: shape is %s, not %s", exists, i,
                         shape_text(is, n->shape, n->ndim), shape_text(asked, s->shape, s->ndim));
    if (n->requires_grad != s->requires_grad)
        return error_set(error, CODE_ALREADY_EXISTS, "%s: node %zu: requires_grad is %s", exists, i,
                         n->requires_grad ? "true" : "false");
    if (n->expected != s->expected)
        return error_set(error, CODE_ALREADY_EXISTS,
                         "%s: node %zu: the number of expected contributions is %" PRIu32
                         ", not %" PRIu32,
                         exists, i, n->expected, s->expected);
    if ((n->rows > 0) != (s->rows > 0))
        return error_set(error, CODE_ALREADY_EXISTS,
                         "%s: node %zu: rows is %" PRIu32 ", not %" PRIu32, exists, i, n->rows,
                         s->rows);
    if (n->auxiliary != s->auxiliary)
        return error_set(error, CODE_ALREADY_EXISTS, "%s: node %zu: auxiliary is %s", exists, i,
                         n->auxiliary ? "true" : "false");
    if (n->rounding != s->rounding)
        return error_set(error, CODE_ALREADY_EXISTS, "%s: node %zu has another rounding", exists,
                         i);
    if (n->is_loss != s->is_loss)
        return error_set(error, CODE_ALREADY_EXISTS, "%s: node %zu: loss is %s", exists, i,
                         n->is_loss ? "true" : "false");
    return CODE_OK;
}

/* The part has as many chunks as the spec. */
static enum code compare_chunks(const struct part *part, const struct part_spec *spec,
                                struct error *error)
{
    for (size_t i = 0; i < spec->n_chunks; i++)
        if (part->chunk_begins[i + 1] - part->chunk_begins[i] != spec->chunks[i])
            return error_set(error, CODE_ALREADY_EXISTS,
                             "the job exists with a different spec: chunk %zu has other nodes", i);
    return CODE_OK;
}

static uint64_t model_nodes(struct spread spread, size_t n_nodes)
{
    return spread.servers > 0 ? spread.model_nodes : n_nodes;
}

/* The user knows the shapes of the model, and not those of the slices: see lib/held_layout.h. */
static enum code compare_model_shapes(const struct part *part, const struct part_spec *spec,
                                      struct error *error)
{
    char is[SHAPE_TEXT_MAX], asked[SHAPE_TEXT_MAX];
    const size_t n = part->spread.model_nodes;
    for (size_t i = 0; i < n && spec->n_nodes == 2 * n; i++) {
        const struct node *a = &part->tape.nodes[n + i];
        const struct node_spec *b = &spec->nodes[n + i];
        if (a->ndim > 0 && b->ndim > 0 && !shape_equal(a->shape, a->ndim, b->shape, b->ndim))
            return error_set(error, CODE_ALREADY_EXISTS,
                             "the job exists with a different spec: node %zu: shape is %s, not %s",
                             i, shape_text(is, a->shape + 1, a->ndim - 1),
                             shape_text(asked, b->shape + 1, b->ndim - 1));
    }
    return CODE_OK;
}

static enum code compare_spec(const struct part *part, const struct part_spec *spec,
                              struct error *error)
{
    const struct part_rules *is = &part->rules;
    struct part_rules asked = effective_rules(spec);
    if (is->holds_weights && is->quorum == 1 && asked.quorum == 1)
        asked.world_size = is->world_size;
    if (is->holds_weights != asked.holds_weights)
        return error_set(error, CODE_ALREADY_EXISTS,
                         is->holds_weights
                             ? "the job exists and holds weights. To join it, give initial "
                               "weights, which are then ignored, or describe the job"
                             : "the job exists, and holds no weights. Choose a different name");
    if (part_is_share(part) != (spec->spread.servers > 0))
        return error_set(error, CODE_ALREADY_EXISTS, "the job exists, and is %s",
                         part_is_share(part) ? "spread. Create it with spread=True"
                                             : "not spread. Choose a different name");
    const struct {
        const char *what;
        uint64_t is;
        uint64_t asked;
    } scalars[] = {
        {"world_size", is->world_size, asked.world_size},
        {"quorum", is->quorum, asked.quorum},
        {"grace_ms", is->grace_ms, asked.grace_ms},
        {"reduction", is->reduction, asked.reduction},
        {"accumulation", is->accumulation, asked.accumulation},
        {"non_finite", is->non_finite, asked.non_finite},
        {"retain_rounds", part_retained_rounds(part), asked.retain_rounds - part_is_share(part)},
        {"durability", is->durability, asked.durability},
        {"error_feedback", is->error_feedback, asked.error_feedback},
        {"internal", part->internal, spec->internal},
        {"elastic", part->is_elastic, spec->is_elastic},
        {"round_bytes", part->round_bytes, spec->round_bytes},
        {"the number of the part", part->number, spec->number},
        {"the placement", part->placement.id, spec->placement.id},
        {"the number of servers", part->spread.servers, spec->spread.servers},
        {"the hash of the servers", part->spread.servers_hash, spec->spread.servers_hash},
        {"the number of nodes", model_nodes(part->spread, part->tape.size),
         model_nodes(spec->spread, spec->n_nodes)},
        {"the number of chunks", part->n_chunks, spec->n_chunks},
        {"elastic_spec", part->kind == PART_CHECKPOINT, spec->has_elastic_spec},
    };
    for (size_t i = 0; i < sizeof scalars / sizeof *scalars; i++)
        if (scalars[i].is != scalars[i].asked)
            return error_set(error, CODE_ALREADY_EXISTS,
                             "the job exists with a different spec: %s is %" PRIu64
                             ", not %" PRIu64,
                             scalars[i].what, scalars[i].is, scalars[i].asked);
    if (is->holds_weights && compare_model_shapes(part, spec, error) != CODE_OK)
        return CODE_ALREADY_EXISTS;
    for (size_t i = 0; i < least(part->tape.size, spec->n_nodes); i++)
        if (compare_node(&part->tape.nodes[i], &spec->nodes[i], i, error) != CODE_OK)
            return CODE_ALREADY_EXISTS;
    if (part->tape.size != spec->n_nodes)
        return error_set(error, CODE_ALREADY_EXISTS, "the job exists, and is cut differently");
    return compare_chunks(part, spec, error);
}

enum code part_compare(const struct part *part, const struct part_spec *spec, struct error *error)
{
    const enum code code = compare_spec(part, spec, error);
    if (!part->rules.holds_weights || !spec->rules.holds_weights)
        return code;
    if (code == CODE_OK && optimizers_compare(part, spec, error) == CODE_OK)
        return CODE_OK;
    const struct error difference = *error;
    return error_set(
        error, CODE_ALREADY_EXISTS,
        "%s. To keep the model, run `gradfoldctl export`, and start a new job from the "
        "file: see `gradfoldctl import --help`",
        difference.message);
}

enum code part_check_client(const struct part *part, const struct event *event, struct error *error)
{
    if (part_has_optimizers(part) && event->peer->lacks_optimizers)
        return error_set(error, CODE_INVALID_ARGUMENT,
                         "job '%.200s' has an optimizer, which needs a client newer than 0.19.0. "
                         "Upgrade gradfold on this machine",
                         part->job->name);
    if (part_is_share(part) && part->rules.holds_weights && event->peer->lacks_optimizers)
        return error_set(error, CODE_INVALID_ARGUMENT,
                         "job '%.200s' has spread weights, which need a client newer than 0.19.0. "
                         "Upgrade gradfold on this machine",
                         part->job->name);
    if (!part_is_share(part) || event->knows_spread)
        return CODE_OK;
    return error_set(error, CODE_INVALID_ARGUMENT,
                     "job '%.200s' is spread, and this server has only share %" PRIu32
                     " of %" PRIu32 ". Create or describe the job first, with the list of all its "
                     "servers, and with a client newer than 0.18.0",
                     part->job->name, part->number, part->spread.servers);
}

void part_ref(struct part *part)
{
    part->refs++;
}

void job_unref(struct job *job)
{
    if (job != NULL && --job->refs == 0)
        free(job);
}

struct new_run_advice job_advise_new_run(const struct job *job)
{
    struct new_run_advice advice = {"For a new run, choose a different name"};
    const size_t used = strlen(advice.text);
    if (!job->holds_weights)
        snprintf(advice.text + used, sizeof advice.text - used,
                 ", or delete the job with `gradfoldctl delete %.60s`", job->name);
    return advice;
}

void part_unref(struct part *part)
{
    if (--part->refs > 0)
        return;
    must(list_empty(&part->rounds) && part->sums_bytes == 0 && part->staged_bytes == 0);
    list_remove(&part->queued);
    id_tables_free(part);
    free(part->held);
    free(part->closing_pin);
    free(part->growth);
    free((void *)(uintptr_t)part->tape.nodes);
    free(part->last_pushes.of_workers);
    free(part->seats);
    list_each (link, &part->values)
        free(list_entry(link, struct key_value, link));
    if (part->elastic != NULL)
        part->free_elastic_job(part->elastic);
    free(part->chunk_begins);
    free((void *)(uintptr_t)part->placement.servers);
    free(part->pushers);
    free(part->snapshot);
    free(part->name);
    free(part->given_names);
    job_unref(part->job);
    free(part);
}

enum optimizer_kind part_optimizer_kind(const struct part *part, size_t node)
{
    return part_has_optimizers(part) ? part->held[node].optimizer.kind : OPTIMIZER_ADD;
}

struct fold_rule part_rule(const struct part *part, size_t node)
{
    /* Workers of an elastic job divide these nodes by their weights themselves. */
    const struct node *own = &part->tape.nodes[node];
    const bool is_weighed = part_takes_partial_sums(part) && own->auxiliary && !own->is_loss;
    const enum optimizer_kind kind = part_optimizer_kind(part, node);
    const bool is_always_mean = is_weighed || kind == OPTIMIZER_REPLACE ||
                                (optimizer_takes_gradients(kind) && part->rules.sums_by_default);
    return (struct fold_rule){.dtype = own->dtype,
                              .rounding = (enum rounding)own->rounding,
                              .accumulation = part->rules.accumulation,
                              .reduction = is_always_mean ? REDUCTION_MEAN : part->rules.reduction};
}

struct round *round_open(const struct part *part)
{
    return list_entry(part->rounds.prev, struct round, link);
}

void job_mark_changed(struct core *core, struct job *job)
{
    if (job->elastic != NULL && list_empty(&job->changed))
        list_append(&core->changed_jobs, &job->changed);
}
