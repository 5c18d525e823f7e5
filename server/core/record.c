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

enum code record_check_room(const struct core *core, const struct part *part, struct error *error)
{
    return core->store_is_full && is_recorded(core, part) ? record_refuse(error) : CODE_OK;
}

uint64_t record_room_of_part(const struct part *part)
{
    uint64_t bytes = RECORD_OWN_BYTES + LIMIT_NAME;
    for (size_t i = 0; i < part->tape.size; i++) {
        const struct node *node = &part->tape.nodes[i];
        bytes += RECORD_OWN_BYTES + strlen(node->name) + node->ndim * sizeof *node->shape;
    }
    return bytes + record_room_kept(part);
}

uint64_t record_room_of_push(const struct push *push)
{
    return RECORD_OWN_BYTES + push->n_terms * sizeof(struct term) + tensor_room(push->body_bytes);
}

/* -- Shares -- */

static enum code charge_stored(struct core *core, const struct scope *scope, struct part *part,
                               const uint64_t bytes[static STORED_COUNT], struct error *error)
{
    uint64_t more[STORED_COUNT];
    for (enum resource r = 0; r <= RESOURCE_DISK; r++) {
        more[r] = left_of(part->stored[r] + bytes[r], part->stored_peak[r]);
        if (more[r] > 0 && share_check(core, scope, part, r, more[r], error) != CODE_OK)
            return CODE_RESOURCE_EXHAUSTED;
    }
    for (int r = 0; r < STORED_COUNT; r++) {
        part->stored[r] += bytes[r];
        part->stored_peak[r] += more[r];
        core->stored_peak[r] += more[r];
    }
    return CODE_OK;
}

/* The nodes, the last push of each worker, and the sums of all rounds. */
enum code record_charge_part(struct core *core, const struct scope *scope, struct part *part,
                             struct error *error)
{
    const uint64_t rounds = part->rules.retain_rounds + 2;
    const bool copies = core->config.store_copies && part->rules.carry;
    const uint64_t bytes[] = {
        [RESOURCE_LOG] = 2 * part->tape_bytes + rounds * record_room_kept(part),
        [RESOURCE_DISK] = copies ? rounds * part->grads_bytes + 2 * part->rests_bytes : 0};
    return is_recorded(core, part) ? charge_stored(core, scope, part, bytes, error) : CODE_OK;
}

enum code record_charge_push(struct core *core, const struct scope *scope, struct push *push,
                             struct error *error)
{
    if (!is_recorded(core, push->part) || push->repeats)
        return CODE_OK;
    const uint64_t bytes[] = {[RESOURCE_LOG] = record_room_of_push(push),
                              [RESOURCE_DISK] = core->config.store_copies ? push->body_bytes : 0};
    const enum code code = charge_stored(core, scope, push->part, bytes, error);
    if (code == CODE_OK)
        memcpy(push->stored, bytes, sizeof bytes);
    return code;
}
