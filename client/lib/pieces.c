/* Pulls the pieces of an export. Each server of a spread job pins a version of its own, and gives
 * its part of each piece. */
#include "gradfold/pieces.h"

#include <stdlib.h>
#include <string.h>
#include <sys/param.h>

#include "lib/call.h"
#include "lib/held_layout.h"
#include "lib/spread_job.h"
#include "link/report.h"

/* How far the export of a spread job has come. */
struct held_export {
    struct held_walk walk; /* through the array in which the last piece has ended */
    uint64_t versions[SERVERS_MAX];
    uint8_t buffer[GF_PIECE_BYTES_MAX];
    uint64_t counts[]; /* the stored rows: node by node, and in each share by share */
};

static gf_code piece_start(gf_client *client, const gf_pull_args *args, gf_piece_range piece,
                           bool is_for_share, gf_op **op, gf_error *error)
{
    Gradfold__V1__Piece message = GRADFOLD__V1__PIECE__INIT;
    SET(&message, begins, piece.begins);
    SET(&message, first_element, piece.first_element);
    SET(&message, elements, piece.elements);
    const struct pull_options options = {.piece = &message, .is_for_share = is_for_share};
    return call_pull(client, args, options, op, error);
}

/* What the shares give of one array. */
struct share_pieces {
    uint64_t array;
    size_t size; /* of an element */
    bool begins;
    uint64_t firsts[SERVERS_MAX], lengths[SERVERS_MAX];
    const uint8_t *data[SERVERS_MAX]; /* the result, in the buffer of the export */
};

static gf_code pull_from_shares(gf_client *client, const struct spread_job *job, gf_pull_args args,
                                struct share_pieces *pieces, gf_error *error)
{
    gf_op *ops[SERVERS_MAX] = {};
    gf_gradient gradients[SERVERS_MAX];
    uint8_t *room = job->export->buffer;
    gf_code code = GF_OK;
    for (uint32_t i = 0; i < job->layout.n_shares && code == GF_OK; i++) {
        const gf_part part = spread_part(i);
        const gf_piece_range range = {.begins = pieces->begins,
                                      .first_element = pieces->firsts[i],
                                      .elements = pieces->lengths[i]};
        gradients[i] = (gf_gradient){
            .node = pieces->array, .data = room, .bytes = range.elements * pieces->size};
        pieces->data[i] = room;
        room += gradients[i].bytes;
        args.gradients = &gradients[i];
        args.n_gradients = 1;
        args.part = &part;
        args.job_id = job->ids[i];
        if (range.begins || range.elements > 0)
            code = piece_start(client, &args, range, true, &ops[i], error);
        /* In turn, so that two exports do not each hold a server that the other waits for. */
        if (code == GF_OK && range.begins && i == 0)
            code = gf_op_wait(ops[i], error);
    }
    for (uint32_t i = 0; i < job->layout.n_shares; i++) {
        gf_pull_result result;
        if (ops[i] != nullptr && code == GF_OK)
            code = gf_op_wait(ops[i], error);
        if (ops[i] != nullptr && gf_op_pull_result(ops[i], &result))
            job->export->versions[spread_link(client, job->name, i) - client->links] = result.round;
        gf_op_free(ops[i]);
    }
    return code;
}

/* The whole job has the rows of all shares, and the largest of their step counts. */
static gf_code pull_number(gf_client *client, const struct spread_job *job,
                           const gf_pull_args *args, const gf_gradient *whole, bool begins,
                           gf_error *error)
{
    const uint32_t n = job->layout.n_shares;
    const bool is_count = whole->node >> ARRAY_KIND_SHIFT == ARRAY_COUNT;
    struct share_pieces pieces = {.array = whole->node, .size = sizeof(uint64_t), .begins = begins};
    for (uint32_t i = 0; i < n; i++)
        pieces.lengths[i] = 1;
    const gf_code code = pull_from_shares(client, job, *args, &pieces, error);
    uint64_t joined = 0;
    for (uint32_t i = 0; i < n && code == GF_OK; i++) {
        uint64_t number;
        memcpy(&number, pieces.data[i], sizeof number);
        joined = is_count ? joined + number : MAX(joined, number);
        if (is_count)
            job->export->counts[(size_t)array_node(whole->node) * n + i] = number;
    }
    memcpy(whole->data, &joined, sizeof joined);
    return code;
}

/* piece: only of this array. */
static gf_code pull_array(gf_client *client, const struct spread_job *job, const gf_pull_args *args,
                          const gf_gradient *whole, gf_piece_range piece, gf_error *error)
{
    const struct spread_layout *layout = &job->layout;
    const uint32_t node = array_node(whole->node);
    const uint64_t kind = whole->node >> ARRAY_KIND_SHIFT;
    if (kind == ARRAY_STEPS || kind == ARRAY_COUNT)
        return pull_number(client, job, args, whole, piece.begins, error);
    struct held_walk *walk = &job->export->walk;
    if (piece.first_element == 0) {
        *walk = held_walk_of(layout, whole->node);
        if (layout->held[node].has_raw_ids)
            walk->counts = &job->export->counts[(size_t)node * layout->n_shares];
    }
    struct share_pieces pieces = {
        .array = whole->node,
        .size = kind == ARRAY_IDS ? sizeof(int64_t) : dtype_size(layout->model.nodes[node].dtype),
        .begins = piece.begins};
    struct held_walk ahead = *walk;
    held_walk_count(&ahead, whole->bytes / pieces.size, pieces.lengths);
    memcpy(pieces.firsts, walk->done_of, sizeof pieces.firsts);
    const gf_code code = pull_from_shares(client, job, *args, &pieces, error);
    if (code == GF_OK)
        held_walk_join(walk, whole->bytes / pieces.size, pieces.size, pieces.data, whole->data);
    return code;
}

static gf_code pull_spread_piece(gf_client *client, struct spread_job *job,
                                 const gf_pull_args *args, gf_piece_range piece,
                                 gf_pull_result *result, gf_error *error)
{
    const size_t n_counts = job->layout.model.size * job->layout.n_shares;
    if (job->export == nullptr)
        job->export = calloc(1, sizeof *job->export + n_counts * sizeof(uint64_t));
    if (job->export == nullptr)
        return report(error, GF_CLIENT_NO_MEMORY, "no memory for an export");
    gf_code code = spread_job_check_id(job, args->job_id, error);
    for (size_t i = 0; i < args->n_gradients && code == GF_OK; i++) {
        code = pull_array(client, job, args, &args->gradients[i], piece, error);
        piece.begins = false;
        piece.first_element = 0;
    }
    *result = (gf_pull_result){.state = GF_ROUND_CLOSED, .is_version = 1};
    for (uint32_t i = 0; i < job->layout.n_shares; i++) {
        result->round = MAX(result->round, job->export->versions[i]);
        if (piece.versions != nullptr)
            piece.versions[i] = job->export->versions[i];
    }
    return code;
}

gf_code gf_pull_piece(gf_client *client, const gf_pull_args *args, const gf_piece_range *piece,
                      gf_pull_result *result, gf_error *error)
{
    struct spread_job *job = known_jobs_spread(client, args->job, args->part);
    gf_op *op = nullptr;
    gf_code code = job != nullptr && job->layout.held != nullptr
                       ? pull_spread_piece(client, job, args, *piece, result, error)
                       : piece_start(client, args, *piece, false, &op, error);
    if (op != nullptr && (code = gf_op_wait(op, error)) == GF_OK)
        gf_op_pull_result(op, result);
    gf_op_free(op);
    spread_job_release(job);
    return code;
}
