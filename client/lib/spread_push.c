#include "lib/spread_push.h"

#include <inttypes.h>
#include <stdlib.h>
#include <string.h>
#include <sys/param.h>

#include "base/body_hash.h"
#include "fold/fold.h"
#include "lib/push.h"
#include "link/report.h"

enum {
    SCAN_BYTES = 128 << 10 /* hashed and searched for NaNs while they are in the cache */
};

#define FINAL_SEQUENCE (UINT64_C(1) << 32)

/* What is needed while the pieces are made. */
struct cutting {
    struct spread_push *push;
    const struct spread_layout *layout;
    const gf_push_args *args;
    const gf_tensor **of_node; /* NULL: the push has no tensor for the node */
    uint8_t *room;             /* the unused rest of push->copies */
};

static gf_code refuse_for_memory(gf_error *error)
{
    return report(error, GF_CLIENT_NO_MEMORY, "no memory for a push");
}

/* -- Checks ------------------------------------------------------------------------------------ */

static gf_code check_kind(const gf_push_args *args, gf_error *error)
{
    if (args->round == GF_OPEN_ROUND)
        return report(error, GF_INVALID_ARGUMENT,
                      "cannot push to job '%.200s' without a round: its servers could choose "
                      "different ones, because it is spread. Name the round",
                      args->job);
    if (!args->final)
        return report(
            error, GF_INVALID_ARGUMENT,
            "cannot push to job '%.200s': it is spread, so a push must be final. Send all "
            "tensors in one push, which is pipelined",
            args->job);
    return GF_OK;
}

gf_code spread_refuse_tensor(const struct tape *model, const gf_push_args *args, uint64_t node,
                             const struct error *why, gf_error *error)
{
    const char *name = node < model->size ? model->nodes[node].name : "";
    return report(error, (gf_code)why->code,
                  "cannot push to job '%.80s' as worker %" PRIu32 ": %.200s%s%.150s%s", args->job,
                  args->worker, why->message, name[0] != '\0' ? " for '" : "", name,
                  name[0] != '\0' ? "'" : "");
}

static enum code take_tensor(struct cutting *cutting, const gf_tensor *tensor, struct error *why)
{
    const struct tape *model = &cutting->layout->model;
    const struct contribution offer = {tensor->node, (int)tensor->dtype, tensor->shape,
                                       tensor->ndim};
    const enum grad_decision decision = grad_decide(model, &offer, why);
    if (decision == GRAD_ERROR)
        return why->code;
    if (decision == GRAD_IGNORE) {
        cutting->push->ignored++;
        return CODE_OK;
    }
    if (tensor->data == NULL && model->nodes[tensor->node].elements > 0)
        return error_set(why, CODE_INVALID_ARGUMENT, "node %" PRIu64 ": no data", tensor->node);
    if (cutting->of_node[tensor->node] != NULL)
        return error_set(why, CODE_INVALID_ARGUMENT,
                         "node %" PRIu64 ": a push to a spread job has at most one tensor",
                         tensor->node);
    cutting->of_node[tensor->node] = tensor;
    return CODE_OK;
}

/* Of a quantized tensor, only the scales can be NaN. */
enum code spread_scan_tensor(const gf_tensor *tensor, uint64_t elements, bool rejects_non_finite,
                             uint64_t *hash, struct error *why)
{
    const enum dtype dtype = (enum dtype)tensor->dtype;
    const bool has_scales = dtype_has_scales(dtype);
    const enum dtype searched = has_scales ? DTYPE_F32 : dtype;
    const uint64_t bytes = dtype_array_bytes(dtype, elements), size = dtype_size(searched);
    const uint64_t end = has_scales ? dtype_scales_bytes(dtype, elements) : bytes;
    const uint64_t head[] = {tensor->node, (uint64_t)dtype};
    if (hash != nullptr)
        *hash = xxh3(head, sizeof head, *hash);
    for (uint64_t at = 0; at < bytes; at += SCAN_BYTES) {
        const uint8_t *data = (const uint8_t *)tensor->data + at;
        if (hash != nullptr)
            *hash = xxh3(data, MIN(bytes - at, SCAN_BYTES), *hash);
        if (!rejects_non_finite || at >= end)
            continue;
        const int64_t bad = fold_find_non_finite(searched, data, MIN(end - at, SCAN_BYTES) / size);
        if (bad != FOLD_ALL_FINITE)
            return error_set(
                why, CODE_NON_FINITE, "node %" PRIu64 ": element %" PRIu64 " is NaN or infinite",
                tensor->node,
                (at / size + (uint64_t)bad) * (has_scales ? dtype_scale_elements(dtype) : 1));
    }
    return CODE_OK;
}

