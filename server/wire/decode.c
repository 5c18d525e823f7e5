#include "wire/decode.h"

#include <string.h>

#include "base/utf8.h"
#include "core/rounds/partial_sums.h"
#include "proto/tensor_list.h"

/* protobuf-c gives an absent field the default of the schema. For enums, the schema has none. */
#define FIELD(message, name, absent) ((message)->has_##name ? (message)->name : (absent))

static const char *text_or_empty(const char *text)
{
    return text ? text : "";
}

static enum code refuse_header_size(struct error *error)
{
    return error_set(error, CODE_RESOURCE_EXHAUSTED,
                     "cannot read the request: its header needs too much memory");
}

/* Leaves *to nullptr for an absent message. Returns false if the arena is full. */
static bool decode_optimizer(struct arena *arena, const Gradfold__V1__Optimizer *from,
                             const struct optimizer **to)
{
    struct optimizer *optimizer = from ? arena_alloc(arena, sizeof *optimizer) : nullptr;
    if (optimizer)
        *optimizer = (struct optimizer){
            .kind = (enum optimizer_kind)FIELD(from, kind, 0),
            .nesterov = from->nesterov,
            .rowwise = from->rowwise,
            .numbers = {[NUMBER_LR] = from->lr,
                        [NUMBER_WEIGHT_DECAY] = from->weight_decay,
                        [NUMBER_MOMENTUM] = from->momentum,
                        [NUMBER_BETA1] = from->beta1,
                        [NUMBER_BETA2] = from->beta2,
                        [NUMBER_EPS] = from->eps,
                        [NUMBER_INITIAL_ACCUMULATOR_VALUE] = from->initial_accumulator_value}};
    *to = optimizer;
    return optimizer || !from;
}

static bool decode_init(struct arena *arena, const Gradfold__V1__Uniform *from,
                        const struct uniform **to)
{
    struct uniform *init = from ? arena_alloc(arena, sizeof *init) : nullptr;
    if (init)
        *init = (struct uniform){from->low, from->high, from->seed};
    *to = init;
    return init || !from;
}

static enum code decode_create_job(struct arena *arena, const Gradfold__V1__CreateJob *message,
                                   struct decoded *to, struct error *error)
{
    static const Gradfold__V1__JobSpec absent = GRADFOLD__V1__JOB_SPEC__INIT;
    const Gradfold__V1__JobSpec *from = message->spec ? message->spec : &absent;
    struct node_spec *nodes = arena_alloc(arena, from->n_nodes * sizeof *nodes);
    if (!nodes)
        return refuse_header_size(error);
    for (size_t i = 0; i < from->n_nodes; i++) {
        const Gradfold__V1__Node *node = from->nodes[i];
        nodes[i] = (struct node_spec){
            .name = text_or_empty(node->name),
            .dtype = (int)FIELD(node, dtype, 0),
            .shape = node->shape,
            .ndim = node->n_shape,
            .requires_grad = node->requires_grad,
            .expected = node->expected,
            .auxiliary = node->auxiliary,
            .is_loss = node->loss,
            .rows = node->rows,
            .rounding = (uint32_t)node->rounding,
            .capacity = node->capacity,
            .stored_rows = node->stored_rows,
        };
        if (!decode_optimizer(arena, node->optimizer, &nodes[i].optimizer) ||
            !decode_init(arena, node->init, &nodes[i].init))
            return refuse_header_size(error);
    }
    to->spec = (struct part_spec){
        .job = text_or_empty(from->name),
        .name = text_or_empty(from->part),
        .number = from->number,
        .internal = from->internal,
        .is_elastic = from->elastic,
        .round_bytes = from->round_bytes,
        .initial_version = from->initial_version,
        .training = from->holds_weights ? from->training : 0,
        .given_names = from->elastic ? NULL : from->given_names,
        .nodes = nodes,
        .n_nodes = from->n_nodes,
        .rules = {.world_size = from->world_size,
                  .quorum = from->quorum,
                  .grace_ms = from->grace_ms,
                  .reduction = (enum reduction)FIELD(from, reduction, (int)REDUCTION_SUM),
                  .accumulation =
                      (enum accumulation)FIELD(from, accumulation, (int)ACCUMULATION_EXACT),
                  .non_finite = (enum non_finite)FIELD(from, non_finite, (int)NON_FINITE_REJECT),
                  .durability = (enum durability)FIELD(from, durability, (int)DURABILITY_SERVER),
                  .retain_rounds = from->retain_rounds,
                  .error_feedback = from->error_feedback,
                  .sums_by_default = from->holds_weights && !from->has_reduction,
                  .holds_weights = from->holds_weights},
        .chunks = from->chunks,
        .n_chunks = from->n_chunks,
        .has_elastic_spec = from->elastic_spec != NULL,
        .run = message->run,
    };
    if (!decode_optimizer(arena, from->optimizer, &to->spec.optimizer))
        return refuse_header_size(error);
    if (from->elastic_spec)
        to->spec.elastic_spec = (struct elastic_spec){
            .microbatches = from->elastic_spec->microbatches,
            .settings = text_or_empty(from->elastic_spec->settings),
            .rounding = (uint32_t)from->elastic_spec->rounding,
            .gradients_hash = from->elastic_spec->gradients_hash,
            .reduction = (uint32_t)from->elastic_spec->reduction,
        };
    if (from->spread)
        to->spec.spread = (struct spread){.servers_hash = from->spread->servers_hash,
                                          .servers = from->spread->servers,
                                          .model_nodes = from->spread->model_nodes};
    if (from->placement && from->n_chunks > 0)
        to->spec.placement = (struct placement){.id = from->placement->id,
                                                .run = from->placement->run,
                                                .first_step = from->placement->first_step,
                                                .servers = from->placement->servers,
                                                .n_servers = from->placement->n_servers};
    to->event.spec = &to->spec;
    return CODE_OK;
}

