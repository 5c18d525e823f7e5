#include "link/request.h"

#include <stdlib.h>

#include "link/report.h"
#include "proto/frame.h"

gf_code request_reserve(struct request *request, size_t n, gf_error *error)
{
    request->out = request->few;
    if (n + 1 > REQUEST_FEW)
        request->out = malloc((n + 1) * sizeof *request->out);
    if (request->out == NULL)
        return report(error, GF_CLIENT_NO_MEMORY, "no memory for %zu tensors", n);
    request->n_out = 1;
    return GF_OK;
}

gf_code request_pack(struct request *request, Gradfold__V1__Request *message, gf_error *error)
{
    SET(message, id, request->id);
    if (request->is_for_share)
        SET(message, spread, true);
    size_t n = gradfold__v1__request__get_packed_size(message);
    if (n > UINT32_MAX)
        return report(error, GF_TOO_LARGE, "the header of the request has %zu bytes", n);
    uint8_t *head = realloc(request->head, FRAME_PREFIX_BYTES + n);
    if (head == NULL)
        return report(error, GF_CLIENT_NO_MEMORY, "no memory for a header of %zu bytes", n);
    frame_prefix_encode(head, (uint32_t)n, request->body_bytes);
    gradfold__v1__request__pack(message, head + FRAME_PREFIX_BYTES);
    request->head = head;
    request->head_bytes = FRAME_PREFIX_BYTES + n;
    if (request->out == NULL) {
        request->out = request->few;
        request->n_out = 1;
    }
    request->out[0] = (struct iovec){request->head, request->head_bytes};
    return GF_OK;
}

void request_release(struct request *request)
{
    if (request->kind->free != NULL)
        request->kind->free(request);
    free(request->head);
    if (request->out != request->few)
        free(request->out);
    free(request->into);
}

void request_free(struct request *request)
{
    if (request == NULL)
        return;
    request_release(request);
    free(request);
}

int iov_slice(const struct iovec *memory, size_t n_memory, struct iov_cursor cursor,
              struct iovec *vector, int n, uint64_t max)
{
    int used = 0;
    for (size_t i = cursor.i; i < n_memory && used < n && max > 0; i++) {
        uint64_t left = memory[i].iov_len - cursor.offset;
        uint64_t take = left < max ? left : max;
        if (take > 0)
            vector[used++] =
                (struct iovec){(uint8_t *)memory[i].iov_base + cursor.offset, (size_t)take};
        max -= take;
        cursor.offset = 0;
    }
    return used;
}

void iov_advance(const struct iovec *memory, size_t n_memory, struct iov_cursor *cursor,
                 uint64_t bytes)
{
    while (cursor->i < n_memory && bytes >= memory[cursor->i].iov_len - cursor->offset) {
        bytes -= memory[cursor->i].iov_len - cursor->offset;
        *cursor = (struct iov_cursor){cursor->i + 1, 0};
    }
    cursor->offset += bytes;
}

uint64_t iov_bytes(const struct iovec *vector, int n)
{
    uint64_t bytes = 0;
    for (int i = 0; i < n; i++)
        bytes += vector[i].iov_len;
    return bytes;
}
