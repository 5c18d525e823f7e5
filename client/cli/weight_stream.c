#include "weight_stream.h"

#include <errno.h>
#include <pthread.h>
#include <stdio.h>
#include <stdlib.h>
#include <sys/param.h>

#include "base/optimizer.h"
#include "base/servers.h"
#include "gradfold/pieces.h"
#include "interrupt.h"

enum {
    PIECE_BYTES_MIN = 64 << 10,
    PIECE_GROWTH_MAX = 4, /* a small piece may have passed only because the link has a buffer */
    PIECE_NODES_MAX = 1024,
    QUEUE_BYTES_MAX = 16 << 20,
    EXTRA_PIECE_PAUSE_S = 2,
    EXTRA_PIECES_MAX = 30
};

static constexpr double PIECE_SECONDS = 0.8;

struct queued_piece {
    struct queued_piece *next;
    size_t bytes;
    uint8_t data[];
};

struct weight_stream {
    struct weight_stream_args args;
    pthread_t thread;
    bool has_thread;
    uint64_t *stored_rows; /* of each node, in the pinned version */
    gf_job *pinned_job;

    /* Only for the thread that pulls. */
    size_t node;         /* the index in args.nodes at which the next piece begins */
    uint64_t node_bytes; /* of that node, which are pulled already */
    size_t piece_bytes;
    bool is_pinned;
    uint64_t version;
    uint64_t versions[SERVERS_MAX];
    gf_gradient shares[PIECE_NODES_MAX];

    /* Only for the thread that writes the file. */
    struct queued_piece *taken;
    bool has_failed_source;

    pthread_mutex_t mutex; /* guards the fields below, and *args.client */
    pthread_cond_t changed;
    struct queued_piece *first, *last;
    size_t queued_bytes;
    bool is_closing;
    gf_error failure;
};

static gf_code stream_fail(gf_error *error, gf_code code, const char *reason)
{
    error->code = code;
    snprintf(error->message, sizeof error->message, "%s", reason);
    return code;
}

/* -- Pulling -- */

/* Skips the nodes that are complete or empty. */
static bool stream_has_more(struct weight_stream *stream)
{
    const struct weight_stream_args *args = &stream->args;
    for (; stream->node < args->n_nodes; stream->node++, stream->node_bytes = 0)
        if (stream->node_bytes < args->nodes[stream->node].bytes)
            return true;
    return false;
}

/* Fills stream->shares, and returns their number. */
static size_t stream_plan_piece(struct weight_stream *stream, size_t bytes_max,
                                struct queued_piece *piece, gf_piece_range *range)
{
    size_t n = 0;
    while (n < PIECE_NODES_MAX && stream_has_more(stream)) {
        const gf_gradient *whole = &stream->args.nodes[stream->node];
        const uint64_t size = gf_dtype_bytes(whole->dtype, 1);
        const uint64_t elements =
            MIN(whole->bytes - stream->node_bytes, bytes_max - piece->bytes) / size;
        if (elements == 0)
            break;
        if (n == 0)
            range->first_element = stream->node_bytes / size;
        range->elements += elements;
        stream->shares[n++] = (gf_gradient){
            .node = whole->node, .data = piece->data + piece->bytes, .bytes = elements * size};
        piece->bytes += elements * size;
        stream->node_bytes += elements * size;
    }
    return n;
}

static void stream_append(struct weight_stream *stream, struct queued_piece *piece)
{
    pthread_mutex_lock(&stream->mutex);
    if (stream->first == nullptr)
        stream->first = piece;
    else
        stream->last->next = piece;
    stream->last = piece;
    stream->queued_bytes += piece->bytes;
    pthread_cond_broadcast(&stream->changed);
    pthread_mutex_unlock(&stream->mutex);
}

/* Pulls the first n of stream->shares. The first piece pins the version. */
static gf_code stream_pull_shares(struct weight_stream *stream, size_t n, gf_piece_range range,
                                  gf_error *error)
{
    const gf_job *job = stream->args.job;
    const gf_pull_args args = {.size = sizeof args,
                               .job = job->name,
                               .part = stream->args.part,
                               .job_id = job->id,
                               .round = GF_NEWEST_ROUND,
                               .gradients = stream->shares,
                               .n_gradients = n,
                               .no_wait = job->is_loading};
    gf_pull_result result = {};
    range.begins = !stream->is_pinned;
    range.versions = range.begins ? stream->versions : nullptr;
    const gf_code code = gf_pull_piece(*stream->args.client, &args, &range, &result, error);
    if (code == GF_OK) {
        stream->is_pinned = true;
        stream->version = result.round;
    }
    return code;
}