/* The tensors of a push. */
struct tensors {
    size_t n;
    struct contribution *contributions;
    struct source *sources; /* NULL: the tensors are the body */
};

static bool tensors_allocate(struct arena *arena, size_t n, bool in_buffers, struct tensors *to)
{
    to->n = n;
    to->contributions = arena_alloc(arena, n * sizeof *to->contributions);
    to->sources = in_buffers ? arena_alloc(arena, n * sizeof *to->sources) : NULL;
    return to->contributions && (to->sources || !in_buffers);
}

/* Most tensors are in the buffer of the tensor before. */
static void set_source(struct source *sources, size_t i, const struct buffers *buffers,
                       uint64_t buffer, uint64_t offset)
{
    sources[i] = (struct source){.buffer = buffer, .offset = offset};
    if (i > 0 && sources[i - 1].buffer == buffer)
        sources[i].mapping = sources[i - 1].mapping;
    else if (buffers)
        sources[i].mapping = buffers_find(buffers, buffer);
}

static enum code decode_contributions(struct arena *arena, const Gradfold__V1__Push *from,
                                      const struct buffers *buffers, struct tensors *to,
                                      struct error *error)
{
    const bool in_buffers = from->n_contributions > 0 && from->contributions[0]->has_buffer;
    if (!tensors_allocate(arena, from->n_contributions, in_buffers, to))
        return refuse_header_size(error);
    for (size_t i = 0; i < to->n; i++) {
        const Gradfold__V1__Contribution *c = from->contributions[i];
        if (in_buffers != (c->has_buffer != 0))
            return error_set(error, CODE_INVALID_ARGUMENT,
                             "all tensors of a push must lie in buffers, or none");
        to->contributions[i] = (struct contribution){
            .node = c->node,
            .dtype = (int)FIELD(c, dtype, 0),
            .shape = c->shape,
            .ndim = c->n_shape,
        };
        if (in_buffers)
            set_source(to->sources, i, buffers, c->buffer, c->offset);
    }
    return CODE_OK;
}

static enum code decode_tensor_list(struct arena *arena, const Gradfold__V1__Push *from,
                                    const struct buffers *buffers, struct tensors *to,
                                    struct error *error)
{
    const Gradfold__V1__TensorList *list = from->tensors;
    const bool in_buffers = list->n_nodes > 0 && list->n_buffers > 0;
    if (from->n_contributions > 0)
        return error_set(error, CODE_INVALID_ARGUMENT,
                         "the push has both `contributions` and `tensors`");
    if (!tensor_list_has_shapes(list) || (in_buffers && !(tensor_list_fits(list, list->n_buffers) &&
                                                          tensor_list_fits(list, list->n_offsets))))
        return error_set(error, CODE_INVALID_ARGUMENT,
                         "a column of the push's `tensors` has a wrong number of entries");
    if (!tensors_allocate(arena, list->n_nodes, in_buffers, to))
        return refuse_header_size(error);
    for (size_t i = 0, dimension = 0; i < to->n; i++) {
        const size_t ndim = TENSOR_LIST_AT(list, ndims, i);
        to->contributions[i] = (struct contribution){
            .node = list->nodes[i],
            .dtype = (int)TENSOR_LIST_AT(list, dtypes, i),
            .shape = ndim > 0 ? list->dimensions + dimension : NULL,
            .ndim = ndim,
        };
        dimension += ndim;
        if (in_buffers)
            set_source(to->sources, i, buffers, TENSOR_LIST_AT(list, buffers, i),
                       TENSOR_LIST_AT(list, offsets, i));
    }
    return CODE_OK;
}

