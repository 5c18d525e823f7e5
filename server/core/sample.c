/* Finds out whether a repeated push has the same tensors. A hash of all bytes would make large
 * pushes slower, so a sample is hashed.
 *
 * The sample has all bytes of a small body. Of a larger one, it has short lines of each tensor: the
 * first and the last bytes, and others at equal distances. Tensors of frozen nodes do not matter.
 */
#define XXH_STATIC_LINKING_ONLY /* for a state on the stack */
#include <xxhash.h>

#include "core/pushes.h"

enum {
    WHOLE_BYTES = 64 * 1024, /* a body of at most this length is hashed as a whole */
    LINE_BYTES = 64,
    /* Lines of all tensors together, but each tensor has at least two. To hash 128 lines that are
     * not in the cache takes 0.05 ms. */
    LINES = 128,
};

struct range {
    uint64_t begin, end; /* offsets in the body */
    bool last;           /* the last line of its tensor */
};

static struct range find_line(const struct push *push, uint32_t i, uint32_t line)
{
    const struct term *term = &push->terms[i];
    uint64_t begin = term->offset;
    uint64_t bytes = dtype_array_bytes(term->dtype, push->part->tape.nodes[term->node].elements);
    uint32_t lines = push->n_terms < LINES / 2 ? LINES / push->n_terms : 2;
    if (push->body_bytes <= WHOLE_BYTES || bytes <= (uint64_t)lines * LINE_BYTES)
        return (struct range){begin, begin + bytes, true};
    bool last = line + 1 == lines;
    begin += last ? bytes - LINE_BYTES : (bytes - LINE_BYTES) / (lines - 1) * line;
    return (struct range){begin, begin + LINE_BYTES, last};
}

void sample_add(struct sample *s, XXH3_state_t *hash, const struct push *push,
                const unsigned char *data, uint64_t n)
{
    uint64_t begin = s->at;
    s->at += n;
    while (s->term < push->n_terms) {
        struct range line = find_line(push, s->term, s->line);
        uint64_t from = line.begin > begin ? line.begin : begin;
        uint64_t to = line.end < s->at ? line.end : s->at;
        if (from < to)
            XXH3_64bits_update(hash, data + (from - begin), to - from);
        if (line.end > s->at)
            return;
        s->line = line.last ? 0 : s->line + 1;
        s->term += line.last;
    }
}

uint64_t sample_staging(const struct push *push)
{
    if (push->body_bytes <= WHOLE_BYTES && push->ignored == 0)
        return XXH3_64bits(push->body, push->body_bytes);
    XXH3_state_t hash;
    struct sample sample = {0};
    XXH3_64bits_reset(&hash);
    sample_add(&sample, &hash, push, push->body, push->body_bytes);
    return XXH3_64bits_digest(&hash);
}

uint64_t sample_sources(const struct push *push)
{
    XXH3_state_t hash;
    struct sample sample = {0};
    XXH3_64bits_reset(&hash);
    for (size_t i = 0; i < push->n_sources; i++)
        sample_add(&sample, &hash, push, push->sources[i].data, push->sources[i].bytes);
    return XXH3_64bits_digest(&hash);
}
