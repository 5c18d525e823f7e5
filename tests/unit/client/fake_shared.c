#include "fake_shared.h"

#include <fcntl.h>
#include <stdlib.h>
#include <string.h>
#include <sys/mman.h>
#include <unistd.h>

#include "base/mapping.h"
#include "proto/tensor_list.h"

enum {
    BUFFERS = 64,
    VIEWS = 64
};

struct fake_shared {
    struct {
        uint64_t id;
        struct mapping *mapping;
    } buffers[BUFFERS];
    uint64_t views[VIEWS]; /* ids of the pulls whose views are open; 0: free */
    uint64_t n_views;
    uint64_t segment; /* id of the newest segment; 0: none */
    uint64_t segment_bytes;
    int segment_fd;
};

struct fake_shared *fake_shared_new(void)
{
    struct fake_shared *shared = calloc(1, sizeof *shared);
    shared->segment_fd = -1;
    return shared;
}

void fake_shared_free(struct fake_shared *shared)
{
    if (shared == NULL)
        return;
    for (size_t i = 0; i < BUFFERS; i++)
        mapping_unref(shared->buffers[i].mapping);
    if (shared->segment_fd >= 0)
        close(shared->segment_fd);
    free(shared);
}

static void count(struct fake_wire *wire, unsigned *counter)
{
    pthread_mutex_lock(&wire->server->lock);
    ++*counter;
    pthread_mutex_unlock(&wire->server->lock);
}

/* -- Buffers ---------------------------------------------------------------------------------- */

static size_t slot_of(const struct fake_shared *shared, uint64_t id)
{
    size_t i = 0;
    while (i < BUFFERS && shared->buffers[i].id != id)
        i++;
    return i;
}

/* Makes a buffer. *fd: its descriptor, which belongs to the caller. */
static const char *add(struct fake_wire *wire, const Gradfold__V1__AddBuffer *request, int *fd)
{
    struct fake_shared *shared = wire->shared;
    if (shared == NULL)
        return "no shared memory";
    size_t slot = slot_of(shared, 0);
    if (request->buffer == 0 || slot_of(shared, request->buffer) < BUFFERS || slot == BUFFERS)
        return "the number is in use";
    shared->buffers[slot].mapping = mapping_make(request->bytes, fd);
    if (shared->buffers[slot].mapping == NULL)
        return "no memory";
    shared->buffers[slot].id = request->buffer;
    return NULL;
}

void fake_on_add_buffer(struct fake_wire *wire, uint64_t id, const Gradfold__V1__AddBuffer *request,
                        const struct fake_faults *faults)
{
    Gradfold__V1__Response response = GRADFOLD__V1__RESPONSE__INIT;
    Gradfold__V1__AddBufferResult result = GRADFOLD__V1__ADD_BUFFER_RESULT__INIT;
    int fd;
    const char *refusal = faults->refuse_add > 0 ? "too much" : add(wire, request, &fd);
    if (refusal != NULL) {
        fake_answer_code(wire, id, GRADFOLD__V1__CODE__CODE_RESOURCE_EXHAUSTED, refusal);
        return;
    }
    count(wire, &wire->server->counters.added);
    response.result_case = GRADFOLD__V1__RESPONSE__RESULT_ADD_BUFFER;
    response.add_buffer = &result;
    wire->give_fd = fd;
    fake_answer(wire, id, &response, 0);
    wire->give_fd = -1;
    close(fd);
}

void fake_on_drop_buffer(struct fake_wire *wire, uint64_t id, const Gradfold__V1__DropBuffer *drop)
{
    Gradfold__V1__Response response = GRADFOLD__V1__RESPONSE__INIT;
    Gradfold__V1__DropBufferResult result = GRADFOLD__V1__DROP_BUFFER_RESULT__INIT;
    size_t slot = wire->shared != NULL ? slot_of(wire->shared, drop->buffer) : BUFFERS;
    if (slot == BUFFERS || drop->buffer == 0) {
        fake_answer_code(wire, id, GRADFOLD__V1__CODE__CODE_INVALID_ARGUMENT, "no such buffer");
        return;
    }
    mapping_unref(wire->shared->buffers[slot].mapping);
    wire->shared->buffers[slot].mapping = NULL;
    wire->shared->buffers[slot].id = 0;
    count(wire, &wire->server->counters.dropped);
    response.result_case = GRADFOLD__V1__RESPONSE__RESULT_DROP_BUFFER;
    response.drop_buffer = &result;
    fake_answer(wire, id, &response, 0);
}

bool fake_gather(struct fake_wire *wire, const Gradfold__V1__Push *push, void *body)
{
    uint8_t *at = body;
    const Gradfold__V1__TensorList *list = push->tensors;
    for (size_t i = 0; i < list->n_nodes; i++) {
        const uint64_t bytes = fake_elements(list, i) * sizeof(float);
        const uint64_t buffer = TENSOR_LIST_AT(list, buffers, i);
        const uint64_t offset = TENSOR_LIST_AT(list, offsets, i);
        size_t slot = wire->shared != NULL ? slot_of(wire->shared, buffer) : BUFFERS;
        if (slot == BUFFERS || !mapping_holds(wire->shared->buffers[slot].mapping, offset, bytes))
            return false;
        memcpy(at, wire->shared->buffers[slot].mapping->data + offset, bytes);
        at += bytes;
    }
    return true;
}

