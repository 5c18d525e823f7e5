/* Tensors of a push that are in memory shared by the client. */
#include "core/rounds/sources.h"

#include <inttypes.h>
#include <stdlib.h>

#include "base/checked.h"
#include "base/shape.h"
#include "core/rounds/pushes.h"

uint64_t contribution_bytes(const struct contribution *c)
{
    uint64_t elements, bytes;
    const bool valid = dtype_valid(c->dtype) &&
                       shape_size((enum dtype)c->dtype, c->shape, c->ndim, &elements, &bytes);
    return valid ? bytes : UINT64_MAX;
}

uint64_t sources_bytes(const struct push_offer *offer)
{
    uint64_t sum = 0;
    for (size_t i = 0; i < offer->n_contributions; i++)
        if (!checked_add(sum, contribution_bytes(&offer->contributions[i]), &sum))
            return UINT64_MAX;
    return sum;
}

static enum code check_source(const struct contribution *c, const struct source *source,
                              struct error *error)
{
    const uint64_t bytes = contribution_bytes(c);
    if (source->mapping == NULL)
        return error_set(error, CODE_INVALID_ARGUMENT,
                         "node %" PRIu64 ": there is no buffer %" PRIu64, c->node, source->buffer);
    if (!mapping_holds(source->mapping, source->offset, bytes))
        return error_set(error, CODE_INVALID_ARGUMENT,
                         "node %" PRIu64 ": %" PRIu64 " bytes at %" PRIu64
                         " reach beyond buffer %" PRIu64 ", which has %" PRIu64,
                         c->node, bytes, source->offset, source->buffer, source->mapping->bytes);
    return CODE_OK;
}

enum code sources_check(const struct push_offer *offer, struct error *error)
{
    enum code code = CODE_OK;
    if (offer->body_bytes != 0)
        return error_set(error, CODE_MALFORMED,
                         "a body of %" PRIu64 " bytes, though the tensors lie in buffers",
                         offer->body_bytes);
    for (size_t i = 0; i < offer->n_contributions && code == CODE_OK; i++)
        code = check_source(&offer->contributions[i], &offer->sources[i], error);
    return code;
}

/* Neighboring tensors in one mapping share a reference, because counting is an atomic operation. */
static bool has_new_mapping(const struct pinned_sources *sources, size_t i)
{
    return i == 0 || sources->mappings[i] != sources->mappings[i - 1];
}

struct pinned_sources *sources_pin(const struct push_offer *offer)
{
    const size_t n = offer->n_contributions;
    struct pinned_sources *pinned =
        malloc(sizeof *pinned +
               n * (sizeof *pinned->tensors + sizeof *pinned->hashes + sizeof *pinned->mappings));
    if (pinned == NULL)
        return NULL;
    pinned->n = n;
    pinned->hashes = (void *)(pinned->tensors + n);
    pinned->mappings = (void *)(pinned->hashes + n);
    for (size_t i = 0; i < n; i++) {
        const struct source *source = &offer->sources[i];
        /* struct iovec has no const, but the server only reads this memory. */
        pinned->tensors[i] =
            (struct iovec){(void *)(uintptr_t)(source->mapping->data + source->offset),
                           contribution_bytes(&offer->contributions[i])};
        pinned->mappings[i] = source->mapping;
        if (has_new_mapping(pinned, i))
            mapping_ref(source->mapping);
    }
    return pinned;
}

void sources_free(struct pinned_sources *sources)
{
    for (size_t i = 0; sources != NULL && i < sources->n; i++)
        if (has_new_mapping(sources, i))
            mapping_unref(sources->mappings[i]);
    free(sources);
}

/* The first piece that begins at this offset of the body or later, or the end of the body. */
static uint64_t next_piece(const struct push *push, uint64_t offset)
{
    const uint64_t piece = (offset + BODY_PIECE_BYTES - 1) / BODY_PIECE_BYTES * BODY_PIECE_BYTES;
    return piece < push->body_bytes ? piece : push->body_bytes;
}

void sources_hash(struct push *push, uint32_t tensor, uint64_t begin, uint64_t end)
{
    const uint64_t offset = push->terms[tensor].offset;
    const uint64_t from = next_piece(push, offset + begin);
    const uint64_t to = next_piece(push, offset + end);
    if (from < to)
        atomic_fetch_add(&push->in_place_hash, body_hash_scattered(&push->sources->tensors[tensor],
                                                                   from - offset, from, to - from));
}

void sources_hash_lent(struct push *push, uint32_t tensor)
{
    const struct iovec *memory = &push->sources->tensors[tensor];
    push->sources->hashes[tensor] = xxh3(memory->iov_base, memory->iov_len, 0);
    sources_hash(push, tensor, 0, memory->iov_len);
}

bool sources_lent_has_changed(const struct push *push, uint32_t tensor)
{
    const struct iovec *memory = &push->sources->tensors[tensor];
    return xxh3(memory->iov_base, memory->iov_len, 0) != push->sources->hashes[tensor];
}
