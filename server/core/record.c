/* Room for the records of a store.
 *
 * A push is refused if its record does not fit. But a round with accepted pushes must end. So room
 * is kept for the end of each open round, of each round that closes, and of each part. */
#include <string.h>

#include "core/state.h"

static uint64_t tensor_room(uint64_t bytes)
{
    return bytes < RECORD_TENSOR_BYTES ? bytes : 0;
}

uint64_t record_room_of_end(const struct part *part)
{
    if (part->rules.durability == DURABILITY_MEMORY)
        return 0;
    const uint64_t rests =
        part->rests_bytes == 0 ? 0 : RECORD_OWN_BYTES + tensor_room(part->rests_bytes);
    return rests + 2 * RECORD_OWN_BYTES + part->tape.size * sizeof(struct node_sum) +
           tensor_room(part->grads_bytes);
}

uint64_t record_room_kept(const struct part *part)
{
    uint64_t end = record_room_of_end(part);
    return end == 0 ? 0 : RECORD_OWN_BYTES + end;
}

enum code record_refuse(struct error *error)
{
    return error_set(error, CODE_UNAVAILABLE,
                     "the state directory of the server is full (--state-dir)");
}

static enum code need_room(const struct core *core, const struct part *part, uint64_t bytes,
                           struct error *error)
{
    if (!is_recorded(core, part) || core->config.has_room == NULL ||
        core->config.has_room(core->config.store, core->kept_record_bytes + bytes))
        return CODE_OK;
    return record_refuse(error);
}

enum code record_part_fits(const struct core *core, const struct part *part, struct error *error)
{
    uint64_t bytes = RECORD_OWN_BYTES + LIMIT_NAME;
    for (size_t i = 0; i < part->tape.size; i++) {
        const struct node *node = &part->tape.nodes[i];
        bytes += RECORD_OWN_BYTES + strlen(node->name) + node->ndim * sizeof *node->shape;
    }
    return need_room(core, part, bytes + record_room_kept(part), error);
}

enum code record_push_fits(const struct core *core, const struct push *push, struct error *error)
{
    return need_room(core, push->part,
                     RECORD_OWN_BYTES + push->n_terms * sizeof(struct term) +
                         tensor_room(push->body_bytes),
                     error);
}

enum code record_pushes_fit(const struct core *core, const struct part *part, uint64_t n,
                            struct error *error)
{
    return need_room(core, part, n * RECORD_OWN_BYTES, error);
}

enum code record_end_fits(const struct core *core, const struct part *part, struct error *error)
{
    return need_room(core, part, record_room_of_end(part), error);
}
