#include "lib/spare.h"

#include "lib/buffer.h"

/* Hold the lock. */
static bool spare_fits(const gf_client *client, const struct spare *spare, uint64_t bytes)
{
    return spare->buffer != NULL && !spare->is_spoiled && gf_buffer_bytes(spare->buffer) >= bytes &&
           buffer_is_of_connection(client->links, spare->buffer);
}

/* Returns the first free spare that fits, or else the first free one. Hold the lock. */
static struct spare *spare_choose(gf_client *client, uint64_t bytes)
{
    struct spare *first_free = NULL;
    if (client->n_links != 1 || !link_shares_memory(client->links) || client->links->cannot_map)
        return NULL;
    for (struct spare *spare = client->spares; spare < client->spares + SPARES_MAX; spare++) {
        if (spare->is_taken)
            continue;
        if (spare_fits(client, spare, bytes))
            return spare;
        if (first_free == NULL)
            first_free = spare;
    }
    return first_free;
}

struct spare *spare_take(gf_client *client, uint64_t bytes, uint32_t timeout_ms, bool may_wait)
{
    pthread_mutex_lock(&client->lock);
    struct spare *spare = spare_choose(client, bytes);
    const bool fits = spare != NULL && spare_fits(client, spare, bytes);
    if (spare != NULL)
        spare->is_taken = true;
    pthread_mutex_unlock(&client->lock);
    if (spare == NULL)
        return NULL;

    const bool is_answered = spare->buffer == NULL || buffer_take_answer(spare->buffer, false);
    if (is_answered && !fits) {
        gf_buffer_free(spare->buffer);
        spare->buffer = buffer_order(client, bytes, timeout_ms);
        spare->is_spoiled = false;
    }
    /* A refused buffer has no pages. To keep it saves the next call a request. */
    const bool is_ready = is_answered && spare->buffer != NULL &&
                          buffer_take_answer(spare->buffer, may_wait) &&
                          buffer_is_readable(spare->buffer, client->links);
    if (is_ready)
        return spare;
    pthread_mutex_lock(&client->lock);
    spare->is_taken = false;
    pthread_mutex_unlock(&client->lock);
    return NULL;
}

void spares_free(gf_client *client)
{
    for (size_t i = 0; i < SPARES_MAX; i++)
        gf_buffer_free(client->spares[i].buffer);
}
