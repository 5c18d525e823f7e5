/* A snapshot of a job: the status in the server's answer. */
#include <stdlib.h>

#include "lib/spec.h"
#include "link/report.h"

struct gf_job {
    Gradfold__V1__JobStatus *status;
};

gf_code constant_check(const ProtobufCEnumDescriptor *type, int value, const char *what,
                       gf_error *error)
{
    if (value != 0 && protobuf_c_enum_descriptor_get_value(type, value) != NULL)
        return GF_OK;
    return report(error, GF_CLIENT_PROTOCOL,
                  "the server sent %s %d, which this version does not know", what, value);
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
    for (size_t i = 0; i < status->n_rounds && code == GF_OK; i++)
        code = constant_check(&gradfold__v1__round_state__descriptor, (int)status->rounds[i]->state,
                              "round state", error);
    return code;
}

gf_code job_take_status(Gradfold__V1__JobStatus **from, gf_job **job, gf_error *error)
{
    Gradfold__V1__JobStatus *status = *from;
    if (status == NULL || status->spec == NULL || status->n_rounds == 0)
        return report(error, GF_CLIENT_PROTOCOL, "the answer describes no job");
    gf_code code = job_check_constants(status, error);
    if (code != GF_OK)
        return code;
    gf_job *made = malloc(sizeof *made);
    if (made == NULL)
        return report(error, GF_CLIENT_NO_MEMORY, "no memory for a job");
    made->status = status;
    *from = NULL;
    *job = made;
    return GF_OK;
}

void gf_job_free(gf_job *job)
{
    if (job == NULL)
        return;
    gradfold__v1__job_status__free_unpacked(job->status, NULL);
    free(job);
}

static const char *job_text(const char *text)
{
    return text != NULL ? text : "";
}

const char *gf_job_name(const gf_job *job)
{
    return job_text(job->status->spec->name);
}

const char *gf_job_part(const gf_job *job)
{
    return job_text(job->status->spec->part);
}

uint64_t gf_job_id(const gf_job *job)
{
    return job->status->job_id;
}

uint32_t gf_job_world_size(const gf_job *job)
{
    return job->status->spec->world_size;
}

uint32_t gf_job_quorum(const gf_job *job)
{
    return job->status->spec->quorum;
}

uint64_t gf_job_grace_ms(const gf_job *job)
{
    return job->status->spec->grace_ms;
}

gf_reduction gf_job_reduction(const gf_job *job)
{
    return (gf_reduction)job->status->spec->reduction;
}

gf_accumulation gf_job_accumulation(const gf_job *job)
{
    return (gf_accumulation)job->status->spec->accumulation;
}

gf_non_finite gf_job_non_finite(const gf_job *job)
{
    return (gf_non_finite)job->status->spec->non_finite;
}

gf_durability gf_job_durability(const gf_job *job)
{
    return (gf_durability)job->status->spec->durability;
}

uint32_t gf_job_retain_rounds(const gf_job *job)
{
    return job->status->spec->retain_rounds;
}

bool gf_job_error_feedback(const gf_job *job)
{
    return job->status->spec->error_feedback;
}

uint64_t gf_job_round_bytes(const gf_job *job)
{
    return job->status->spec->round_bytes;
}

size_t gf_job_node_count(const gf_job *job)
{
    return job->status->spec->n_nodes;
}

uint32_t gf_job_server_count(const gf_job *job)
{
    const Gradfold__V1__Placement *placement = job->status->spec->placement;
    return placement == NULL ? 1 : 1 + (uint32_t)placement->n_servers;
}

bool gf_job_node(const gf_job *job, uint64_t node, gf_node *out)
{
    if (node >= gf_job_node_count(job))
        return false;
    const Gradfold__V1__Node *from = job->status->spec->nodes[node];
    *out = (gf_node){.name = job_text(from->name),
                     .shape = from->shape,
                     .ndim = from->n_shape,
                     .dtype = (gf_dtype)from->dtype,
                     .requires_grad = from->requires_grad,
                     .is_auxiliary = from->auxiliary,
                     .expected = from->expected};
    return true;
}

size_t gf_job_round_count(const gf_job *job)
{
    return job->status->n_rounds;
}

bool gf_job_round(const gf_job *job, size_t index, gf_round *out)
{
    if (index >= gf_job_round_count(job))
        return false;
    const Gradfold__V1__RoundStatus *from = job->status->rounds[index];
    *out = (gf_round){.round = from->round,
                      .state = (gf_round_state)from->state,
                      .final_workers = from->final_workers,
                      .n_final_workers = from->n_final_workers,
                      .pushes = from->pushes,
                      .bytes = from->bytes,
                      .age_ms = from->age_ms};
    return true;
}

uint64_t gf_job_open_round(const gf_job *job)
{
    return job->status->rounds[job->status->n_rounds - 1]->round;
}
