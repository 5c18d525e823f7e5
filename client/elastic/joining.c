#include "elastic/joining.h"

#include <inttypes.h>
#include <stdlib.h>
#include <string.h>
#include <sys/param.h>
#include <sys/random.h>

#include "base/shape.h"
#include "elastic/checkpoints.h"
#include "link/report.h"

enum {
    REFUSALS_MAX = 8 /* of the means, in a row */
};

bool job_connect(struct loop_job *job, gf_client *given)
{
    gf_client *like = given;
    gf_error error;
    if (given == NULL && client_open(client_address(NULL), NULL, &like, &error) != GF_OK)
        return loop_fail_with(job, &error);
    const size_t n = like->n_links;
    const gf_code code = client_open_for_loop(like, &job->client, &error);
    if (given == NULL)
        gf_close(like);
    if (code != GF_OK)
        return loop_fail_with(job, &error);
    job->given = given;
    return servers_open(job, n);
}

void job_disconnect(struct loop_job *job)
{
    servers_close(job);
    gf_close(job->client);
}

static bool check_server(struct loop_job *job)
{
    struct request *request = NULL;
    gf_op *op = NULL;
    gf_error error;
    gf_code code = hello_new(job->control, GF_NO_TIMEOUT, &request, &error);
    if (code == GF_OK)
        code = op_start(job->client, request, &op, &error);
    code = loop_wait(job, code, op, &error);
    const struct hello_answer server =
        code == GF_OK ? *hello_answer(request) : (struct hello_answer){0};
    gf_op_free(op);
    if (code != GF_OK)
        return loop_fail_in_job(job, &error);
    job->cause = CAUSE_FINAL;
    if (server.survives != GF_SURVIVES_MACHINE && job->run == 0 && job->waits_forever)
        loop_log(job, true,
                 "the server has the only saved copy of the model, and would lose it %s. To keep "
                 "it, start gradfoldd with --state-dir and a directory on a disk",
                 server.survives == GF_SURVIVES_SERVER ? "in a power failure" : "when it ends");
    return true;
}

/* -- Creating the parts ------------------------------------------------------------------------ */

/* Free *op after every code. */
static gf_code create_part(struct loop_job *job, struct link *link, Gradfold__V1__JobSpec *spec,
                           gf_op **op, gf_error *error)
{
    Gradfold__V1__CreateJob create = GRADFOLD__V1__CREATE_JOB__INIT;
    Gradfold__V1__Request *request = REQUEST(create_job, CREATE_JOB, &create);
    request->has_job_id = link != job->control; /* only the coordinator knows job.id */
    spec->name = job->name;
    SET(spec, elastic, true);
    create.spec = spec;
    SET(&create, run, job->run);
    const gf_code code = loop_call(job, link, request, op, error);
    if (code == GF_OK && call_response(*op)->create_job->job == NULL)
        return report(error, GF_CLIENT_PROTOCOL, "create job: the answer describes no job");
    return code;
}

static gf_code share_tombstones(struct loop_job *job, gf_error *error)
{
    Gradfold__V1__HealthCheck check = GRADFOLD__V1__HEALTH_CHECK__INIT;
    Gradfold__V1__Load load = GRADFOLD__V1__LOAD__INIT;
    gf_op *op = NULL;
    SET(&check, run, job->run);
    SET(&check, is_coordinator, true);
    check.tombstones = job->tombstones;
    check.n_tombstones = job->n_tombstones;
    load.job = job->name;
    load.health_check = &check;
    const gf_code code = loop_call(job, job->control, REQUEST(load, LOAD, &load), &op, error);
    if (code == GF_OK)
        servers_note_tombstones(job, call_response(op)->load->tombstones,
                                call_response(op)->load->n_tombstones);
    gf_op_free(op);
    return code;
}

static gf_code create_checkpoint_part(struct loop_job *job, const gf_loop_args *args,
                                      const struct layout *layout, bool *created, gf_error *error)
{
    Gradfold__V1__JobSpec spec = GRADFOLD__V1__JOB_SPEC__INIT;
    Gradfold__V1__ElasticSpec training = GRADFOLD__V1__ELASTIC_SPEC__INIT;
    gf_op *op = NULL;
    SET(&training, microbatches, args->microbatches);
    SET(&training, checkpoint_every, args->checkpoint_every);
    SET(&training, gradients_hash, layout->hash);
    training.settings = (char *)(uintptr_t)args->settings;
    spec.part = (char *)(uintptr_t)CHECKPOINT_PART;
    spec.elastic_spec = &training;
    SET(&spec, internal, true);
    SET(&spec, world_size, 1);
    job->id = 0;
    gf_code code = share_tombstones(job, error);
    if (code == GF_OK)
        code = create_part(job, job->control, &spec, &op, error);
    if (code == GF_OK) {
        const Gradfold__V1__CreateJobResult *result = call_response(op)->create_job;
        *created = result->created;
        job->id = result->job->job_id;
    }
    gf_op_free(op);
    return code;
}

