/* A pin keeps one version of held weights for a slow reader, while the rounds go on. A part has at
 * most two: that of a snapshot, and that of an export.
 *
 * Without tables, the pin is a reference, and the next fold writes to a second buffer. Tables are
 * too large for that, so folds save the rows that they change: see saved_rows.h. If there is no
 * memory for either, the round waits until the reader has advanced. */
#pragma once

#include "core/rounds/round.h"
#include "core/rounds/saved_rows.h"

/* A table with raw ids in the pinned version. */
struct pinned_table {
    uint64_t rows;
    uint64_t begin; /* the image has this size without the table and later ones */
};

struct pin {
    struct results *weights; /* with a reference; its part has one, too */
    uint64_t version;
    struct saved_rows *saved; /* nullptr: the part has no tables */
    unsigned refs;            /* of the reader, and of a fold that saves rows */
    _Atomic uint64_t read;    /* the reader is past so many bytes */
    uint64_t seen;            /* `read` at the last pin_note_wait() */
    uint64_t bytes;           /* of the image: see arrays.h */
    struct pinned_table tables[];
};

/* What the pins of the part need besides its versions. */
uint64_t pins_bytes(const struct part *part);

/* Pins the newest version, which no fold may be changing. nullptr: no memory. */
struct pin *pin_new(struct part *part, uint64_t version);

/* Gives a part with raw ids its part.closing_pin. False: no memory. */
MUST_USE bool pin_prepare_closing(struct part *part);

/* Lets that pin show the results of the round, which nothing changes until the round is closed. */
struct pin *pin_of_closing(const struct round *round);

/* nullptr is allowed. */
void pin_unref(struct core *core, struct pin *pin);

/* Where the array is in the image, which must have it. */
struct image_span pin_array(const struct pin *pin, uint32_t node, enum array_kind kind);

/* Copies a range of the image that begins at or behind pin->read. One thread at a time may do
 * that, also during a step or a fold. */
void pin_read(struct pin *pin, uint64_t offset, uint64_t bytes, unsigned char *to);

/* Requests of the job wait for this reader. If it has advanced, their timeouts begin anew. */
void pin_note_wait(const struct core *core, struct pin *pin);

/* Must a fold save the rows that it changes in these weights? pin: nullptr is allowed. */
static inline bool pin_needs_rows(const struct pin *pin, const struct results *weights)
{
    return pin != nullptr && pin->saved != nullptr && pin->weights == weights;
}

/* Can the pin save the rows of this round, which is the next to close? nullptr is allowed. */
bool pin_has_room(const struct pin *pin, const struct round *round);

/* Saves what the round will change of the node, on the thread of its fold. */
void pin_save_node(const struct pin *pin, const struct round *round, uint32_t node);