static gf_code stream_pull(struct weight_stream *stream, size_t bytes_max, gf_error *error)
{
    struct queued_piece *piece = malloc(sizeof *piece + bytes_max);
    if (piece == nullptr)
        return stream_fail(error, GF_CLIENT_NO_MEMORY, "no memory for a piece of the weights");
    *piece = (struct queued_piece){};
    gf_piece_range range = {};
    const size_t n = stream_plan_piece(stream, bytes_max, piece, &range);
    const gf_code code = stream_pull_shares(stream, n, range, error);
    if (code == GF_OK)
        stream_append(stream, piece);
    else
        free(piece);
    return code;
}

static gf_code stream_pull_counts(struct weight_stream *stream, gf_error *error)
{
    const gf_job *job = stream->args.job;
    gf_code code = GF_OK;
    size_t n = 0;
    for (uint32_t id = 0; id < job->n_nodes && code == GF_OK; id++) {
        if (job->nodes[id].capacity > 0)
            stream->shares[n++] = (gf_gradient){.node = array_id(id, ARRAY_COUNT),
                                                .data = &stream->stored_rows[id],
                                                .bytes = sizeof(uint64_t)};
        if (n == PIECE_NODES_MAX || (n > 0 && id + 1 == job->n_nodes)) {
            code = stream_pull_shares(stream, n, (gf_piece_range){.elements = n}, error);
            n = 0;
        }
    }
    return code;
}

static gf_code stream_pull_timed(struct weight_stream *stream, gf_error *error)
{
    const double began_s = clock_seconds();
    const gf_code code = stream_pull(stream, stream->piece_bytes, error);
    const double seconds = MAX(clock_seconds() - began_s, PIECE_SECONDS / PIECE_GROWTH_MAX);
    const size_t bytes = (size_t)((double)stream->piece_bytes * PIECE_SECONDS / seconds);
    stream->piece_bytes = MIN(MAX(bytes, PIECE_BYTES_MIN), GF_PIECE_BYTES_MAX);
    return code;
}

/* Returns false if the queue is still full after the pause before an extra piece. */
static bool stream_await_room(struct weight_stream *stream, bool may_pull_extra)
{
    struct timespec due;
    clock_gettime(CLOCK_MONOTONIC, &due);
    due.tv_sec += EXTRA_PIECE_PAUSE_S;
    bool is_due = false;
    pthread_mutex_lock(&stream->mutex);
    while (stream->queued_bytes >= QUEUE_BYTES_MAX && !stream->is_closing && !is_due) {
        if (may_pull_extra)
            is_due = pthread_cond_timedwait(&stream->changed, &stream->mutex, &due) == ETIMEDOUT;
        else
            pthread_cond_wait(&stream->changed, &stream->mutex);
    }
    pthread_mutex_unlock(&stream->mutex);
    return !is_due;
}

static void *stream_run(void *context)
{
    struct weight_stream *stream = context;
    gf_code code = GF_OK;
    gf_error error;
    gf_interrupt_set_check(stream->args.is_interrupted);
    for (unsigned n_extra = 0; code == GF_OK && stream_has_more(stream);) {
        const bool has_room = stream_await_room(stream, n_extra < EXTRA_PIECES_MAX);
        n_extra = has_room ? 0 : n_extra + 1;
        code = has_room ? stream_pull_timed(stream, &error)
                        : stream_pull(stream, PIECE_BYTES_MIN, &error);
    }
    gf_client *finished = nullptr;
    pthread_mutex_lock(&stream->mutex);
    if (code == GF_OK) {
        finished = *stream->args.client;
        *stream->args.client = nullptr;
    } else {
        stream->failure = error;
    }
    pthread_cond_broadcast(&stream->changed);
    pthread_mutex_unlock(&stream->mutex);
    gf_close(finished);
    return nullptr;
}