static struct blob_name decode_blob(const Gradfold__V1__Blob *from)
{
    return from ? (struct blob_name){from->hash, from->check, from->bytes} : (struct blob_name){0};
}

static void decode_partial_sum(const Gradfold__V1__PartialSum *from, struct push_offer *to)
{
    to->has_partial_sum = true;
    to->first_mean = from->first_mean;
    to->sequence =
        partial_sum_sequence(from->microbatches, from->keeps_mean ? ALL_CHUNKS : from->chunk);
    to->loss_terms = from->loss_terms;
    to->partial = (struct partial_sum){.weight = from->weight,
                                       .loss_weight = from->loss_weight,
                                       .high_components = from->high_components,
                                       .skipped = from->skipped,
                                       .is_lent = from->is_lent,
                                       .keeps_mean = from->keeps_mean};
}

static const struct scalar *decode_scalars(struct arena *arena, Gradfold__V1__Scalar *const *from,
                                           size_t n)
{
    struct scalar *scalars = arena_alloc(arena, n * sizeof *scalars);
    for (size_t i = 0; scalars && i < n; i++)
        scalars[i] = (struct scalar){.name = text_or_empty(from[i]->name), .value = from[i]->value};
    return scalars;
}

static enum code decode_push(struct arena *arena, const Gradfold__V1__Request *message,
                             uint64_t body_bytes, const struct buffers *buffers, struct decoded *to,
                             struct error *error)
{
    const Gradfold__V1__Push *from = message->push;
    uint64_t skip = message->skip;
    struct tensors tensors = {0};
    const enum code code = from->tensors
                               ? decode_tensor_list(arena, from, buffers, &tensors, error)
                               : decode_contributions(arena, from, buffers, &tensors, error);
    if (code != CODE_OK)
        return code;
    const struct scalar *scalars = decode_scalars(arena, from->scalars, from->n_scalars);
    if (!scalars)
        return refuse_header_size(error);
    if (from->n_lr_nodes != from->n_lrs)
        return error_set(error, CODE_INVALID_ARGUMENT,
                         "`lrs` needs one rate for each of `lr_nodes`");
    to->push = (struct push_offer){
        .job = text_or_empty(from->job),
        .part = text_or_empty(from->part),
        .has_round = from->has_round,
        .round = from->round,
        .any_round = from->any_round,
        .has_earliest_round = from->has_earliest_round,
        .earliest_round = from->earliest_round,
        .worker = from->worker,
        .sequence = from->sequence,
        .final = from->final,
        .weight = from->weight,
        .lacks_weight = from->lacks_weight,
        .after = from->after,
        .n_after = from->n_after,
        .promises_goodbye = from->promises_goodbye,
        .is_paired = message->defer,
        .is_initial = from->initial,
        .first_element = from->first_element,
        .has_lr = from->has_lr,
        .lr = from->lr,
        .lr_nodes = from->lr_nodes,
        .lrs = from->lrs,
        .n_lrs = from->n_lrs,
        .has_pulled_version = from->has_pulled_version,
        .pulled_version = from->pulled_version,
        .has_wait = from->has_waited_ms,
        .waited_ms = from->waited_ms,
        .has_hold = from->has_hold_ms,
        .hold_ms = from->hold_ms,
        .has_checksum = from->has_body_checksum,
        .checksum = from->body_checksum,
        .contributions = tensors.contributions,
        .n_contributions = tensors.n,
        .body_bytes = skip <= UINT64_MAX - body_bytes ? skip + body_bytes : UINT64_MAX,
        .skip = skip,
        .has_skip_hash = message->has_skip_hash,
        .skip_hash = message->skip_hash,
        .sources = tensors.sources,
        .scalars = scalars,
        .n_scalars = from->n_scalars,
        .has_blob = from->blob != NULL,
        .blob = decode_blob(from->blob),
    };
    if (from->partial_sum)
        decode_partial_sum(from->partial_sum, &to->push);
    to->event.offer = &to->push;
    return CODE_OK;
}