static gf_code check_and_stamp(struct cutting *cutting, bool rejects_non_finite, gf_error *error)
{
    const gf_push_args *args = cutting->args;
    const struct tape *model = &cutting->layout->model;
    double *stamp = cutting->push->stamp;
    struct error why;
    for (size_t i = 0; i < args->n_tensors; i++)
        if (take_tensor(cutting, &args->tensors[i], &why) != CODE_OK)
            return spread_refuse_tensor(model, args, args->tensors[i].node, &why, error);
    const bool has_tensors = args->n_tensors > cutting->push->ignored;
    const uint32_t head[] = {args->worker, has_tensors ? MAX(args->weight, 1) : 0};
    uint64_t hash = xxh3(head, sizeof head, 0);
    for (size_t node = 0; node < model->size; node++)
        if (cutting->of_node[node] != NULL &&
            spread_scan_tensor(cutting->of_node[node], model->nodes[node].elements,
                               rejects_non_finite, &hash, &why) != CODE_OK)
            return spread_refuse_tensor(model, args, node, &why, error);
    for (int i = 0; i < STAMP_HAS_TENSORS; i++)
        stamp[i] = (double)(uint16_t)(hash >> (16 * i));
    stamp[STAMP_HAS_TENSORS] = has_tensors;
    return GF_OK;
}

/* -- Pieces ------------------------------------------------------------------------------------ */

static uint64_t bytes_to_copy(const struct cutting *cutting)
{
    uint64_t bytes = 0;
    for (size_t node = 0; node < cutting->layout->model.size; node++) {
        const gf_tensor *tensor = cutting->of_node[node];
        if (tensor != NULL && spread_needs_copy(cutting->args, tensor))
            bytes += dtype_array_bytes((enum dtype)tensor->dtype,
                                       cutting->layout->model.nodes[node].elements);
    }
    return bytes;
}

static void append(uint8_t **room, const uint8_t *data, uint64_t bytes)
{
    memcpy(*room, data, bytes);
    *room += bytes;
}

const void *spread_slice_data(const struct tape *model, const gf_push_args *args,
                              const gf_tensor *tensor, struct cut cut, uint8_t **room)
{
    if (cut.elements == 0)
        return NULL;
    const enum dtype dtype = (enum dtype)tensor->dtype;
    const uint8_t *scales = tensor->data, *copy = *room;
    const uint8_t *elements = scales + dtype_scales_bytes(dtype, model->nodes[cut.array].elements) +
                              dtype_elements_bytes(dtype, cut.first);
    if (!spread_needs_copy(args, tensor))
        return elements;
    append(room, scales + dtype_scales_bytes(dtype, cut.first),
           dtype_scales_bytes(dtype, cut.elements));
    append(room, elements, dtype_elements_bytes(dtype, cut.elements));
    return copy;
}

/* args: gets the fields that all pushes to a share have in common. */
static gf_code share_push_new(gf_client *client, const struct spread_job *job, uint32_t share,
                              gf_push_args args, struct request **request, gf_error *error)
{
    const gf_part part = spread_part(share);
    args.job = job->name;
    args.part = &part;
    args.job_id = job->ids[share];
    args.copy = true; /* no buffer is searched, which would take the lock */
    return push_request_new(client, &args, (struct push_options){.is_of_program = true}, request,
                            error);
}

/* Each piece has the weight and the scalars, so a server that refuses them refuses all pieces.
 * tensors: room for those of the piece. */
