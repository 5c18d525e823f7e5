#include "core/pushes.h"

#include <stdlib.h>
#include <string.h>

#include "core/in_place.h"
#include "core/state.h"

/* False: the body is small, and lies in the same allocation behind the terms. */
static bool has_buffer(const struct push *push)
{
    return push->body_bytes > PUSH_INLINE_BYTES;
}

uint64_t push_cost(const struct push *push)
{
    if (push->repeats)
        return 0;
    return (has_buffer(push) && !push->without_body ? pool_cost(push->body_bytes) : 0) +
           push->own_bytes;
}

struct push *push_new(const struct push *like, uint32_t n_terms, uint64_t body_bytes)
{
    uint64_t terms_end = sizeof(struct push) + n_terms * sizeof(struct term);
    bool inlined = body_bytes <= PUSH_INLINE_BYTES || like->repeats;
    uint64_t room = body_bytes < REPEATED_BYTES ? body_bytes : REPEATED_BYTES;
    uint64_t own_bytes = terms_end + (inlined ? room : 0);
    struct push *push = malloc(own_bytes);
    if (push == NULL)
        return NULL;
    *push = *like;
    push->body = inlined ? (unsigned char *)push + terms_end : NULL;
    push->body_bytes = body_bytes;
    push->own_bytes = own_bytes;
    push->n_terms = push->unfolded = n_terms;
    part_ref(push->part);
    list_init(&push->link);
    return push;
}

static void charge_own(struct core *core, struct push *push)
{
    pool_charge(&core->staging, push->own_bytes);
    push->part->job->staged_bytes += push_cost(push);
    push->granted = true;
}

void push_restore_staging(struct core *core, struct push *push, unsigned char *body)
{
    if (has_buffer(push)) {
        push->body = body;
        pool_charge(&core->staging, pool_cost(push->body_bytes));
    } else if (push->body_bytes > 0) {
        memcpy(push->body, body, push->body_bytes);
    }
    charge_own(core, push);
}

bool push_take_staging(struct core *core, struct push *push)
{
    if (push->repeats)
        return true;
    if (has_buffer(push)) {
        push->body = pool_take(&core->staging, push->body_bytes);
        if (push->body == NULL)
            return false;
    }
    charge_own(core, push);
    return true;
}

void push_end(struct core *core, struct push *push)
{
    if (push->in_place != NULL && push->in_place->state == IN_PLACE_FOLDING) {
        list_append(&push->in_place->lost, &push->link);
        return;
    }
    if (push->granted) {
        if (has_buffer(push))
            pool_give(&core->staging, push->body, push->body_bytes);
        pool_discharge(&core->staging, push->own_bytes);
        push->part->job->staged_bytes -= push_cost(push);
    }
    for (int r = 0; r < STORED_COUNT; r++)
        push->part->stored[r] -= push->stored[r];
    sources_free(push->sources, push->n_sources);
    free(push->scalars);
    list_remove(&push->link);
    part_unref(push->part);
    free(push);
}