static enum code decode_pull(struct arena *arena, const Gradfold__V1__Request *message,
                             bool can_share, struct decoded *to, struct error *error)
{
    const Gradfold__V1__Pull *from = message->pull;
    struct row_ids *rows = arena_alloc(arena, from->n_rows * sizeof *rows);
    if (!rows)
        return refuse_header_size(error);
    for (size_t i = 0; i < from->n_rows; i++)
        rows[i] =
            (struct row_ids){from->rows[i]->index, from->rows[i]->ids.data, from->rows[i]->ids.len};
    to->pull = (struct pull_offer){
        .job = text_or_empty(from->job),
        .part = text_or_empty(from->part),
        .has_round = from->has_round,
        .round = from->round,
        .nodes = from->nodes,
        .n_nodes = from->n_nodes,
        .wait_ms = from->wait_ms,
        .view = can_share && from->view,
        .as_list = from->as_list,
        .skip = message->skip,
        .origin = from->origin,
        .rows = rows,
        .n_rows = from->n_rows,
        .has_blob = from->blob != NULL,
        .blob = decode_blob(from->blob),
    };
    if (from->own_push)
        to->pull.own = (struct own_push){.exists = true,
                                         .round = from->own_push->round,
                                         .worker = from->own_push->worker,
                                         .has_conflict = from->own_push->has_conflict};
    if (from->piece)
        to->pull.piece = (typeof(to->pull.piece)){.exists = true,
                                                  .begins = from->piece->begins,
                                                  .first_element = from->piece->first_element,
                                                  .elements = from->piece->elements};
    to->event.ask = &to->pull;
    return CODE_OK;
}

static void decode_close_round(const Gradfold__V1__CloseRound *from, struct decoded *to)
{
    to->close = (struct close_offer){
        .job = text_or_empty(from->job),
        .part = from->part,
        .has_round = from->has_round,
        .round = from->round,
    };
    to->event.close = &to->close;
}

static void decode_put(const Gradfold__V1__Put *from, struct decoded *to)
{
    to->put = (struct put_offer){
        .job = text_or_empty(from->job),
        .part = text_or_empty(from->part),
        .key = text_or_empty(from->key),
        .has_value = from->has_value,
        .data = from->value.data,
        .bytes = from->value.len,
        .if_absent = from->if_absent,
    };
    to->event.put = &to->put;
}

static enum member_stage decode_stage(Gradfold__V1__Stage stage)
{
    return (int)stage > STAGE_NONE && (int)stage <= STAGE_FIRST ? (enum member_stage)stage
                                                                : STAGE_NONE;
}

static struct server_path decode_path(const Gradfold__V1__ServerPath *from)
{
    return (struct server_path){.server = from->server,
                                .is_local = from->is_local,
                                .stage = decode_stage(from->stage),
                                .spread_us = from->spread_us,
                                .alone_us = from->alone_us};
}