/* The first slice of a gradient has its name. */
static void describe_node(const struct layout *layout, size_t index, Gradfold__V1__Node *node)
{
    const struct slice *slice = &layout->slices[index];
    const gf_tensor tensor = layout_tensor(layout, index);
    const bool is_gradient = slice->array < layout->n_gradients;
    gradfold__v1__node__init(node);
    if (is_gradient && slice->offset == 0)
        node->name = (char *)(uintptr_t)layout->arrays[slice->array].name;
    SET(node, dtype, (Gradfold__V1__DType)tensor.dtype);
    node->shape = (uint64_t *)(uintptr_t)tensor.shape;
    node->n_shape = tensor.ndim;
    node->has_auxiliary = node->auxiliary = !is_gradient;
    node->has_loss = node->loss = slice->array == layout_loss(layout);
}

/* Describes the chunks of one shard server. The lists of the spec have room for all chunks, and two more.
 * nodes: room for all slices */
static void describe_chunks(const struct layout *layout, size_t n_shards, size_t shard,
                            Gradfold__V1__Node *nodes, Gradfold__V1__JobSpec *spec)
{
    const bool has_marks = shard == COORDINATOR && n_shards > 1;
    if (has_marks)
        spec->chunks[spec->n_chunks++] = 0;
    for (uint32_t chunk = 0; chunk < layout->n_chunks; chunk++) {
        const uint32_t begin = layout->chunk_begins[chunk], end = layout->chunk_begins[chunk + 1];
        if (shard_of_chunk(n_shards, layout, chunk) != shard)
            continue;
        spec->chunks[spec->n_chunks++] = end - begin;
        for (uint32_t slice = begin; slice < end; slice++)
            describe_node(layout, slice, spec->nodes[spec->n_nodes++] = &nodes[slice]);
    }
    if (has_marks)
        spec->chunks[spec->n_chunks++] = 0;
}

/* The part of the means that one server has. */
struct means_part {
    struct link *link;
    const char *name; /* NULL on the coordinator */
    Gradfold__V1__Placement *placement;
    size_t n_shards;
    size_t shard;
};

static gf_code create_means(struct loop_job *job, const gf_loop_args *args,
                            const struct layout *layout, struct means_part part, uint64_t *part_id,
                            gf_error *error)
{
    Gradfold__V1__JobSpec spec = GRADFOLD__V1__JOB_SPEC__INIT;
    Gradfold__V1__Node *nodes = malloc(layout->n_slices * sizeof *nodes);
    gf_op *op = NULL;
    gf_code code = GF_OK;
    spec.nodes = malloc(layout->n_slices * sizeof *spec.nodes);
    spec.chunks = malloc((layout->n_chunks + 2) * sizeof *spec.chunks);
    if (nodes == NULL || spec.nodes == NULL || spec.chunks == NULL)
        code = report(error, GF_CLIENT_NO_MEMORY, "no memory for a spec");
    else
        describe_chunks(layout, part.n_shards, part.shard, nodes, &spec);
    spec.part = (char *)(uintptr_t)part.name;
    spec.placement = part.placement;
    SET(&spec, internal, part.shard != COORDINATOR);
    SET(&spec, number, part.shard != COORDINATOR);
    SET(&spec, world_size, args->microbatches);
    SET(&spec, reduction, (Gradfold__V1__Reduction)args->reduction);
    SET(&spec, non_finite, (Gradfold__V1__NonFinite)args->non_finite);
    /* The means since the checkpoint, and that of the step whose checkpoint replaces it. */
    SET(&spec, retain_rounds, args->checkpoint_every + 1);
    if (code == GF_OK && (code = create_part(job, part.link, &spec, &op, error)) == GF_OK)
        *part_id = call_response(op)->create_job->job->job_id;
    gf_op_free(op);
    free(spec.chunks);
    free(spec.nodes);
    free(nodes);
    return code;
}

