#include "core/requests/exports.h"

#include <stdlib.h>

#include "core/rounds/pins.h"
#include "core/state.h"

/* -- Pieces -- */

static enum code refuse_piece(struct error *error)
{
    return error_set(error, CODE_INVALID_ARGUMENT,
                     "a piece has at most %d bytes of held weights, from ascending nodes that it "
                     "lists, and no rows",
                     LIMIT_PIECE_BYTES);
}

/* Each node of the answer is a vector. Returns false unless the nodes have the piece. */
static bool list_vectors(const struct part *part, const struct pull_offer *ask,
                         struct pulled_copy *copy)
{
    uint64_t *shapes = (void *)(copy->nodes + ask->n_nodes);
    uint64_t left = ask->piece.elements;
    for (size_t i = 0; i < ask->n_nodes; i++) {
        struct node node = part->tape.nodes[ask->nodes[i]];
        const uint64_t first = i == 0 ? ask->piece.first_element : 0;
        if (first > node.elements || (i > 0 && ask->nodes[i] <= ask->nodes[i - 1]))
            return false;
        const uint64_t from = node.offset + first * dtype_size(node.dtype);
        node.elements = shapes[i] = least(left, node.elements - first);
        node.bytes = node.elements * dtype_size(node.dtype);
        node.shape = &shapes[i];
        node.ndim = 1;
        node.offset = copy->bytes;
        copy->nodes[i] =
            (struct copied_node){.node = node, .id = (uint32_t)ask->nodes[i], .from = from};
        copy->bytes += node.bytes;
        left -= node.elements;
    }
    return left == 0 && copy->bytes <= LIMIT_PIECE_BYTES;
}

enum code export_piece_new(const struct part *part, struct peer *peer, const struct pull_offer *ask,
                           struct pulled_copy **copy, struct error *error)
{
    if (!part->rules.holds_weights || ask->n_nodes == 0 || ask->n_rows > 0)
        return refuse_piece(error);
    if (!list_empty(&peer->pieces))
        return error_set(error, CODE_UNAVAILABLE, "the last piece is not sent yet");
    struct pulled_copy *made =
        malloc(sizeof *made + ask->n_nodes * (sizeof *made->nodes + sizeof(uint64_t)));
    if (made == nullptr)
        return error_set(error, CODE_RESOURCE_EXHAUSTED, "memory is exhausted");
    *made = (struct pulled_copy){.n_nodes = ask->n_nodes, .is_piece = true};
    list_init(&made->of_peer);
    list_append(&peer->pieces, &made->of_peer);
    *copy = made;
    return list_vectors(part, ask, made) ? CODE_OK : refuse_piece(error);
}

enum code export_read(struct core *core, struct part *part, const struct peer *peer,
                      struct pulled_copy *copy, uint64_t *version, struct error *error)
{
    struct pin *pin = part->pins[PIN_OF_EXPORT];
    if (part->exporter != peer || copy->nodes[0].from < pin->read)
        return error_set(error, CODE_STALE_ROUND,
                         "the server has ended this export, because its connection was lost, or "
                         "because it stalled for %d s while others waited",
                         STALLED_EXPORT_MS / 1000);
    copy->data = malloc(copy->bytes + 1);
    if (copy->data == nullptr)
        return error_set(error, CODE_RESOURCE_EXHAUSTED, "memory is exhausted");
    const uint64_t before = pin->read;
    for (const struct copied_node *to = copy->nodes; to < copy->nodes + copy->n_nodes; to++)
        pin_read(pin, to->from, to->node.bytes, copy->data + to->node.offset);
    *version = pin->version;
    if (pin->read > before)
        part->exported_ms = core->now_ms;
    if (pin->read == part->grads_bytes && copy->bytes > 0)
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
        return error_set(error, CODE_UNAVAILABLE, "another export of the job runs");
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

void export_end(struct core *core, struct part *part)
{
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