static enum code decode_claim(struct arena *arena, const Gradfold__V1__Claim *from,
                              struct decoded *to, struct error *error)
{
    struct assignment *assignments = arena_alloc(arena, from->n_assignments * sizeof *assignments);
    struct server_path *paths = arena_alloc(arena, from->n_paths * sizeof *paths);
    const struct scalar *metrics = decode_scalars(arena, from->metrics, from->n_metrics);
    if (!assignments || !paths || !metrics)
        return refuse_header_size(error);
    for (size_t i = 0; i < from->n_paths; i++)
        paths[i] = decode_path(from->paths[i]);
    for (size_t i = 0; i < from->n_assignments; i++)
        assignments[i] =
            (struct assignment){from->assignments[i]->first, from->assignments[i]->microbatches};
    to->claim = (struct claim_offer){
        .job = text_or_empty(from->job),
        .step = from->step,
        .want = (int)FIELD(from, want, 0),
        .name = text_or_empty(from->name),
        .state = {from->has_state_hash, from->state_hash, from->non_finite},
        .lineage = from->lineage,
        .checkpoint_every = from->checkpoint_every,
        .servers = from->servers,
        .n_servers = from->n_servers,
        .gives_witness = from->gives_witness,
        .paths = paths,
        .n_paths = from->n_paths,
        .exchange_ms = from->exchange_ms,
        .checks.hardware = from->hardware,
        .checks.libraries = from->libraries,
        .checks.is_dispute = from->is_dispute,
        .checks.has_accepted_step = from->has_accepted_step,
        .checks.accepted_step = from->accepted_step,
        .placing.placement = from->placement,
        .placing.is_placement_invalid = from->is_placement_invalid,
        .placing.chunks = from->chunks,
        .placing.mean_bytes = from->mean_bytes,
        .placing.cache_bytes = from->cache_bytes,
        .placing.has_spare_memory_bytes = from->has_spare_memory_bytes,
        .placing.spare_memory_bytes = from->spare_memory_bytes,
        .progress.planned_steps = from->planned_steps,
        .progress.is_plan_estimate = from->is_plan_estimate,
        .progress.is_finish = from->finish,
        .progress.assignments = assignments,
        .progress.n_assignments = from->n_assignments,
        .progress.is_computing = from->has_computing,
        .progress.computing = from->computing,
        .progress.is_leaving = from->is_leaving,
        .progress.wants_one_assignment = from->wants_one_assignment,
        .progress.wants_whole_step = from->wants_whole_step,
        .report.phase_us = from->n_phase_us == STEP_PHASES ? from->phase_us : NULL,
        .report.program_us = from->program_us,
        .report.adding_us = from->adding_us,
        .report.metrics = metrics,
        .report.n_metrics = from->n_metrics,
        .report.metrics_step = from->metrics_step,
        .saves.save_ms = from->save_ms,
        .saves.can_write_file = from->can_write_file,
        .saves.file_step = from->file_step,
        .saves.file_age_s = from->file_age_s,
        .saves.write_ms = from->write_ms,
        .times.wait_ms = from->wait_ms,
        .times.microbatch_us = from->microbatch_us,
        .times.load_us = from->load_us,
        .times.pace_us = from->pace_us,
        .times.push_ms = from->push_ms,
        .times.busy_ms = from->busy_ms,
        .times.quiet_ms = from->quiet_ms,
        .times.sending_ms = from->sending_ms,
        .times.backlog_ms = from->backlog_ms,
        .times.local_steps = from->local_steps,
        .times.presence_ms = from->presence_ms,
        .times.long_path_ms = from->long_path_ms,
    };
    to->event.claim = &to->claim;
    return CODE_OK;
}

static enum code decode_member(const Gradfold__V1__Member *from, struct job_member *to,
                               struct error *error)
{
    const char *address = text_or_empty(from->address);
    if (from->id == 0 || strlen(address) > LIMIT_MEMBER_ADDRESS)
        return error_set(error, CODE_INVALID_ARGUMENT,
                         "a member needs an id, and an address of at most %d bytes",
                         LIMIT_MEMBER_ADDRESS);
    *to = (struct job_member){.id = from->id,
                              .stage = decode_stage(from->stage),
                              .server = from->server,
                              .run = from->run,
                              .silent_s = from->silent_s,
                              .is_reached = from->is_reached,
                              .has_result = from->has_result,
                              .folder = from->folder,
                              .heard_depth = from->heard_depth};
    memcpy(to->address, address, strlen(address));
    utf8_clean(to->address);
    return CODE_OK;
}

/* The sender's own member comes after the known ones. */
static enum code decode_members(struct arena *arena, const Gradfold__V1__HealthCheck *from,
                                struct health_check *to, struct error *error)
{
    if (from->member == NULL)
        return CODE_OK;
    if (from->n_known > LIMIT_MEMBERS)
        return error_set(error, CODE_INVALID_ARGUMENT, "a health check lists at most %d members",
                         LIMIT_MEMBERS);
    struct job_member *members = arena_alloc(arena, (from->n_known + 1) * sizeof *members);
    if (!members)
        return refuse_header_size(error);
    for (size_t i = 0; i < from->n_known; i++)
        if (decode_member(from->known[i], &members[i], error) != CODE_OK)
            return error->code;
    to->known = members;
    to->n_known = from->n_known;
    to->member = &members[from->n_known];
    to->is_own_server = from->is_own_server;
    return decode_member(from->member, &members[from->n_known], error);
}

static enum code decode_health_check(struct arena *arena, const Gradfold__V1__HealthCheck *from,
                                     struct decoded *to, struct error *error)
{
    to->health_check = (struct health_check){
        .run = from->run,
        .tombstones = from->tombstones,
        .n_tombstones = from->n_tombstones,
        .superseded = from->superseded,
        .n_superseded = from->n_superseded,
        .placement = from->placement,
        .discarded = from->discarded,
        .step = from->step,
        .saved_step = from->saved_step,
        .presence_ms = from->presence_ms,
        .wanted_step = from->wanted_step,
        .has_ended = from->has_ended,
        .coordinator = from->coordinator,
        .exclusions = from->exclusions,
        .n_exclusions = from->n_exclusions,
        .non_finite = from->non_finite,
        .is_coordinator = from->is_coordinator,
        .has_workers = from->has_workers,
    };
    to->event.job = text_or_empty(from->job);
    to->event.health_check = &to->health_check;
    return decode_members(arena, from, &to->health_check, error);
}

