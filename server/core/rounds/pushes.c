#include "core/rounds/pushes.h"

#include <stdlib.h>
#include <string.h>

#include "core/rounds/memory.h"
#include "core/rounds/sources.h"
#include "core/state.h"
#include "fold/rows.h"

/* False: the body is lent, or is small and in the same allocation behind the terms. */
static bool has_buffer(const struct push *push)
{
    return push->body_bytes > PUSH_INLINE_BYTES && push->body_place != BODY_LENT;
}

uint64_t push_cost(const struct push *push)
{
    if (push->kind == PUSH_REPEAT)
        return 0;
    return (has_buffer(push) && push->body_place != BODY_GONE ? push->body_bytes : 0) +
           push->own_bytes + push->n_rows * ROW_FOLD_BYTES;
}

struct push *push_new(const struct push *like, uint32_t n_terms, uint64_t body_bytes)
{
    uint64_t terms_end = sizeof(struct push) + n_terms * sizeof(struct term);
    bool inlined = body_bytes <= PUSH_INLINE_BYTES || like->kind == PUSH_REPEAT;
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

void push_restore_staging(struct core *core, struct push *push, unsigned char *body)
{
    if (has_buffer(push))
        push->body = body;
    else if (push->body_bytes > 0)
        memcpy(push->body, body, push->body_bytes);
    memory_use(&core->memory, push->part, USE_STAGING, push_cost(push));
    pool_trim(&core->memory.pool, 0); /* a store reads each body into a new block */
    memory_trim(&core->memory);
    push->granted = true;
}

bool push_take_staging(struct core *core, struct push *push)
{
    if (push->kind == PUSH_REPEAT || push->granted)
        return true;
    memory_use(&core->memory, push->part, USE_STAGING, push_cost(push));
    push->granted = true;
    if (has_buffer(push))
        push->body = memory_take_block(&core->memory, push->body_bytes);
    return push->body != NULL || push->body_place == BODY_LENT;
}

void push_free_body(struct core *core, struct push *push)
{
    pool_give(&core->memory.pool, push->body, push->body_bytes);
    memory_end_use(&core->memory, push->part, USE_STAGING, push->body_bytes);
    push->body = NULL;
    push->body_place = BODY_GONE;
}

void push_end(struct core *core, struct push *push)
{
    if (push->in_place != NULL && push->in_place->state == IN_PLACE_FOLDING) {
        list_append(&push->in_place->lost, &push->link);
        return;
    }
    if (push->granted) {
        if (has_buffer(push))
            pool_give(&core->memory.pool, push->body, push->body_bytes);
        memory_end_use(&core->memory, push->part, USE_STAGING, push_cost(push));
    }
    sources_free(push->sources);
    free(push->scalars);
    free(push->row_numbers);
    free(push->rates);
    list_remove(&push->link);
    part_unref(push->part);
    free(push);
}
