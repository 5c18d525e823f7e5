/* Room for the records of a store.
 *
 * A push is refused if its record does not fit. But a round with accepted pushes must end. So room
 * is kept for the end of each open round, of each round that closes, and of each part. */
#include "core/rounds/recording.h"

#include <stdlib.h>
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
    const uint64_t residuals =
        part->residuals_bytes == 0 ? 0 : RECORD_OWN_BYTES + tensor_room(part->residuals_bytes);
    return residuals + 2 * RECORD_OWN_BYTES + part->tape.size * sizeof(struct node_sum) +
           tensor_room(part->grads_bytes);
}

uint64_t record_room_kept(const struct part *part)
{
    uint64_t end = record_room_of_end(part);
    return end == 0 ? 0 : 2 * RECORD_OWN_BYTES + end; /* the two records are GONE and RESERVATION */
}

enum code record_refuse(struct error *error)
{
    return error_set(error, CODE_UNAVAILABLE, RECORD_STORE_IS_FULL);
}

enum code record_check_room(const struct core *core, const struct part *part, struct error *error)
{
    if (!core->store_is_full || !is_recorded(core, part))
        return CODE_OK;
    return core->store_is_deleted ? error_set(error, CODE_UNAVAILABLE, RECORD_STORE_IS_DELETED)
                                  : record_refuse(error);
}

uint64_t record_room_of_part(const struct part *part)
{
    uint64_t bytes = (1u + part_has_optimizers(part)) * RECORD_OWN_BYTES + LIMIT_NAME;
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

void record_reservation(struct core *core, struct part *part)
{
    if (part->reservation_step == core->steps)
        part->reservation_record.reservation = part->reservation;
    else
        record_add(core, part, &part->reservation_record,
                   (struct record){.kind = RECORD_RESERVATION, .reservation = part->reservation});
    part->reservation_record.snapshot_bytes = part->slot_bytes;
    part->reservation_step = core->steps;
}

struct part *record_part_of(const struct core *core, const struct job *job)
{
    list_each (link, &job->parts)
        if (is_recorded(core, list_entry(link, struct part, of_job)))
            return list_entry(link, struct part, of_job);
    return NULL;
}

static int compare_serials(const void *a, const void *b)
{
    const uint64_t x = *(const uint64_t *)a, y = *(const uint64_t *)b;
    return (x > y) - (x < y);
}

bool elastic_change_keeps(const struct elastic_change *change, uint64_t serial)
{
    return change->n_kept > 0 &&
           bsearch(&serial, change->kept, change->n_kept, sizeof serial, compare_serials) != NULL;
}