/* Takes the placement that the coordinator has told of, or begins one. */
static gf_code place_means(struct loop_job *job, const gf_loop_args *args,
                           const struct layout *layout, const Gradfold__V1__LoadResult *coordinator,
                           gf_error *error)
{
    Gradfold__V1__Placement proposal = GRADFOLD__V1__PLACEMENT__INIT;
    Gradfold__V1__Placement *placement =
        coordinator->placement != NULL ? coordinator->placement : &proposal;
    uint32_t ids[SERVERS_MAX];
    uint64_t id = 0, part_id = 0;
    if (getrandom(&id, sizeof id, 0) != sizeof id)
        return report(error, GF_CLIENT_SYSTEM, "the system gives no random numbers");
    SET(&proposal, id, id | 1);
    SET(&proposal, run, job->id);
    SET(&proposal, first_step, coordinator->means);
    proposal.servers = ids;
    proposal.n_servers = placement_propose(job, layout, ids);
    if (placement->n_servers >= MIN(layout->n_chunks, SERVERS_MAX))
        return report(error, GF_CLIENT_PROTOCOL, "the job has more servers than chunks");
    const struct means_part part = {job->control, NULL, placement, 1 + placement->n_servers,
                                    COORDINATOR};
    const gf_code code = create_means(job, args, layout, part, &part_id, error);
    if (code == GF_OK)
        placement_adopt(job, layout, placement, part_id);
    return code;
}

/* -- Refusals ---------------------------------------------------------------------------------- */

/* The reason behind the server's "cannot create job 'NAME': ". */
static const char *reason_in(const gf_error *error)
{
    const char *end = strstr(error->message, "': ");
    return end != NULL ? end + strlen("': ") : error->message;
}

/* Names the first gradient that the job does not have in this form. "": the nodes tell nothing. */
static const char *first_other_gradient(struct loop_job *job, const struct layout *layout)
{
    Gradfold__V1__DescribeJob describe = GRADFOLD__V1__DESCRIBE_JOB__INIT;
    const char *name = "";
    gf_op *op = NULL;
    describe.job = job->name;
    const gf_code code =
        loop_call(job, job->control, REQUEST(describe_job, DESCRIBE_JOB, &describe), &op, NULL);
    const Gradfold__V1__JobStatus *status =
        code == GF_OK ? call_response(op)->describe_job->job : NULL;
    const Gradfold__V1__JobSpec *spec = status != NULL ? status->spec : NULL;
    if (spec != NULL && spec->placement != NULL && spec->placement->n_servers > 0)
        spec = NULL; /* the coordinator has only some of the nodes */
    for (size_t i = 0; spec != NULL && i < spec->n_nodes && i < layout->n_slices && !name[0]; i++) {
        const Gradfold__V1__Node *is = spec->nodes[i];
        Gradfold__V1__Node own;
        describe_node(layout, i, &own);
        if (is->dtype != own.dtype ||
            !shape_equal(is->shape, is->n_shape, own.shape, own.n_shape) ||
            strcmp(is->name != NULL ? is->name : "", own.name != NULL ? own.name : "") != 0)
            name = layout->slices[i].array < layout->n_gradients
                       ? layout->arrays[layout->slices[i].array].name
                       : name;
    }
    gf_op_free(op);
    return name;
}

static bool fail_as_other_job(struct loop_job *job, const struct layout *layout,
                              const gf_error *error)
{
    const char *reason = reason_in(error);
    if (error->code == GF_CONFLICT)
        return loop_fail(job, GF_ALREADY_EXISTS, "cannot join job '%s': %s", job->name, reason);
    const char *name = first_other_gradient(job, layout);
    if (strstr(reason, "non_finite is") != NULL)
        reason = "it has the other value of non_finite";
    if (strstr(reason, "reduction is") != NULL)
        reason = "it has the other reduction";
    if (name[0] != '\0')
        return loop_fail(job, error->code,
                         "cannot join job '%s': %s; the first gradient that differs is "
                         "'%s'. " LOOP_OTHER_JOB_ADVICE,
                         job->name, reason, name);
    return loop_fail(job, error->code, "cannot join job '%s': %s. " LOOP_OTHER_JOB_ADVICE,
                     job->name, reason);
}

static bool fail_to_join(struct loop_job *job, const struct layout *layout, const gf_error *error)
{
    if (error->code != GF_ALREADY_EXISTS && error->code != GF_CONFLICT)
        return loop_fail_in_job(job, error);
    job->cause = CAUSE_REFUSAL;
    return fail_as_other_job(job, layout, error);
}

