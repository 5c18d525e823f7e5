#include "core/requests/exports.h"

#include <stdlib.h>

#include "core/rounds/arrays.h"
#include "core/rounds/pins.h"
#include "core/state.h"

/* -- Pieces -- */

static enum code refuse_piece(struct error *error)
{
    return error_set(
        error, CODE_INVALID_ARGUMENT,
        "a piece has at most %d bytes of held weights, from arrays that it lists in their "
        "order, and no rows",
        LIMIT_PIECE_BYTES);
}

/* Each array of the answer is a vector. Returns false unless the arrays have the piece. pin: nullptr
 * for the first piece, whose arrays must not grow. */
static bool list_vectors(const struct part *part, const struct pin *pin,
                         const struct pull_offer *ask, struct pulled_copy *copy)
{
    uint64_t *shapes = (void *)(copy->nodes + ask->n_nodes);
    uint64_t left = ask->piece.elements, end = 0;
    for (size_t i = 0; i < ask->n_nodes; i++) {
        const struct array array = array_by_id(part, ask->nodes[i]);
        if (!array.exists || (array.grows && pin == nullptr))
            return false;
        const uint32_t id = array_node(ask->nodes[i]);
        const enum array_kind kind = (enum array_kind)(ask->nodes[i] >> ARRAY_KIND_SHIFT);
        const struct image_span span =
            array.grows ? pin_array(pin, id, kind)
                        : (struct image_span){nullptr, part->held[id].offsets[kind], array.bytes};
        const uint64_t size = dtype_size(array.dtype),
                       first = i == 0 ? ask->piece.first_element : 0;
        if (first > span.bytes / size || span.offset < end)
            return false;
        shapes[i] = least(left, span.bytes / size - first);
        copy->nodes[i] = (struct copied_node){.node = {.dtype = array.dtype,
                                                       .shape = &shapes[i],
                                                       .ndim = 1,
                                                       .elements = shapes[i],
                                                       .bytes = shapes[i] * size,
                                                       .offset = copy->bytes},
                                              .id = (uint32_t)ask->nodes[i],
                                              .from = span.offset + first * size};
        copy->bytes += shapes[i] * size;
        left -= shapes[i];
        end = span.offset + span.bytes;
    }
    return left == 0 && copy->bytes <= LIMIT_PIECE_BYTES;
}

static enum code refuse_ended(struct error *error)
{
    return error_set(error, CODE_STALE_ROUND,
                     "the server has ended this export, because its connection was lost, or "
                     "because it stalled for %d s while others waited",
                     STALLED_EXPORT_MS / 1000);
}

enum code export_piece_new(const struct part *part, struct peer *peer, const struct pull_offer *ask,
                           struct pulled_copy **copy, struct error *error)
{
    if (!part->rules.holds_weights || ask->n_nodes == 0 || ask->n_rows > 0)
        return refuse_piece(error);
    if (!list_empty(&peer->pieces))
        return error_set(error, CODE_UNAVAILABLE, "the previous piece is still being sent");
    struct pulled_copy *made =
        malloc(sizeof *made + ask->n_nodes * (sizeof *made->nodes + sizeof(uint64_t)));
    if (made == nullptr)
        return error_set(error, CODE_RESOURCE_EXHAUSTED, "memory is exhausted");
    *made = (struct pulled_copy){.n_nodes = ask->n_nodes, .is_piece = true};
    list_init(&made->of_peer);
    list_append(&peer->pieces, &made->of_peer);
    *copy = made;
    if (!ask->piece.begins && part->exporter != peer)
        return refuse_ended(error);
    const struct pin *pin = ask->piece.begins ? nullptr : part->pins[PIN_OF_EXPORT];
    return list_vectors(part, pin, ask, made) ? CODE_OK : refuse_piece(error);
}

enum code export_read(struct core *core, struct part *part, const struct peer *peer,
                      struct pulled_copy *copy, uint64_t *version, struct error *error)
{
    struct pin *pin = part->pins[PIN_OF_EXPORT];
    if (part->exporter != peer || copy->nodes[0].from < pin->read)
        return refuse_ended(error);
    copy->data = malloc(copy->bytes + 1);
    if (copy->data == nullptr)
        return error_set(error, CODE_RESOURCE_EXHAUSTED, "memory is exhausted");
    const uint64_t before = pin->read;
    for (const struct copied_node *to = copy->nodes; to < copy->nodes + copy->n_nodes; to++)
        pin_read(pin, to->from, to->node.bytes, copy->data + to->node.offset);
    *version = pin->version;
    if (pin->read > before)
        part->exported_ms = core->now_ms;
    if (pin->read == pin->bytes && copy->bytes > 0)
        export_end(core, part);
    return CODE_OK;
}

/* -- Beginning and ending -- */

enum code export_begin(struct core *core, struct part *part, struct peer *peer, uint64_t version,
                       struct error *error)
{
    if (part->exporter == peer)
        export_end(core, part);
    if (!export_yields(core, part)) {
        peer->advanced_ms = part->exported_ms;
        return error_set(error, CODE_UNAVAILABLE, "another export of the job is running");
    }
    part->pins[PIN_OF_EXPORT] = pin_new(part, version);
    if (part->pins[PIN_OF_EXPORT] == nullptr)
        return error_set(error, CODE_RESOURCE_EXHAUSTED, "memory is exhausted");
    part->exporter = peer;
    part->exported_ms = core->now_ms;
    peer->has_exported = true;
    return CODE_OK;
}

bool export_yields(struct core *core, struct part *part)
{
    if (core->now_ms - part->exported_ms >= STALLED_EXPORT_MS)
        export_end(core, part);
    return part->exporter == nullptr;
}

/* In a share, the nodes that describe the model have step counts, which no export reads. */
static bool has_read_model(const struct part *part, const struct pin *pin)
{
    if (!part_is_share(part) || pin->bytes > part->version_bytes)
        return pin->read == pin->bytes;
    for (uint32_t id = 0; id < least(part->spread.model_nodes, part->tape.size); id++)
        for (enum array_kind kind = 0; kind < ARRAY_KINDS; kind++) {
            const struct array array = array_of(part, id, kind);
            if (array.exists && array.bytes > 0 &&
                part->held[id].offsets[kind] + array.bytes > pin->read)
                return false;
        }
    return true;
}

void export_end(struct core *core, struct part *part)
{
    if (part->pins[PIN_OF_EXPORT] != nullptr && has_read_model(part, part->pins[PIN_OF_EXPORT]))
        part->last_export_ms = part->exported_ms;
    pin_unref(core, part->pins[PIN_OF_EXPORT]);
    part->pins[PIN_OF_EXPORT] = nullptr;
    part->exporter = nullptr;
}

void exports_forget_peer(struct core *core, struct peer *peer)
{
    list_remove(&peer->pieces); /* a reply can outlive its peer */
    if (!peer->has_exported)
        return;
    list_each (link, &core->parts)
        if (list_entry(link, struct part, link)->exporter == peer)
            export_end(core, list_entry(link, struct part, link));
}
