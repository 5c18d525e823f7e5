#include "core/requests/growth.h"

#include <stdlib.h>
#include <string.h>

#include "core/rounds/admission.h"
#include "core/rounds/arrays.h"
#include "core/rounds/recording.h"
#include "core/rounds/seats.h"
#include "core/state.h"

/* A part keeps this until it grows again, because a record lives until the next step. */
struct growth {
    struct record record;
    struct part_spec spec;
    struct node_spec nodes[];
};

static bool is_larger(const struct part *part, const struct part_spec *asked)
{
    for (size_t i = 0; i < asked->n_nodes; i++)
        if (asked->nodes[i].rows > part->held[i].rows ||
            asked->nodes[i].capacity > part->held[i].capacity)
            return true;
    return asked->rules.world_size > part->rules.world_size;
}

/* nullptr: no memory. */
static struct growth *growth_new(const struct part *part, const struct part_spec *asked)
{
    struct growth *growth = malloc(sizeof *growth + asked->n_nodes * sizeof *growth->nodes);
    if (growth == nullptr)
        return nullptr;
    struct part_spec *spec = &growth->spec;
    *spec = *asked;
    spec->nodes = growth->nodes;
    spec->training = part->training;
    spec->given_names = part->given_names;
    spec->rules = part->rules;
    spec->rules.world_size = (uint32_t)most(part->rules.world_size, asked->rules.world_size);
    const struct round *open = round_open(part);
    if (!part_has_quorum(part) && spec->rules.world_size > spec->rules.quorum)
        spec->rules.first_quorum_round = open->number + (open->pushes > 0);
    for (size_t i = 0; i < asked->n_nodes; i++) {
        struct node_spec *node = &growth->nodes[i];
        *node = asked->nodes[i];
        node->rows = (uint32_t)most(node->rows, part->held[i].rows);
        node->capacity = most(node->capacity, part->held[i].capacity);
        node->stored_rows = 0;
    }
    return growth;
}

static bool widen_rounds(struct part *part, const struct part *larger)
{
    list_each (link, &part->rounds)
        if (!round_widen(list_entry(link, struct round, link), larger))
            return false;
    return true;
}

/* The part takes the lists of the larger one, which gets its old ones. */
static void take_workers(struct part *part, struct part *larger)
{
    struct pusher *pushers = part->pushers;
    part->pushers = memcpy(larger->pushers, pushers, part->n_pushers * sizeof *pushers);
    larger->pushers = pushers;
    last_pushes_exchange(&part->last_pushes, &larger->last_pushes, part->rules.world_size);
    larger->seats = seats_move(part, larger->seats);
}

static void take_plan(struct part *part, const struct part *larger)
{
    part->rules.world_size = larger->rules.world_size; /* a fold may be reading the other rules */
    part->rules.first_quorum_round = larger->rules.first_quorum_round;
    part->needs = larger->needs;
    part->planned_bytes = larger->planned_bytes;
    part->holds_pushes = larger->holds_pushes;
    for (size_t i = 0; i < part->tape.size; i++) {
        part->held[i].rows = larger->held[i].rows;
        part->held[i].capacity = larger->held[i].capacity;
    }
}

/* larger: a new part with the new spec. */
static enum code grow_like(struct core *core, struct part *part, struct part *larger,
                           struct reply *reply)
{
    const struct reservation *has = &part->reservation, *needs = &larger->needs;
    const struct reservation reservation = {.sums = most(has->sums, needs->sums),
                                            .staging = most(has->staging, needs->staging),
                                            .accumulators =
                                                most(has->accumulators, needs->accumulators),
                                            .keys = most(has->keys, needs->keys),
                                            .values = has->values};
    const bool has_more_workers = larger->rules.world_size > part->rules.world_size;
    if (has_more_workers && round_open(part)->batch != nullptr) /* it writes to the traces */
        return error_set(&reply->error, CODE_UNAVAILABLE,
                         "the server is adding the open round's pushes. Try again");
    const uint64_t list_bytes = part->list_bytes;
    part->list_bytes =
        larger->list_bytes - admission_bytes_of_size(larger) + admission_bytes_of_size(part);
    if (admission_check(core, part->job, part, &reservation, reply) == CODE_OK &&
        record_check_room(core, part, &reply->error) == CODE_OK && has_more_workers &&
        !widen_rounds(part, larger))
        error_set(&reply->error, CODE_RESOURCE_EXHAUSTED, "memory is exhausted");
    if (reply->error.code != CODE_OK) {
        part->list_bytes = list_bytes;
        return reply->error.code;
    }
    take_workers(part, larger);
    take_plan(part, larger);
    round_open(part)->stuck = false;
    memory_reserve(&core->memory, part, &reservation);
    record_reservation(core, part);
    admission_collect(core, part);
    return CODE_OK;
}

enum code part_grow(struct core *core, struct part *part, const struct part_spec *asked,
                    struct reply *reply)
{
    if (!part->rules.holds_weights || !is_larger(part, asked))
        return CODE_OK;
    struct growth *growth = growth_new(part, asked);
    if (growth == nullptr)
        return error_set(&reply->error, CODE_RESOURCE_EXHAUSTED, "memory is exhausted");
    struct part *larger = nullptr;
    if (part_create(&growth->spec, &larger, &reply->error) == CODE_OK) {
        admission_plan(larger);
        grow_like(core, part, larger, reply);
        part_unref(larger);
    }
    if (reply->error.code != CODE_OK) {
        free(growth);
        error_prefix(&reply->error, "cannot enlarge it: ");
        return reply->error.code;
    }
    free(part->growth);
    part->growth = growth;
    record_add(core, part, &growth->record,
               (struct record){.kind = RECORD_GROWN,
                               .round = round_open(part)->number,
                               .spec = &growth->spec,
                               .uid = part->uid});
    return CODE_OK;
}