bool job_join(struct loop_job *job, const gf_loop_args *args, const struct layout *layout,
              bool *created)
{
    gf_error error;
    if (!check_server(job))
        return false;
    const gf_code code = create_checkpoint_part(job, args, layout, created, &error);
    if (code == GF_NOT_FOUND)
        return loop_fail_as_deleted(job);
    return code == GF_OK || fail_to_join(job, layout, &error);
}

/* Another worker may begin or replace the placement meanwhile. So only repeated refusals count. And a
 * coordinator that is too small by itself also gets the excluded servers. */
bool job_join_means(struct loop_job *job, const gf_loop_args *args, const struct layout *layout)
{
    uint64_t refused_id = 0;
    unsigned refusals = 0;
    bool takes_all = false;
    for (;;) {
        gf_op *op = NULL;
        gf_error error;
        uint64_t id = 0;
        gf_code code = checkpoint_ask_coordinator(job, &op, &error);
        if (code == GF_OK) {
            const Gradfold__V1__LoadResult *coordinator = call_response(op)->load;
            placement_hear(job, checkpoint_head_of(coordinator->checkpoint).step,
                           coordinator->excluded, takes_all ? 0 : coordinator->n_excluded);
            id = coordinator->placement != NULL ? coordinator->placement->id : 0;
            code = place_means(job, args, layout, coordinator, &error);
        }
        gf_op_free(op);
        if (code == GF_OK)
            return true;
        refusals = id == refused_id ? refusals + 1 : 1;
        refused_id = id;
        if (code == GF_RESOURCE_EXHAUSTED && !takes_all && job->servers->n > 1) {
            takes_all = true;
            job->placement->blamed = 0;
        } else if (code != GF_ALREADY_EXISTS || refusals >= REFUSALS_MAX) {
            return fail_to_join(job, layout, &error);
        }
    }
}

bool job_join_shards(struct loop_job *job, const gf_loop_args *args, const struct layout *layout)
{
    struct placement *placement = job->placement;
    Gradfold__V1__Placement message = GRADFOLD__V1__PLACEMENT__INIT;
    SET(&message, id, placement->id);
    SET(&message, run, placement->run);
    SET(&message, first_step, placement->first_step);
    for (size_t i = COORDINATOR + 1; i < placement->n_shards; i++) {
        struct shard *shard = &placement->shards[i];
        gf_error error;
        if (shard->part_id != 0)
            continue;
        /* The placement before must give its memory back first. */
        servers_check_now(job, (size_t)(shard->server - job->servers->all));
        const struct means_part part = {shard->server->control, placement->part_name, &message,
                                        placement->n_shards, i};
        if (create_means(job, args, layout, part, &shard->part_id, &error) != GF_OK)
            return placement_fail(job, i, &error);
    }
    return true;
}

bool job_create_for_import(struct loop_job *job)
{
    gf_error error;
    bool created = false;
    if (!servers_choose_coordinator(job) || !check_server(job))
        return false;
    const gf_code code =
        create_checkpoint_part(job, &(gf_loop_args){0}, &(struct layout){0}, &created, &error);
    if (code == GF_ALREADY_EXISTS || code == GF_CONFLICT || (code == GF_OK && !created))
        return loop_fail(job, GF_ALREADY_EXISTS,
                         "job '%s' exists. Take another name, or delete that job first", job->name);
    return code == GF_OK || loop_fail_with(job, &error);
}

bool job_has_checkpoint(struct loop_job *job)
{
    Gradfold__V1__Load load = GRADFOLD__V1__LOAD__INIT;
    gf_op *op = NULL;
    load.job = job->name;
    SET(&load, without_blobs, true);
    job->waits_forever = false;
    job->watch = NULL;
    const bool has = loop_call(job, job->control, REQUEST(load, LOAD, &load), &op, NULL) != GF_OK ||
                     call_response(op)->load->checkpoint != NULL;
    gf_op_free(op);
    return has;
}

bool job_abandon(struct loop_job *job)
{
    Gradfold__V1__DeleteJob delete = GRADFOLD__V1__DELETE_JOB__INIT;
    gf_op *op = NULL;
    delete.job = job->name;
    SET(&delete, abandon, true);
    job->waits_forever = false;
    job->watch = NULL;
    const gf_code code =
        loop_call(job, job->control, REQUEST(delete_job, DELETE_JOB, &delete), &op, NULL);
    gf_op_free(op);
    if (code == GF_OK && job->servers->n > 1) { /* the other servers drop their chunks */
        servers_note_tombstones(job, &job->id, 1);
        servers_check_all(job);
    }
    return code == GF_OK || code == GF_NOT_FOUND;
}
