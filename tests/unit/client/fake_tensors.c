/* Pushes and pulls of the fake server. */
#include <stdlib.h>
#include <string.h>
#include <unistd.h>

#include <xxhash.h>

#include "base/body_hash.h"
#include "fake_answers.h"
#include "fake_shared.h"
#include "proto/tensor_list.h"

/* The tests push only vectors and scalars. */
uint64_t fake_elements(const Gradfold__V1__TensorList *list, size_t tensor)
{
    size_t dimension = 0;
    for (size_t i = 0; i < tensor; i++)
        dimension += TENSOR_LIST_AT(list, ndims, i);
    return TENSOR_LIST_AT(list, ndims, tensor) > 0 ? list->dimensions[dimension] : 1;
}

static uint64_t body_of(const Gradfold__V1__Push *push)
{
    uint64_t elements = 0;
    if (push->n_contributions > 0 || !tensor_list_has_shapes(push->tensors))
        abort();
    for (size_t i = 0; i < push->tensors->n_nodes; i++)
        elements += fake_elements(push->tensors, i);
    return elements * sizeof(float);
}

static bool known(const struct fake_server *server, uint64_t key)
{
    for (unsigned i = server->n_keys; i-- > 0;)
        if (server->keys[i] == key)
            return true;
    return false;
}

static void add(struct fake_server *server, const Gradfold__V1__Push *push, const float *body)
{
    for (size_t i = 0; i < push->tensors->n_nodes; i++) {
        const uint64_t node = push->tensors->nodes[i], n = fake_elements(push->tensors, i);
        for (uint64_t k = 0; k < n; k++)
            server->sums[node][k] += body[k];
        server->elements[node] = n;
        body += n;
    }
}

/* The caller holds the lock. */
static void apply(struct fake_server *server, const Gradfold__V1__Push *push, const float *body,
                  uint64_t bytes)
{
    struct fake_counters *counters = &server->counters;
    uint64_t key = push->round << 48 | (uint64_t)push->worker << 32 | push->sequence;
    counters->checksum_right =
        push->has_body_checksum && push->body_checksum == XXH3_64bits(body, bytes);
    if (known(server, key)) {
        counters->duplicates++;
        return;
    }
    server->keys[server->n_keys++ % FAKE_KEYS] = key;
    add(server, push, body);
    counters->applied++;
    counters->final = push->final;
    counters->in_order = counters->in_order && push->sequence >= counters->last_sequence;
    counters->last_sequence = (uint32_t)push->sequence;
}

static void ask_for_rest(struct fake_wire *wire, uint64_t id, uint64_t received)
{
    Gradfold__V1__Response response = GRADFOLD__V1__RESPONSE__INIT;
    Gradfold__V1__PushResult result = GRADFOLD__V1__PUSH_RESULT__INIT;
    result.has_received = true;
    result.received = received;
    response.result_case = GRADFOLD__V1__RESPONSE__RESULT_PUSH;
    response.push = &result;
    fake_answer(wire, id, &response, 0);
}

/* Copies the bytes that the push has left out from the interrupted push. Returns how many bytes the
 * client may leave out. */
static uint64_t take_fragment(struct fake_server *server, const Gradfold__V1__Request *request,
                              uint8_t *body)
{
    pthread_mutex_lock(&server->lock);
    uint64_t received = server->fragment_bytes;
    if (received == request->skip && !request->push->has_body_checksum &&
        body_hash(server->fragment, 0, received) != request->skip_hash)
        received = 0;
    if (received == request->skip) {
        memcpy(body, server->fragment, received);
        server->counters.continued++;
    }
    pthread_mutex_unlock(&server->lock);
    return received;
}

static void keep_fragment(struct fake_server *server, const uint8_t *body, uint64_t bytes)
{
    pthread_mutex_lock(&server->lock);
    free(server->fragment);
    server->fragment = memcpy(malloc(bytes + 1), body, bytes);
    server->fragment_bytes = bytes;
    pthread_mutex_unlock(&server->lock);
}

/* Returns false if the body is not complete: the connection was lost, or the client must send
 * more. */
static bool receive_body(struct fake_wire *wire, const Gradfold__V1__Request *request,
                         uint64_t frame_bytes, uint8_t *body)
{
    const uint64_t skip = request->skip;
    const uint64_t received = skip > 0 ? take_fragment(wire->server, request, body) : 0;
    if (skip + frame_bytes != body_of(request->push))
        abort();
    if (received != skip) {
        if (fake_read(wire, NULL, frame_bytes))
            ask_for_rest(wire, request->id, received);
        return false;
    }
    const uint64_t before = wire->received;
    if (fake_read(wire, body + skip, frame_bytes))
        return true;
    keep_fragment(wire->server, body, skip + wire->received - before);
    return false;
}

