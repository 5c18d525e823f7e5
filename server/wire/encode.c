/* The fields of protobuf-c's structures are not const, but packing only reads them. */
#include "wire/encode.h"

#include <string.h>

#include "base/checked.h"
#include "core/elastic/elastic_job.h"
#include "core/elastic/members.h"
#include "core/elastic/placements.h"
#include "core/elastic/presence.h"
#include "core/elastic/tombstones.h"
#include "core/requests/pull.h"
#include "core/rounds/id_tables.h"
#include "core/rounds/round.h"
#include "core/rounds/weights.h"
#include "proto/descriptors.h"
#include "proto/tensor_list.h"

/* Makes `member` the result of the response. */
#define RESULT(to, member, MEMBER, init)                         \
    (init(&(to)->member), (to)->response.member = &(to)->member, \
     (to)->response.result_case = GRADFOLD__V1__RESPONSE__RESULT_##MEMBER)

/* -- Jobs and rounds: NULL when the arena is full -- */

static Gradfold__V1__RoundStatus *encode_round(struct arena *arena, const struct round *round,
                                               uint64_t now_ms)
{
    Gradfold__V1__RoundStatus *to = arena_alloc(arena, sizeof *to);
    const uint32_t most = round->n_final + (round->in_place ? round->in_place->n_waiting : 0);
    uint32_t *workers = arena_alloc(arena, most * sizeof *workers);
    if (!to || !workers)
        return NULL;
    gradfold__v1__round_status__init(to);
    SET(to, round, round->number);
    SET(to, state, (Gradfold__V1__RoundState)round->state);
    SET(to, pushes, round->pushes);
    SET(to, bytes, round->bytes);
    SET(to, age_ms, now_ms - round->opened_ms);
    to->final_workers = workers;
    for (uint32_t word = 0; /* a part can have millions */
         to->n_final_workers < most && word * UINT64_C(64) < round->part->rules.world_size; word++)
        for (uint64_t bits = round_arrived_workers(round, word); bits != 0; bits &= bits - 1)
            workers[to->n_final_workers++] = word * 64 + (uint32_t)__builtin_ctzll(bits);
    return to;
}

static void encode_node(const struct node *node, Gradfold__V1__Node *to)
{
    gradfold__v1__node__init(to);
    to->name = (char *)node->name;
    SET(to, dtype, (Gradfold__V1__DType)node->dtype);
    to->shape = (uint64_t *)node->shape;
    to->n_shape = node->ndim;
    SET(to, requires_grad, node->requires_grad);
    SET(to, expected, node->expected);
    SET(to, auxiliary, node->auxiliary);
    if (node->is_loss)
        SET(to, loss, true);
    if (node->rounding != ROUNDING_OFF)
        SET(to, rounding, (Gradfold__V1__Rounding)node->rounding);
}

static bool encode_optimizer(struct arena *arena, const struct optimizer *from,
                             Gradfold__V1__Optimizer **message)
{
    Gradfold__V1__Optimizer *to = *message = arena_alloc(arena, sizeof *to);
    if (!to)
        return false;
    gradfold__v1__optimizer__init(to);
    SET(to, kind, (Gradfold__V1__OptimizerKind)from->kind);
    to->has_lr = (to->lr = from->numbers[NUMBER_LR]) != 0;
    to->has_weight_decay = (to->weight_decay = from->numbers[NUMBER_WEIGHT_DECAY]) != 0;
    to->has_momentum = (to->momentum = from->numbers[NUMBER_MOMENTUM]) != 0;
    to->has_beta1 = (to->beta1 = from->numbers[NUMBER_BETA1]) != 0;
    to->has_beta2 = (to->beta2 = from->numbers[NUMBER_BETA2]) != 0;
    to->has_eps = (to->eps = from->numbers[NUMBER_EPS]) != 0;
    to->initial_accumulator_value = from->numbers[NUMBER_INITIAL_ACCUMULATOR_VALUE];
    to->has_initial_accumulator_value = to->initial_accumulator_value != 0;
    to->has_nesterov = to->nesterov = from->nesterov;
    to->has_rowwise = to->rowwise = from->rowwise;
    return true;
}

static bool encode_held_node(struct arena *arena, const struct held_node *held,
                             Gradfold__V1__Node *to)
{
    if (held->rows > 0)
        SET(to, rows, held->rows);
    if (held->table) {
        SET(to, capacity, held->capacity);
        SET(to, stored_rows, held->table->stored);
    }
    if (held->has_init) {
        if (!(to->init = arena_alloc(arena, sizeof *to->init)))
            return false;
        gradfold__v1__uniform__init(to->init);
        SET(to->init, low, held->init.low);
        SET(to->init, high, held->init.high);
        SET(to->init, seed, held->init.seed);
    }
    return !held->has_own_optimizer || encode_optimizer(arena, &held->optimizer, &to->optimizer);
}

bool encode_nodes(struct arena *arena, const struct part *part, struct encoded *description)
{
    const struct tape *tape = &part->tape;
    Gradfold__V1__JobSpec *to = description->describe_job.job->spec;
    Gradfold__V1__Node *nodes = arena_alloc(arena, tape->size * sizeof *nodes);
    to->nodes = arena_alloc(arena, tape->size * sizeof *to->nodes);
    if (!nodes || !to->nodes)
        return false;
    to->n_nodes = tape->size;
    for (size_t i = 0; i < tape->size; i++) {
        encode_node(&tape->nodes[i], &nodes[i]);
        to->nodes[i] = &nodes[i];
        if (part->held && !encode_held_node(arena, &part->held[i], &nodes[i]))
            return false;
    }
    return true;
}

/* Leaves *to NULL if the placement has no id. */
static bool encode_placement(struct arena *arena, const struct placement *from,
                             Gradfold__V1__Placement **to)
{
    if (from->id == 0)
        return true;
    uint32_t *servers = arena_alloc(arena, from->n_servers * sizeof *servers);
    if (!servers || !(*to = arena_alloc(arena, sizeof **to)))
        return false;
    gradfold__v1__placement__init(*to);
    SET(*to, id, from->id);
    SET(*to, run, from->run);
    SET(*to, first_step, from->first_step);
    (*to)->servers = memcpy(servers, from->servers, from->n_servers * sizeof *servers);
    (*to)->n_servers = from->n_servers;
    return true;
}

static bool encode_elastic(struct arena *arena, const struct part *part, Gradfold__V1__JobSpec *to)
{
    if (!encode_placement(arena, &part->placement, &to->placement))
        return false;
    to->n_chunks = part->n_chunks;
    to->chunks = arena_alloc(arena, part->n_chunks * sizeof *to->chunks);
    for (uint32_t i = 0; to->chunks && i < part->n_chunks; i++)
        to->chunks[i] = part->chunk_begins[i + 1] - part->chunk_begins[i];
    if (!part->elastic || !to->chunks)
        return to->chunks;
    if (!(to->elastic_spec = arena_alloc(arena, sizeof *to->elastic_spec)))
        return false;
    const struct elastic_spec *from = &part->elastic->spec;
    gradfold__v1__elastic_spec__init(to->elastic_spec);
    SET(to->elastic_spec, microbatches, from->microbatches);
    if (from->rounding != ROUNDING_OFF)
        SET(to->elastic_spec, rounding, (Gradfold__V1__Rounding)from->rounding);
    SET(to->elastic_spec, gradients_hash, from->gradients_hash);
    SET(to->elastic_spec, reduction, (Gradfold__V1__Reduction)from->reduction);
    to->elastic_spec->settings = (char *)from->settings;
    return true;
}

static bool encode_spread(struct arena *arena, const struct part *part, Gradfold__V1__JobSpec *spec)
{
    spec->spread = arena_alloc(arena, sizeof *spec->spread);
    if (!spec->spread)
        return false;
    gradfold__v1__spread__init(spec->spread);
    SET(spec->spread, servers, part->spread.servers);
    SET(spec->spread, servers_hash, part->spread.servers_hash);
    SET(spec->spread, model_nodes, part->spread.model_nodes);
    return true;
}

/* Without the nodes. */
static Gradfold__V1__JobStatus *encode_part(struct arena *arena, const struct part *part,
                                            uint64_t now_ms)
{
    const struct part_rules *rules = &part->rules;
    const struct round *oldest = list_entry(part->rounds.next, struct round, link);
    const uint64_t n_rounds = round_open(part)->number - oldest->number + 1;
    Gradfold__V1__JobStatus *to = arena_alloc(arena, sizeof *to);
    Gradfold__V1__JobSpec *spec = arena_alloc(arena, sizeof *spec);
    Gradfold__V1__RoundStatus **rounds = arena_alloc(arena, n_rounds * sizeof *rounds);
    if (!to || !spec || !rounds)
        return NULL;
    gradfold__v1__job_spec__init(spec);
    if (part->is_elastic && !encode_elastic(arena, part, spec))
        return NULL;
    if (part_is_share(part) && !encode_spread(arena, part, spec))
        return NULL;
    if (part->optimizer.kind > OPTIMIZER_ADD &&
        !encode_optimizer(arena, &part->optimizer, &spec->optimizer))
        return NULL;
    spec->name = (char *)part->job->name;
    spec->part = (char *)part->name;
    SET(spec, number, part->number);
    SET(spec, internal, part->internal);
    if (part->is_elastic)
        SET(spec, elastic, true);
    if (part->round_bytes > 0)
        SET(spec, round_bytes, part->round_bytes);
    SET(spec, world_size, rules->world_size);
    SET(spec, quorum, rules->quorum);
    SET(spec, grace_ms, rules->grace_ms);
    SET(spec, reduction, (Gradfold__V1__Reduction)rules->reduction);
    SET(spec, error_feedback, rules->error_feedback);
    SET(spec, accumulation, (Gradfold__V1__Accumulation)rules->accumulation);
    SET(spec, non_finite, (Gradfold__V1__NonFinite)rules->non_finite);
    SET(spec, retain_rounds, rules->retain_rounds);
    SET(spec, durability, (Gradfold__V1__Durability)rules->durability);
    gradfold__v1__job_status__init(to);
    SET(to, job_id, part->uid);
    if (rules->holds_weights)
        SET(spec, holds_weights, true);
    if (rules->sums_by_default)
        SET(spec, sums_by_default, true);
    if (part->training != 0)
        SET(spec, training, part->training);
    if (part->weights)
        SET(to, version, weights_version(part));
    if (weights_are_loading(part))
        SET(to, loaded_bytes, part->loaded_bytes);
    if (part->is_damaged)
        SET(to, is_damaged, true);
    if (part->overflowed)
        SET(to, overflowed, (uint32_t)(part->overflowed - part->tape.nodes));
    to->spec = spec;
    to->rounds = rounds;
    list_each (link, &part->rounds) {
        rounds[to->n_rounds] = encode_round(arena, list_entry(link, struct round, link), now_ms);
        if (!rounds[to->n_rounds++])
            return NULL;
    }
    return to;
}

static void add_name(Gradfold__V1__ListJobsResult *to, const char *name, const struct part *part)
{
    to->numbers[to->n_numbers++] = part->number;
    to->jobs[to->n_jobs++] = (char *)(name ? name : part->name);
}

/* Lists the parts of the job, or all jobs if job is "". */
static bool encode_names(struct arena *arena, const struct core *core, const char *job,
                         Gradfold__V1__ListJobsResult *to)
{
    const struct job *found = job[0] ? core_find_job(core, job) : NULL;
    size_t most = found ? found->n_parts : 0;
    for (const struct job *next = NULL; !job[0] && (next = core_next_job(core, next));)
        most++;
    to->jobs = arena_alloc(arena, most * sizeof *to->jobs);
    to->numbers = arena_alloc(arena, most * sizeof *to->numbers);
    if (!to->jobs || !to->numbers)
        return false;
    for (const struct part *part = NULL; found && (part = job_next_part(found, part));)
        add_name(to, NULL, part);
    for (const struct job *next = NULL; !job[0] && (next = core_next_job(core, next));)
        add_name(to, next->name, job_main_part(next));
    return true;
}

/* -- Pulls -- */

static void encode_gradient(const struct gradient *g, bool in_segment, Gradfold__V1__Gradient *to)
{
    gradfold__v1__gradient__init(to);
    SET(to, node, g->id);
    SET(to, dtype, (Gradfold__V1__DType)g->node->dtype);
    to->shape = (uint64_t *)g->node->shape;
    to->n_shape = g->node->ndim;
    SET(to, contributions, g->contributions);
    if (g->weight != g->contributions)
        SET(to, weight, g->weight);
    if (in_segment && g->data)
        SET(to, offset, g->offset);
}

static bool encode_gradients(struct arena *arena, const struct pull *pull, bool in_segment,
                             Gradfold__V1__PullResult *to)
{
    Gradfold__V1__Gradient *gradients = arena_alloc(arena, pull->n_nodes * sizeof *gradients);
    to->gradients = arena_alloc(arena, pull->n_nodes * sizeof *to->gradients);
    if (!gradients || !to->gradients)
        return false;
    to->n_gradients = pull->n_nodes;
    for (size_t i = 0; i < pull->n_nodes; i++) {
        struct gradient g;
        pull_gradient(pull, i, &g);
        encode_gradient(&g, in_segment, &gradients[i]);
        to->gradients[i] = &gradients[i];
    }
    return true;
}

static bool encode_sums(struct arena *arena, const struct pull *pull, size_t n_dimensions,
                        bool in_segment, Gradfold__V1__PullResult *to)
{
    Gradfold__V1__TensorList *list = to->sums = arena_alloc(arena, sizeof *list);
    void *memory = arena_alloc(arena, tensor_list_bytes(pull->n_nodes, n_dimensions));
    if (!list || !memory)
        return false;
    tensor_list_init(list, memory, pull->n_nodes, n_dimensions);
    list->n_contributions = list->n_weights = pull->n_nodes;
    list->n_offsets = in_segment ? pull->n_nodes : 0;
    uint64_t *dimension = list->dimensions;
    for (size_t i = 0; i < pull->n_nodes; i++) {
        struct gradient g;
        pull_gradient(pull, i, &g);
        list->nodes[i] = g.id;
        list->dtypes[i] = g.node->dtype;
        list->ndims[i] = (uint32_t)g.node->ndim;
        list->contributions[i] = g.contributions;
        list->weights[i] = g.weight;
        list->offsets[i] = g.offset;
        for (size_t d = 0; d < g.node->ndim; d++)
            *dimension++ = g.node->shape[d];
    }
    tensor_list_shorten(list);
    return true;
}

static bool encode_pull(struct arena *arena, const struct pull *pull, const struct view_reply *view,
                        Gradfold__V1__PullResult *to, uint64_t *body_bytes)
{
    size_t n_dimensions = 0;
    for (size_t i = 0; i < pull->n_nodes; i++) {
        const struct node *node = pull_node(pull, i);
        n_dimensions += node->ndim;
        if (!view && !checked_add(*body_bytes, node->bytes, body_bytes))
            return false;
    }
    if (pull->as_list ? !encode_sums(arena, pull, n_dimensions, view, to)
                      : !encode_gradients(arena, pull, view, to))
        return false;
    SET(to, round, pull->number);
    SET(to, job_id, pull->part->uid);
    SET(to, state, (Gradfold__V1__RoundState)pull->state);
    to->has_is_version = to->is_version = pull->part->rules.holds_weights;
    if (!view) {
        /* The rest of a reply with weights could be of a later version. */
        if (*body_bytes >= DEFAULT_CONTINUE_BYTES_MIN && !pull->part->rules.holds_weights)
            SET(to, origin, pull_origin(pull));
        if (pull->skip > 0)
            SET(to, skip, pull->skip);
        *body_bytes -= pull->skip;
        return true;
    }
    SET(to, segment, view->segment->id);
    if (view->fd != NO_DESCRIPTOR)
        SET(to, segment_bytes, view->segment->bytes);
    to->n_retired = view->n_retired;
    to->retired = (uint64_t *)view->retired;
    return true;
}

/* -- Keys -- */

static bool encode_keys(struct arena *arena, const struct reply *reply,
                        Gradfold__V1__ReadResult *to)
{
    const size_t prefix_bytes = strlen(reply->prefix);
    const size_t keys_max = reply->part->value_bytes / KEY_OWN_BYTES;
    if (!(to->keys = arena_alloc(arena, keys_max * sizeof *to->keys)))
        return false;
    list_each (link, &reply->part->values) {
        struct key_value *from = list_entry(link, struct key_value, link);
        if (strncmp(from->key, reply->prefix, prefix_bytes) != 0)
            continue;
        Gradfold__V1__KeyValue *entry = to->keys[to->n_keys++] = arena_alloc(arena, sizeof *entry);
        if (!entry)
            return false;
        gradfold__v1__key_value__init(entry);
        entry->key = from->key;
        SET(entry, value, ((ProtobufCBinaryData){from->bytes, (uint8_t *)from->data}));
    }
    return true;
}

/* -- Elastic jobs: false when the arena is full -- */

static bool encode_tombstones(struct arena *arena, const struct core *core, const char *job,
                              enum tombstone_kind kind, uint64_t **to, size_t *n)
{
    if ((*to = arena_alloc(arena, LIMIT_NAMED_RUNS * sizeof **to)))
        *n = tombstones_of(core, job, kind, *to);
    return *to;
}

/* Leaves *to NULL if there is no checkpoint. */
static bool encode_head(struct arena *arena, const struct elastic_job *elastic,
                        Gradfold__V1__CheckpointHead **to)
{
    const struct checkpoint *current = &elastic->checkpoints.current;
    if (!current->blobs)
        return true;
    if (!(*to = arena_alloc(arena, sizeof **to)))
        return false;
    gradfold__v1__checkpoint_head__init(*to);
    SET(*to, step, current->step);
    SET(*to, hash, current->hash);
    SET(*to, lineage, current->lineage);
    SET(*to, non_finite, current->non_finite);
    SET(*to, is_result, elastic_job_is_finished(elastic));
    SET(*to, finish, elastic_job_has_ended(elastic));
    if (elastic_job_witness(elastic) != NULL)
        SET(*to, has_witness, true);
    return true;
}

/* part: the checkpoint part */
static bool encode_coordination(struct arena *arena, const struct part *part,
                                Gradfold__V1__Placement **to)
{
    const struct coordination *from = &part->elastic->placement;
    const struct placement placement = {from->id, part->uid, from->base.step, from->servers,
                                        from->n_servers};
    if (!encode_placement(arena, &placement, to))
        return false;
    SET(*to, kept_means, from->kept_means);
    SET(*to, dropped_steps, from->dropped_steps);
    return true;
}

/* An empty assignment is left out. */
static bool encode_assignment(struct arena *arena, struct assignment assignment,
                              Gradfold__V1__Assignment **to)
{
    if (assignment.microbatches == 0)
        return true;
    Gradfold__V1__Assignment *message = arena_alloc(arena, sizeof *message);
    if (message == NULL)
        return false;
    gradfold__v1__assignment__init(message);
    SET(message, first, assignment.first);
    SET(message, microbatches, assignment.microbatches);
    *to = message;
    return true;
}

static bool encode_claim(struct arena *arena, const struct reply *reply,
                         Gradfold__V1__ClaimResult *to)
{
    const struct claim_answer *answer = &reply->claim;
    SET(to, order, (Gradfold__V1__Order)answer->order);
    SET(to, means, elastic_job_steps_done(reply->part->elastic));
    SET(to, workers, (uint32_t)reply->part->elastic->n_workers);
    SET(to, first_mean, reply->part->elastic->placement.first_mean);
    SET(to, reached_step, reply->part->elastic->placement.reached_step);
    SET(to, is_reporter, answer->is_reporter);
    SET(to, hardware, answer->hardware);
    SET(to, libraries, answer->libraries);
    if (answer->order == ORDER_MOVE)
        SET(to, successor, answer->successor);
    if (answer->deaths > 0) {
        SET(to, deaths, answer->deaths);
        SET(to, fatal, answer->fatal);
    }
    if (!encode_assignment(arena, answer->assignment, &to->assignment))
        return false;
    if (!encode_assignment(arena, answer->part, &to->part))
        return false;
    return encode_head(arena, reply->part->elastic, &to->checkpoint) &&
           (answer->order != ORDER_START ||
            encode_coordination(arena, reply->part, &to->placement));
}

static bool encode_load(struct arena *arena, const struct reply *reply,
                        Gradfold__V1__LoadResult *to)
{
    const struct part *part = reply->part;
    const struct checkpoint *current = &part->elastic->checkpoints.current;
    to->n_blobs = reply->without_blobs ? 0 : current->n_blobs;
    to->blobs = arena_alloc(arena, to->n_blobs * sizeof *to->blobs);
    Gradfold__V1__Blob *blobs = arena_alloc(arena, to->n_blobs * sizeof *blobs);
    if (!blobs || !to->blobs)
        return false;
    for (size_t i = 0; i < to->n_blobs; i++) {
        const struct blob_name *name = &current->blobs[i]->name;
        gradfold__v1__blob__init(to->blobs[i] = &blobs[i]);
        SET(&blobs[i], hash, name->hash);
        SET(&blobs[i], check, name->check);
        SET(&blobs[i], bytes, name->bytes);
    }
    const bool replays =
        placement_continues_checkpoint(part->elastic) && !elastic_job_has_ended(part->elastic);
    SET(to, means, replays ? elastic_job_steps_done(part->elastic) : current->step);
    SET(to, job_id, part->uid);
    to->witness = (char *)(uintptr_t)elastic_job_witness(part->elastic);
    SET(to, is_witness_due, reply->is_witness_due);
    return encode_head(arena, part->elastic, &to->checkpoint);
}

/* Returns NULL if the arena is full. */
static Gradfold__V1__Member *encode_member(struct arena *arena, const struct job_member *from)
{
    Gradfold__V1__Member *to = arena_alloc(arena, sizeof *to);
    char *address = arena_alloc(arena, sizeof from->address);
    if (!to || !address)
        return NULL;
    gradfold__v1__member__init(to);
    to->address = memcpy(address, from->address, sizeof from->address);
    SET(to, id, from->id);
    SET(to, server, from->server);
    SET(to, run, from->run);
    SET(to, silent_s, from->silent_s);
    SET(to, is_reached, from->is_reached);
    SET(to, has_result, from->has_result);
    SET(to, folder, from->folder);
    SET(to, heard_depth, from->heard_depth);
    if (from->stage != STAGE_NONE)
        SET(to, stage, (Gradfold__V1__Stage)from->stage);
    return to;
}

static bool encode_members(struct arena *arena, const struct core *core, uint64_t now_ms,
                           Gradfold__V1__HealthCheckResult *to)
{
    const struct job_member own = members_own(core), *known, *announced[LIMIT_MEMBERS];
    if (own.stage ==
        STAGE_NONE) /* the workers of other jobs must not be led to different servers */
        return true;
    to->n_announced = members_announced(core, now_ms, announced);
    to->n_known = members_known(core, &known);
    to->own = encode_member(arena, &own);
    to->announced = arena_alloc(arena, to->n_announced * sizeof *to->announced);
    to->known = arena_alloc(arena, to->n_known * sizeof *to->known);
    if (!to->own || !to->announced || !to->known)
        return false;
    for (size_t i = 0; i < to->n_announced; i++)
        if (!(to->announced[i] = encode_member(arena, announced[i])))
            return false;
    for (size_t i = 0; i < to->n_known; i++)
        if (!(to->known[i] = encode_member(arena, &known[i])))
            return false;
    return true;
}

static bool encode_health_check(struct arena *arena, const struct core *core,
                                const struct reply *reply, Gradfold__V1__HealthCheckResult *to)
{
    const struct job *job = core_find_job(core, reply->job_name);
    const struct elastic_job *elastic = job ? job->elastic : NULL;
    if (!encode_tombstones(arena, core, reply->job_name, TOMBSTONE_DELETED, &to->tombstones,
                           &to->n_tombstones))
        return false;
    if (!encode_tombstones(arena, core, reply->job_name, TOMBSTONE_SUPERSEDED, &to->superseded,
                           &to->n_superseded))
        return false;
    if (!encode_members(arena, core, reply->now_ms, to))
        return false;
    if (!elastic || !elastic_job_has_begun(elastic))
        return true;
    SET(to, job_id, elastic->part->uid);
    SET(to, means, elastic_job_steps_done(elastic));
    SET(to, users, presence_count_users(elastic, reply->now_ms));
    if (!placement_is_handed_over(elastic, reply->now_ms))
        SET(to, workers, presence_count_workers(elastic, &reply->peer->worker, reply->now_ms));
    SET(to, saved_step, elastic->saved_step);
    SET(to, is_origin, !elastic->is_replica);
    return encode_head(arena, elastic, &to->checkpoint);
}

/* -- Responses -- */

void encode_status(struct encoded *to, uint64_t id, enum code code, const char *message)
{
    gradfold__v1__response__init(&to->response);
    gradfold__v1__status__init(&to->status);
    SET(&to->response, id, id);
    to->response.status = &to->status;
    SET(&to->status, code, (Gradfold__V1__Code)code);
    to->status.message = message[0] ? (char *)message : NULL;
}

/* False: the arena is full. */
static bool encode_result(struct arena *arena, const struct core *core, const struct reply *reply,
                          const struct view_reply *view, struct encoded *to, uint64_t *body_bytes)
{
    switch (reply->request) {
    case EVENT_CREATE_JOB:
        RESULT(to, create_job, CREATE_JOB, gradfold__v1__create_job_result__init);
        SET(&to->create_job, created, reply->created);
        to->create_job.job = encode_part(arena, reply->part, reply->now_ms);
        return to->create_job.job;
    case EVENT_DESCRIBE_JOB:
        RESULT(to, describe_job, DESCRIBE_JOB, gradfold__v1__describe_job_result__init);
        to->describe_job.job = encode_part(arena, reply->part, reply->now_ms);
        if (to->describe_job.job)
            to->describe_job.job->spec->given_names =
                reply->part->rules.holds_weights ? reply->part->given_names : nullptr;
        return to->describe_job.job;
    case EVENT_LIST_JOBS:
        RESULT(to, list_jobs, LIST_JOBS, gradfold__v1__list_jobs_result__init);
        return encode_names(arena, core, reply->job_name, &to->list_jobs);
    case EVENT_DELETE_JOB:
        RESULT(to, delete_job, DELETE_JOB, gradfold__v1__delete_job_result__init);
        return true;
    case EVENT_PUSH:
        RESULT(to, push, PUSH, gradfold__v1__push_result__init);
        if (reply->is_undecided) {
            SET(&to->push, undecided, true);
            SET(&to->push, round, reply->round);
            return true;
        }
        if (reply->verdict == 0) { /* the client must offer the push again */
            SET(&to->push, received, reply->received);
            return true;
        }
        SET(&to->push, verdict, (Gradfold__V1__Verdict)reply->verdict);
        SET(&to->push, round, reply->round);
        SET(&to->push, ignored, reply->ignored);
        SET(&to->push, job_id, reply->part->uid);
        return true;
    case EVENT_PULL:
        RESULT(to, pull, PULL, gradfold__v1__pull_result__init);
        return encode_pull(arena, reply->pull, view, &to->pull, body_bytes);
    case EVENT_CLOSE_ROUND:
        RESULT(to, close_round, CLOSE_ROUND, gradfold__v1__close_round_result__init);
        to->close_round.round = encode_round(arena, reply->closed, reply->now_ms);
        return to->close_round.round;
    case EVENT_PUT:
        RESULT(to, put, PUT, gradfold__v1__put_result__init);
        return true;
    case EVENT_READ:
        RESULT(to, read, READ, gradfold__v1__read_result__init);
        return encode_keys(arena, reply, &to->read);
    case EVENT_CLAIM:
        RESULT(to, claim, CLAIM, gradfold__v1__claim_result__init);
        return encode_claim(arena, reply, &to->claim);
    case EVENT_SAVE:
        RESULT(to, save, SAVE, gradfold__v1__save_result__init);
        to->save.missing = reply->part->elastic->checkpoints.missing;
        to->save.n_missing = reply->without_blobs ? 0 : reply->part->elastic->checkpoints.n_missing;
        return true;
    case EVENT_LOAD:
        RESULT(to, load, LOAD, gradfold__v1__load_result__init);
        return encode_load(arena, reply, &to->load);
    case EVENT_HEALTH_CHECK:
        RESULT(to, health_check, HEALTH_CHECK, gradfold__v1__health_check_result__init);
        return encode_health_check(arena, core, reply, &to->health_check);
    default: /* no request */
        break;
    }
    return true;
}

enum code encode_reply(struct arena *arena, const struct core *core, const struct reply *reply,
                       const struct view_reply *view, struct encoded *to, uint64_t *body_bytes,
                       struct error *error)
{
    *body_bytes = 0;
    encode_status(to, reply->request_id, reply->error.code, reply->error.message);
    if (reply->error.code != CODE_OK || encode_result(arena, core, reply, view, to, body_bytes))
        return CODE_OK;
    return error_set(error, CODE_RESOURCE_EXHAUSTED, "the response is too large");
}

void encode_done(struct encoded *to, uint64_t request_id, Gradfold__V1__Request__OpCase request)
{
    encode_status(to, request_id, CODE_OK, "");
    if (request == GRADFOLD__V1__REQUEST__OP_HELLO)
        RESULT(to, hello, HELLO, gradfold__v1__hello_result__init);
    else if (request == GRADFOLD__V1__REQUEST__OP_KEEP_ALIVE)
        RESULT(to, keep_alive, KEEP_ALIVE, gradfold__v1__keep_alive_result__init);
    else if (request == GRADFOLD__V1__REQUEST__OP_GOODBYE)
        RESULT(to, goodbye, GOODBYE, gradfold__v1__goodbye_result__init);
    else if (request == GRADFOLD__V1__REQUEST__OP_ADD_BUFFER)
        RESULT(to, add_buffer, ADD_BUFFER, gradfold__v1__add_buffer_result__init);
    else if (request == GRADFOLD__V1__REQUEST__OP_DROP_BUFFER)
        RESULT(to, drop_buffer, DROP_BUFFER, gradfold__v1__drop_buffer_result__init);
    else
        RESULT(to, end_view, END_VIEW, gradfold__v1__end_view_result__init);
}

void encode_heartbeat(struct encoded *to, const char *stall_reason, bool has_advanced)
{
    encode_status(to, 0, CODE_OK, "");
    RESULT(to, heartbeat, HEARTBEAT, gradfold__v1__heartbeat__init);
    to->heartbeat.stall_reason = (char *)stall_reason;
    to->heartbeat.has_has_advanced = to->heartbeat.has_advanced = has_advanced;
}
