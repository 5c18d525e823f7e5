#include "collectives/plan.h"

static enum locality find_locality(const gf_collective *collective)
{
    const gf_segment *segments = collective->segments;
    enum locality locality = LOCALITY_ANYWHERE;
    for (size_t i = 1; i < collective->n_segments; i++) {
        if (segments[i].target != segments[0].target)
            return LOCALITY_AT_TARGET;
        if (segments[i].source != segments[0].source)
            locality = LOCALITY_AT_SOURCE;
    }
    return locality;
}

/* A power of two, so that each chunk begins with a block of quantization. If possible, all chunks
 * fit into the slots at once, because each further turn of the slots takes a round trip. */
static size_t choose_chunk_bytes(uint64_t total_bytes)
{
    size_t bytes = CHUNK_BYTES_MIN;
    while (bytes < CHUNK_BYTES_MAX && bytes * (LARGE_SLOTS / 2) < total_bytes)
        bytes *= 2;
    return bytes;
}

void plan_begin(struct plan *plan, gf_collective *collective)
{
    const size_t element_bytes = collective_element_bytes(collective);
    uint64_t total_bytes = 0;
    for (size_t i = 0; i < collective->n_segments; i++)
        total_bytes += collective->segments[i].count * element_bytes;
    const bool is_small = collective->bucket.name == NULL && total_bytes <= SMALL_BYTES;
    const size_t bytes = is_small ? SMALL_CHUNK_BYTES : choose_chunk_bytes(total_bytes);
    *plan =
        (struct plan){.chunk_count = bytes / element_bytes, .locality = find_locality(collective)};
    for (size_t i = 0; i < collective->n_segments; i++)
        plan->left += (collective->segments[i].count + plan->chunk_count - 1) / plan->chunk_count;
    plan->next =
        (struct chunk){.collective = collective, .is_last = plan->left == 0, .is_small = is_small};
}

void plan_advance(struct plan *plan)
{
    struct chunk *chunk = &plan->next;
    const gf_collective *collective = chunk->collective;
    if (chunk->is_last) {
        chunk->collective = NULL;
        return;
    }
    const gf_segment *segment = chunk->segment != NULL ? chunk->segment + 1 : collective->segments;
    for (;; segment++) {
        if (segment == collective->segments + collective->n_segments) {
            segment = collective->segments;
            chunk->index++;
        }
        if (chunk->index * plan->chunk_count < segment->count)
            break;
    }
    const uint64_t first = chunk->index * plan->chunk_count, rest = segment->count - first;
    const size_t element_bytes = collective_element_bytes(collective);
    chunk->segment = segment;
    chunk->offset = first * element_bytes;
    chunk->count = rest < plan->chunk_count ? (size_t)rest : plan->chunk_count;
    chunk->bytes = chunk->count * element_bytes;
    chunk->is_last = --plan->left == 0;
}