void fake_on_push(struct fake_wire *wire, const Gradfold__V1__Request *request,
                  uint64_t frame_bytes, const struct fake_faults *faults)
{
    struct fake_server *server = wire->server;
    const Gradfold__V1__Push *push = request->push;
    const uint64_t id = request->id, bytes = body_of(push);
    if (faults->refuse_early > 0) {
        if (faults->stop_early)
            fake_answer_code(wire, id, GRADFOLD__V1__CODE__CODE_UNAVAILABLE, "stopping");
        else
            fake_answer_code(wire, id, GRADFOLD__V1__CODE__CODE_NOT_FOUND, "no such job");
        fake_read(wire, NULL, frame_bytes);
        return;
    }
    float *body = malloc(bytes + 1);
    bool placed = push->tensors->n_buffers > 0;
    if (placed && !fake_gather(wire, push, body)) {
        fake_answer_code(wire, id, GRADFOLD__V1__CODE__CODE_INVALID_ARGUMENT, "no such buffer");
        free(body);
        return;
    }
    if (!placed && !receive_body(wire, request, frame_bytes, (uint8_t *)body)) {
        free(body);
        return;
    }
    pthread_mutex_lock(&server->lock);
    unsigned duplicates = server->counters.duplicates;
    apply(server, push, body, bytes);
    bool duplicate = server->counters.duplicates > duplicates;
    server->counters.placed += placed && !duplicate;
    pthread_mutex_unlock(&server->lock);
    free(body);
    if (faults->lose_replies > 0) {
        wire->gone = true;
        return;
    }
    Gradfold__V1__Response response = GRADFOLD__V1__RESPONSE__INIT;
    Gradfold__V1__PushResult result = GRADFOLD__V1__PUSH_RESULT__INIT;
    result.has_verdict = result.has_round = result.has_job_id = true;
    result.job_id = FAKE_JOB_ID;
    result.verdict = duplicate ? GRADFOLD__V1__VERDICT__VERDICT_DUPLICATE
                               : GRADFOLD__V1__VERDICT__VERDICT_ACCEPTED;
    result.round = push->round;
    response.result_case = GRADFOLD__V1__RESPONSE__RESULT_PUSH;
    response.push = &result;
    if (wire->shared != NULL && faults->lie == LIE_DESCRIPTORS)
        wire->give_fd = STDERR_FILENO;
    fake_answer(wire, id, &response, 0);
}

/* Returns a copy of the present sums that the pull asks for, and how many elements each has. */
static uint8_t *sums_copy(struct fake_server *server, const Gradfold__V1__Pull *pull,
                          uint64_t *elements, uint64_t *bytes)
{
    pthread_mutex_lock(&server->lock);
    *bytes = 0;
    for (size_t i = 0; i < pull->n_nodes; i++) {
        elements[i] = server->elements[pull->nodes[i]];
        *bytes += elements[i] * sizeof(float);
    }
    uint8_t *copy = malloc(*bytes + 1);
    uint8_t *at = copy;
    for (size_t i = 0; i < pull->n_nodes; i++) {
        memcpy(at, server->sums[pull->nodes[i]], elements[i] * sizeof(float));
        at += elements[i] * sizeof(float);
    }
    pthread_mutex_unlock(&server->lock);
    return copy;
}

void fake_on_pull(struct fake_wire *wire, uint64_t id, const Gradfold__V1__Pull *pull,
                  const struct fake_faults *faults)
{
    if (faults->wait_less > 0) {
        fake_answer_code(wire, id, GRADFOLD__V1__CODE__CODE_DEADLINE_EXCEEDED, "not complete");
        return;
    }
    Gradfold__V1__Response response = GRADFOLD__V1__RESPONSE__INIT;
    Gradfold__V1__PullResult result = GRADFOLD__V1__PULL_RESULT__INIT;
    Gradfold__V1__TensorList sums;
    uint64_t columns[8 * FAKE_NODES], body;
    if (pull->n_nodes > FAKE_NODES || !pull->as_list)
        abort();
    tensor_list_init(&sums, columns, pull->n_nodes, pull->n_nodes);
    uint8_t *copy = sums_copy(wire->server, pull, sums.dimensions, &body);
    sums.n_contributions = sums.n_weights = pull->n_nodes;
    for (size_t i = 0; i < pull->n_nodes; i++) {
        sums.nodes[i] = pull->nodes[i];
        sums.dtypes[i] = GRADFOLD__V1__DTYPE__DTYPE_F32;
        sums.ndims[i] = 1;
        sums.contributions[i] = sums.weights[i] = 3;
    }
    result.has_round = result.has_state = result.has_job_id = true;
    result.job_id = FAKE_JOB_ID;
    result.round = pull->round;
    result.state = GRADFOLD__V1__ROUND_STATE__ROUND_STATE_CLOSED;
    result.sums = &sums;
    response.result_case = GRADFOLD__V1__RESPONSE__RESULT_PULL;
    response.pull = &result;
    bool view = (pull->view || faults->lie == LIE_NOT_ASKED) && !faults->no_segments;
    if (wire->shared != NULL && view) {
        fake_show(wire, id, &response, copy, body, faults->lie);
    } else {
        tensor_list_shorten(&sums);
        if (fake_answer(wire, id, &response, body))
            fake_write(wire, copy, body);
    }
    free(copy);
}
