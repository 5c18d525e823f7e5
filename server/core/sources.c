/* Tensors of a push that lie in memory shared by the client. */
#include <inttypes.h>
#include <stdlib.h>

#include "base/checked.h"
#include "base/shape.h"
#include "core/pushes.h"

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

struct pinned_source *sources_pin(const struct push_offer *offer)
{
    struct pinned_source *pinned = malloc((offer->n_contributions + 1) * sizeof *pinned);
    for (size_t i = 0; i < offer->n_contributions && pinned != NULL; i++) {
        const struct source *source = &offer->sources[i];
        pinned[i] = (struct pinned_source){.mapping = source->mapping,
                                           .data = source->mapping->data + source->offset,
                                           .bytes = contribution_bytes(&offer->contributions[i])};
        mapping_ref(source->mapping);
    }
    return pinned;
}

void sources_free(struct pinned_source *sources, size_t n)
{
    if (sources == NULL)
        return;
    for (size_t i = 0; i < n; i++)
        mapping_unref(sources[i].mapping);
    free(sources);
}