static gf_code make_piece(struct cutting *cutting, gf_client *client, const struct spread_job *job,
                          uint32_t piece, gf_tensor *tensors, gf_error *error)
{
    static const uint64_t stamp_shape[] = {STAMP_NUMBERS};
    const struct spread_layout *layout = cutting->layout;
    const double *stamp = cutting->push->stamp;
    const uint32_t wave = piece / layout->n_shares;
    gf_push_args args = *cutting->args;
    args.sequence = wave;
    args.final = false;
    args.tensors = tensors;
    args.n_tensors = 1;
    if (stamp[STAMP_HAS_TENSORS] == 0) /* the rules for weights do not apply to a stamp alone */
        args.weight = 1;
    tensors[0] = (gf_tensor){spread_stamp_node(layout, wave), GF_F64, stamp_shape, 1, stamp};
    spread_slice_each (slice, layout, piece) {
        const gf_tensor *whole = cutting->of_node[slice->cut.array];
        if (whole != NULL)
            tensors[args.n_tensors++] =
                (gf_tensor){slice->node, whole->dtype, &slice->cut.elements, 1,
                            spread_slice_data(&layout->model, cutting->args, whole, slice->cut,
                                              &cutting->room)};
    }
    return share_push_new(client, job, piece % layout->n_shares, args,
                          &cutting->push->pieces[piece], error);
}

static gf_code make_pieces(struct cutting *cutting, gf_client *client, const struct spread_job *job,
                           gf_error *error)
{
    const struct spread_layout *layout = cutting->layout;
    struct spread_push *push = cutting->push;
    gf_tensor *tensors = malloc((layout->piece_begins[layout->n_pieces] + 1) * sizeof *tensors);
    push->pieces = calloc(layout->n_pieces, sizeof(struct request *));
    cutting->room = push->copies = malloc(bytes_to_copy(cutting) + 1);
    if (tensors == NULL || push->pieces == NULL || push->copies == NULL) {
        free(tensors);
        return refuse_for_memory(error);
    }
    gf_code code = GF_OK;
    for (uint32_t piece = 0; piece < layout->n_pieces && code == GF_OK; piece++)
        code = make_piece(cutting, client, job, piece, tensors, error);
    free(tensors);
    return code;
}

gf_code spread_push_init(struct spread_push *push, gf_client *client, const struct spread_job *job,
                         const gf_push_args *args, gf_error *error)
{
    size_t n_dimensions = 0;
    *push = (struct spread_push){.round = args->round, .worker = args->worker};
    if (args->n_rates > 0)
        return report(error, GF_INVALID_ARGUMENT,
                      "cannot push a learning rate: a spread job of sums has no optimizer");
    gf_code code = check_kind(args, error);
    if (code == GF_OK)
        code = push_check(args, &n_dimensions, error);
    if (code != GF_OK)
        return code;
    struct cutting cutting = {push, &job->layout, args,
                              calloc(job->layout.model.size + 1, sizeof(gf_tensor *)), NULL};
    if (cutting.of_node == NULL)
        return refuse_for_memory(error);
    code = check_and_stamp(&cutting, job->rejects_non_finite, error);
    if (code == GF_OK)
        code = make_pieces(&cutting, client, job, error);
    free((void *)cutting.of_node);
    return code;
}

void spread_push_free(struct spread_push *push, const struct spread_job *job)
{
    for (uint32_t i = 0; push->pieces != NULL && i < job->layout.n_pieces; i++)
        request_free(push->pieces[i]);
    free((void *)push->pieces);
    free(push->copies);
}

gf_code spread_push_final(const struct spread_push *push, gf_client *client,
                          const struct spread_job *job, uint32_t share, struct request **request,
                          gf_error *error)
{
    const gf_push_args args = {
        .round = push->round, .worker = push->worker, .sequence = FINAL_SEQUENCE, .final = true};
    uint64_t *sequences = malloc(job->layout.n_waves * sizeof *sequences);
    if (sequences == NULL)
        return refuse_for_memory(error);
    for (uint32_t wave = 0; wave < job->layout.n_waves; wave++)
        sequences[wave] = wave;
    const gf_code code = share_push_new(client, job, share, args, request, error);
    if (code == GF_OK)
        push_set_after(*request, sequences, job->layout.n_waves);
    else
        free(sequences);
    return code;
}