/* Asks for an overflow only after the version is pinned, so that none can come in between. */
static gf_code stream_pin(struct weight_stream *stream, struct pinned_version *pinned,
                          gf_error *error)
{
    const struct weight_stream_args *args = &stream->args;
    stream->stored_rows = calloc(args->job->n_nodes + 1, sizeof *stream->stored_rows);
    if (stream->stored_rows == nullptr)
        return stream_fail(error, GF_CLIENT_NO_MEMORY, "no memory for an export");
    gf_code code = stream_pull_counts(stream, error);
    if (code == GF_OK && !stream->is_pinned && stream_has_more(stream))
        code = stream_pull(stream, PIECE_BYTES_MIN, error);
    if (code == GF_OK)
        code = gf_job_describe(*args->client, args->job->name, args->part, GF_DEFAULT_TIMEOUT,
                               &stream->pinned_job, error);
    if (code == GF_OK && stream->pinned_job->id != args->job->id)
        code = stream_fail(error, GF_NOT_FOUND, "the job was deleted");
    *pinned = (struct pinned_version){stream->version, stream->stored_rows, stream->versions,
                                      stream->pinned_job};
    return code;
}

gf_code weight_stream_open(struct weight_stream **stream, const struct weight_stream_args *args,
                           struct pinned_version *pinned, gf_error *error)
{
    struct weight_stream *made = *stream = malloc(sizeof *made);
    if (made == nullptr)
        return stream_fail(error, GF_CLIENT_NO_MEMORY, "no memory for an export");
    *made = (struct weight_stream){.args = *args,
                                   .piece_bytes = PIECE_BYTES_MIN,
                                   .version = args->job->version,
                                   .mutex = PTHREAD_MUTEX_INITIALIZER};
    pthread_condattr_t monotonic; /* the wheels' glibc 2.28 has no pthread_cond_clockwait() */
    pthread_condattr_init(&monotonic);
    pthread_condattr_setclock(&monotonic, CLOCK_MONOTONIC);
    pthread_cond_init(&made->changed, &monotonic);
    pthread_condattr_destroy(&monotonic);
    const gf_interrupt_check earlier_check = gf_interrupt_set_check(args->is_interrupted);
    const gf_code code = stream_pin(made, pinned, error);
    gf_interrupt_set_check(earlier_check);
    return code;
}

gf_code weight_stream_start(struct weight_stream *stream, gf_error *error)
{
    stream->has_thread = pthread_create(&stream->thread, nullptr, stream_run, stream) == 0;
    return stream->has_thread ? GF_OK
                              : stream_fail(error, GF_CLIENT_SYSTEM, "cannot start a thread");
}

/* -- Taking -- */

static bool stream_on_next(void *context, const void **data, size_t *bytes)
{
    struct weight_stream *stream = context;
    free(stream->taken);
    pthread_mutex_lock(&stream->mutex);
    while (stream->first == nullptr && stream->failure.code == GF_OK)
        pthread_cond_wait(&stream->changed, &stream->mutex);
    stream->has_failed_source = stream->failure.code != GF_OK;
    struct queued_piece *piece = stream->has_failed_source ? nullptr : stream->first;
    if (piece != nullptr) {
        stream->first = piece->next;
        stream->queued_bytes -= piece->bytes;
        pthread_cond_broadcast(&stream->changed);
    }
    pthread_mutex_unlock(&stream->mutex);
    stream->taken = piece;
    if (piece == nullptr) {
        errno = ECANCELED;
        return false;
    }
    *data = piece->data;
    *bytes = piece->bytes;
    return true;
}

struct checkpoint_source weight_stream_source(struct weight_stream *stream)
{
    return (struct checkpoint_source){.next = stream_on_next, .context = stream};
}

static void stream_stop(struct weight_stream *stream)
{
    pthread_mutex_lock(&stream->mutex);
    stream->is_closing = true;
    if (!stream->has_failed_source && *stream->args.client != nullptr)
        gf_shutdown(*stream->args.client);
    pthread_cond_broadcast(&stream->changed);
    pthread_mutex_unlock(&stream->mutex);
    pthread_join(stream->thread, nullptr);
}

gf_code weight_stream_close(struct weight_stream *stream, gf_error *error)
{
    if (stream == nullptr)
        return GF_OK;
    if (stream->has_thread)
        stream_stop(stream);
    const gf_code code = stream->has_failed_source ? stream->failure.code : GF_OK;
    if (code != GF_OK)
        *error = stream->failure;
    while (stream->first != nullptr) {
        struct queued_piece *piece = stream->first;
        stream->first = piece->next;
        free(piece);
    }
    free(stream->taken);
    free(stream->stored_rows);
    gf_job_free(stream->pinned_job);
    pthread_cond_destroy(&stream->changed);
    pthread_mutex_destroy(&stream->mutex);
    free(stream);
    return code;
}