static enum code decode_save(struct arena *arena, const Gradfold__V1__Save *from,
                             struct decoded *to, struct error *error)
{
    struct blob_name *blobs = arena_alloc(arena, from->n_blobs * sizeof *blobs);
    if (!blobs)
        return refuse_header_size(error);
    for (size_t i = 0; i < from->n_blobs; i++)
        blobs[i] = decode_blob(from->blobs[i]);
    to->save = (struct save_offer){.job = text_or_empty(from->job),
                                   .step = from->step,
                                   .hash = from->hash,
                                   .blobs = blobs,
                                   .n_blobs = from->n_blobs,
                                   .witness = from->witness};
    to->event.save = &to->save;
    return CODE_OK;
}

enum code decode_request(struct arena *arena, const Gradfold__V1__Request *message,
                         uint64_t body_bytes, const struct buffers *buffers, struct decoded *to,
                         struct error *error)
{
    struct event *event = &to->event;
    *event = (struct event){
        .request_id = message->id, .uid = message->job_id, .knows_spread = message->spread};
    switch (message->op_case) {
    case GRADFOLD__V1__REQUEST__OP_CREATE_JOB:
        event->kind = EVENT_CREATE_JOB;
        return decode_create_job(arena, message->create_job, to, error);
    case GRADFOLD__V1__REQUEST__OP_DESCRIBE_JOB:
        event->kind = EVENT_DESCRIBE_JOB;
        event->job = text_or_empty(message->describe_job->job);
        event->part = message->describe_job->part;
        return CODE_OK;
    case GRADFOLD__V1__REQUEST__OP_LIST_JOBS:
        event->kind = EVENT_LIST_JOBS;
        event->job = text_or_empty(message->list_jobs->job);
        return CODE_OK;
    case GRADFOLD__V1__REQUEST__OP_DELETE_JOB:
        event->kind = EVENT_DELETE_JOB;
        event->job = text_or_empty(message->delete_job->job);
        event->part = message->delete_job->part;
        event->when_needed = message->delete_job->when_needed;
        event->abandons = message->delete_job->abandon;
        event->n_servers = message->delete_job->servers;
        return CODE_OK;
    case GRADFOLD__V1__REQUEST__OP_PUSH:
        event->kind = EVENT_PUSH;
        return decode_push(arena, message, body_bytes, buffers, to, error);
    case GRADFOLD__V1__REQUEST__OP_PULL:
        event->kind = EVENT_PULL;
        return decode_pull(arena, message, buffers != NULL, to, error);
    case GRADFOLD__V1__REQUEST__OP_CLOSE_ROUND:
        event->kind = EVENT_CLOSE_ROUND;
        decode_close_round(message->close_round, to);
        return CODE_OK;
    case GRADFOLD__V1__REQUEST__OP_PUT:
        event->kind = EVENT_PUT;
        decode_put(message->put, to);
        return CODE_OK;
    case GRADFOLD__V1__REQUEST__OP_READ:
        event->kind = EVENT_READ;
        event->job = text_or_empty(message->read->job);
        event->part = text_or_empty(message->read->part);
        event->prefix = text_or_empty(message->read->prefix);
        return CODE_OK;
    case GRADFOLD__V1__REQUEST__OP_CLAIM:
        event->kind = EVENT_CLAIM;
        return decode_claim(arena, message->claim, to, error);
    case GRADFOLD__V1__REQUEST__OP_SAVE:
        event->kind = EVENT_SAVE;
        return decode_save(arena, message->save, to, error);
    case GRADFOLD__V1__REQUEST__OP_LOAD:
        event->kind = EVENT_LOAD;
        event->job = text_or_empty(message->load->job);
        event->without_blobs = message->load->without_blobs;
        return CODE_OK;
    case GRADFOLD__V1__REQUEST__OP_HEALTH_CHECK:
        event->kind = EVENT_HEALTH_CHECK;
        return decode_health_check(arena, message->health_check, to, error);
    default:
        return error_set(error, CODE_INVALID_ARGUMENT,
                         "the request has no operation that this server supports");
    }
}
