#include "core/rounds/pins.h"

#include <stdlib.h>
#include <string.h>

#include "core/rounds/saved_rows.h"
#include "core/state.h"

uint64_t pins_bytes(const struct part *part)
{
    if (!part->rules.holds_weights)
        return 0;
    const uint64_t readers = part->rules.durability == DURABILITY_SERVER ? 2 : 1;
    const uint64_t piece = least(part->grads_bytes, LIMIT_PIECE_BYTES);
    return readers * (piece + (part->has_tables ? saved_rows_bytes(&part->tape) : 0));
}

struct pin *pin_new(struct part *part, uint64_t version)
{
    struct pin *pin = malloc(sizeof *pin);
    struct saved_rows *saved =
        part->has_tables ? saved_rows_new(&part->tape, part->weights->data) : nullptr;
    if (pin == nullptr || (part->has_tables && saved == nullptr)) {
        free(pin);
        saved_rows_free(saved);
        return nullptr;
    }
    *pin = (struct pin){.weights = part->weights, .version = version, .saved = saved, .refs = 1};
    results_ref(pin->weights);
    part_ref(part);
    return pin;
}

void pin_unref(struct core *core, struct pin *pin)
{
    if (pin == nullptr || --pin->refs > 0)
        return;
    struct part *part = pin->weights->part;
    saved_rows_free(pin->saved);
    results_unref(core, pin->weights);
    part_unref(part);
    free(pin);
}

void pin_read(struct pin *pin, uint64_t offset, uint64_t bytes, unsigned char *to)
{
    must(offset >= pin->read && offset + bytes <= pin->weights->bytes);
    if (pin->saved != nullptr)
        saved_rows_read(pin->saved, offset, bytes, to);
    else
        memcpy(to, pin->weights->data + offset, bytes);
    pin->read = offset + bytes;
}

void pin_note_wait(const struct core *core, struct pin *pin)
{
    const uint64_t read = pin->read;
    if (read != pin->seen)
        pin->weights->part->job->advanced_ms = core->now_ms;
    pin->seen = read;
}

bool pin_has_room(const struct pin *pin, const struct round *round)
{
    const struct tape *tape = &round->part->tape;
    uint64_t cost = 0;
    if (!pin_needs_rows(pin, round->part->weights))
        return true;
    for (size_t id = 0; id < tape->size; id++)
        for (const struct term *t = round->slots[id].first;
             t != nullptr && tape->nodes[id].rows > 0; t = t->next)
            cost += saved_rows_cost(&tape->nodes[id], t->length);
    return cost == 0 || saved_rows_fit(pin->saved, cost);
}