/* -- Views ------------------------------------------------------------------------------------ */

static int segment_new(uint64_t bytes, enum fake_lie lie)
{
    int fd = memfd_create("segment", MFD_CLOEXEC | MFD_ALLOW_SEALING);
    if (lie == LIE_SMALLER)
        bytes /= 2;
    if (fd < 0 || ftruncate(fd, (off_t)bytes) != 0)
        abort();
    if (lie != LIE_UNSEALED && fcntl(fd, F_ADD_SEALS, F_SEAL_SHRINK | F_SEAL_GROW) != 0)
        abort();
    return fd;
}

/* Uses a segment again when it has no views, as a server does. */
static bool new_segment(struct fake_shared *shared, uint64_t bytes, enum fake_lie lie)
{
    if (shared->segment != 0 && shared->n_views == 0 && bytes <= shared->segment_bytes)
        return false;
    if (shared->segment_fd >= 0)
        close(shared->segment_fd);
    shared->segment_fd = segment_new(bytes, lie);
    shared->segment_bytes = bytes;
    shared->segment++;
    return true;
}

static void corrupt(struct fake_wire *wire, Gradfold__V1__PullResult *result, enum fake_lie lie)
{
    Gradfold__V1__TensorList *sums = result->sums;
    const size_t last = sums->n_nodes - 1;
    if (lie == LIE_UNKNOWN) {
        result->segment += 1000;
        result->has_segment_bytes = false;
    } else if (lie == LIE_BEYOND)
        sums->offsets[last] += 4;
    else if (lie == LIE_FAR_BEYOND)
        sums->offsets[last] = UINT64_MAX - 3;
    else if (lie == LIE_MISALIGNED)
        sums->offsets[0] += 1;
    else if (lie == LIE_NO_PLACE)
        sums->n_offsets = 0;
    else if (lie == LIE_ONLY_WEIGHT) {
        sums->contributions[last] = 0;
        sums->weights[last] = 1;
    } else if (lie == LIE_NO_MEMFD)
        wire->give_fd = STDERR_FILENO;
    else if (lie == LIE_NO_DESCRIPTOR)
        wire->give_fd = -1;
}

void fake_show(struct fake_wire *wire, uint64_t id, Gradfold__V1__Response *response,
               const uint8_t *bytes, uint64_t n, enum fake_lie lie)
{
    struct fake_shared *shared = wire->shared;
    Gradfold__V1__PullResult *result = response->pull;
    result->has_segment_bytes = new_segment(shared, n, lie);
    result->segment_bytes = shared->segment_bytes;
    result->has_segment = true;
    result->segment = shared->segment;
    if (result->has_segment_bytes) {
        wire->give_fd = shared->segment_fd;
        count(wire, &wire->server->counters.segments);
    }
    if (pwrite(shared->segment_fd, bytes, n, 0) != (ssize_t)n && lie == LIE_NONE)
        abort();
    uint64_t offset = 0;
    Gradfold__V1__TensorList *sums = result->sums;
    sums->n_offsets = sums->n_nodes;
    for (size_t i = 0; i < sums->n_nodes; i++) {
        if (sums->nodes[i] == 3) /* node 3 has no contributions, so its offset has no meaning */
            sums->contributions[i] = sums->weights[i] = 0;
        sums->offsets[i] = offset;
        offset += sums->dimensions[i] * sizeof(float);
    }
    corrupt(wire, result, lie);
    for (unsigned i = 0; lie == LIE_MANY_VIEWS && i < 20000; i++) {
        if (!fake_answer(wire, UINT64_MAX, response, 0))
            return;
        result->has_segment_bytes = false;
    }
    for (size_t i = 0; i < VIEWS; i++)
        if (shared->views[i] == 0) {
            shared->views[i] = id;
            break;
        }
    shared->n_views++;
    count(wire, &wire->server->counters.shown);
    if (fake_answer(wire, id, response, lie == LIE_BODY ? n : 0) && lie == LIE_BODY)
        fake_write(wire, bytes, n);
}

void fake_on_end_view(struct fake_wire *wire, uint64_t id, const Gradfold__V1__EndView *end)
{
    Gradfold__V1__Response response = GRADFOLD__V1__RESPONSE__INIT;
    Gradfold__V1__EndViewResult result = GRADFOLD__V1__END_VIEW_RESULT__INIT;
    size_t i = 0;
    while (wire->shared != NULL && i < VIEWS && wire->shared->views[i] != end->pull)
        i++;
    if (wire->shared == NULL || i == VIEWS || end->pull == 0) {
        count(wire, &wire->server->counters.wrong_ends);
        fake_answer_code(wire, id, GRADFOLD__V1__CODE__CODE_INVALID_ARGUMENT, "no such view");
        return;
    }
    wire->shared->views[i] = 0;
    wire->shared->n_views--;
    count(wire, &wire->server->counters.ended);
    response.result_case = GRADFOLD__V1__RESPONSE__RESULT_END_VIEW;
    response.end_view = &result;
    fake_answer(wire, id, &response, 0);
}
