/* Linear probing, with slots that are 60 to 80 % full. An id's place rises with its hash for any
 * number of slots, which is why a move to new slots is sequential. */
#include "core/rounds/id_index.h"

#include "memory/pool.h"

constexpr uint64_t AHEAD_IDS = 16; /* slots lie far apart, so they are fetched before their use */
constexpr uint64_t MOVED_SLOTS = 1 << 18; /* after so many, their memory is given back */

struct [[gnu::packed]] id_slot {
    uint64_t id;
    uint32_t next_row; /* 1 + the row; 0: the slot is empty */
};

static uint64_t home_of(const struct id_index *index, uint64_t id)
{
    constexpr uint64_t odd = 0x9e3779b97f4a7c15;
    uint64_t hash = (id ^ index->key) * odd;
    hash = ((hash ^ hash >> 32) + index->key) * odd;
    hash = (hash ^ hash >> 29) * odd;
    return (hash >> 32) * index->n_slots >> 32;
}

static uint64_t place_after(const struct id_index *index, uint64_t at)
{
    return at + 1 == index->n_slots ? 0 : at + 1;
}

/* The slot of the id, or the empty one that it would get. */
static struct id_slot *slot_of(const struct id_index *index, uint64_t id)
{
    uint64_t at = home_of(index, id);
    while (index->slots[at].next_row != 0 && index->slots[at].id != id)
        at = place_after(index, at);
    return &index->slots[at];
}

static void prefetch_slots(const struct id_index *index, uint64_t id)
{
    const struct id_slot *home = &index->slots[home_of(index, id)];
    __builtin_prefetch(home);
    __builtin_prefetch((const void *)((uintptr_t)home + 64));
}

void id_index_find(const struct id_index *index, const unsigned char *ids, uint64_t n,
                   uint64_t *rows)
{
    for (uint64_t i = 0; i < n && index->count == 0; i++)
        rows[i] = NO_ROW;
    for (uint64_t i = 0; i < n + AHEAD_IDS && index->count > 0; i++) {
        if (i < n)
            prefetch_slots(index, id_at(ids, i));
        if (i >= AHEAD_IDS)
            rows[i - AHEAD_IDS] = slot_of(index, id_at(ids, i - AHEAD_IDS))->next_row - UINT64_C(1);
    }
}

bool id_index_fit(struct id_index *index, uint64_t count)
{
    const uint64_t n_slots = count * 5 / 3 + 8;
    if (count * 5 < index->n_slots * 4 && index->n_slots < 2 * n_slots)
        return true;
    struct id_index old = *index;
    struct id_slot *slots = pool_new_zeros(n_slots * sizeof *slots);
    if (slots == nullptr)
        return false;
    index->slots = slots;
    index->n_slots = n_slots;
    for (uint64_t at = 0; at < old.n_slots; at++) {
        if (at > 0 && at % MOVED_SLOTS == 0)
            pool_drop_pages(&old.slots[at - MOVED_SLOTS], MOVED_SLOTS * sizeof *slots);
        if (old.slots[at].next_row != 0)
            *slot_of(index, old.slots[at].id) = old.slots[at];
    }
    id_index_free(&old);
    return true;
}

uint64_t id_index_add(struct id_index *index, uint64_t id)
{
    struct id_slot *slot = slot_of(index, id);
    if (slot->next_row == 0)
        *slot = (struct id_slot){id, (uint32_t)++index->count};
    return slot->next_row - 1;
}

bool id_index_add_new(struct id_index *index, const unsigned char *ids, uint64_t n)
{
    for (uint64_t i = 0; i < n; i++) {
        const uint64_t row = index->count;
        if (i + AHEAD_IDS < n)
            prefetch_slots(index, id_at(ids, i + AHEAD_IDS));
        if (id_index_add(index, id_at(ids, i)) != row)
            return false;
    }
    return true;
}

/* The ids behind the new gap are placed again, so that each can be found. */
void id_index_remove_last(struct id_index *index, uint64_t id)
{
    struct id_slot *slots = index->slots;
    uint64_t at = (uint64_t)(slot_of(index, id) - slots);
    must(slots[at].next_row == index->count);
    index->count--;
    slots[at].next_row = 0;
    while (slots[at = place_after(index, at)].next_row != 0) {
        const struct id_slot moved = slots[at];
        slots[at].next_row = 0;
        *slot_of(index, moved.id) = moved;
    }
}

void id_index_free(struct id_index *index)
{
    pool_free_block(index->slots, index->n_slots * sizeof *index->slots);
}
