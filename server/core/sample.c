/* Up to release 0.11, a push was known by the hash of a sample of its tensors. A state directory
 * can still have such keys. This file compares a repeated push with them.
 *
 * The sample has all bytes of a small body. Of a larger one, it has short lines of each tensor: the
 * first and the last bytes, and others at equal distances. Tensors of frozen nodes do not matter.
 */
#include <xxhash.h>

#include "core/pushes.h"

enum {
    WHOLE_BYTES = 64 * 1024, /* a body of at most this length is hashed as a whole */
    LINE_BYTES = 64,
    LINES = 128, /* of all tensors together, but each tensor has at least two */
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
