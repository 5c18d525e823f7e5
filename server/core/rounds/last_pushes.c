#include "core/rounds/last_pushes.h"

#include <stdlib.h>
#include <string.h>

uint64_t last_pushes_init(struct last_pushes *pushes, uint32_t world_size, uint32_t displaced_max)
{
    const size_t n = (size_t)world_size + displaced_max;
    struct last_push *all = calloc(n, sizeof *all);
    if (all == NULL)
        return 0;
    *pushes = (struct last_pushes){
        .of_workers = all, .displaced = all + world_size, .displaced_max = displaced_max};
    return n * sizeof *all;
}

void last_pushes_exchange(struct last_pushes *pushes, struct last_pushes *larger,
                          uint32_t world_size)
{
    const struct last_pushes old = *pushes;
    *pushes = *larger;
    *larger = old;
    memcpy(pushes->of_workers, old.of_workers, world_size * sizeof *old.of_workers);
    memcpy(pushes->displaced, old.displaced, old.n_displaced * sizeof *old.displaced);
    pushes->n_displaced = old.n_displaced;
}

static struct last_push *find_displaced(const struct last_pushes *pushes, uint32_t worker,
                                        uint32_t client)
{
    for (uint32_t i = 0; i < pushes->n_displaced; i++) {
        struct last_push *push = &pushes->displaced[i];
        if (push->key.worker == worker && push->key.client == client)
            return push;
    }
    return NULL;
}

/* NULL: no push is displaced. */
static struct last_push *oldest_displaced(const struct last_pushes *pushes)
{
    struct last_push *oldest = NULL;
    for (uint32_t i = 0; i < pushes->n_displaced; i++)
        if (oldest == NULL || pushes->displaced[i].next_round < oldest->next_round)
            oldest = &pushes->displaced[i];
    return oldest;
}

/* The client `successor` replaces the last push of a worker, and frees its own place if it has one. */
static void displace(struct last_pushes *pushes, const struct last_push *last, uint32_t successor)
{
    struct last_push *place = find_displaced(pushes, last->key.worker, successor);
    if (place == NULL && pushes->n_displaced < pushes->displaced_max)
        place = &pushes->displaced[pushes->n_displaced++];
    if (place == NULL)
        place = oldest_displaced(pushes);
    if (place != NULL && place->next_round < last->next_round)
        *place = *last;
}

void last_pushes_note(struct last_pushes *pushes, uint64_t round, const struct idempotency_key *key)
{
    struct last_push *last = &pushes->of_workers[key->worker];
    if (last->next_round > 0 && last->key.client != key->client)
        displace(pushes, last, key->client);
    *last = (struct last_push){.next_round = round + 1, .key = *key};
}

const struct last_push *last_pushes_find(const struct last_pushes *pushes, uint32_t worker,
                                         uint64_t sequence)
{
    const struct last_push *last = &pushes->of_workers[worker];
    if (last->next_round > 0 && last->key.sequence == sequence)
        return last;
    for (uint32_t i = 0; i < pushes->n_displaced; i++) {
        const struct last_push *push = &pushes->displaced[i];
        if (push->key.sequence == sequence && push->key.worker == worker)
            return push;
    }
    return NULL;
}

static bool is_step(uint64_t sequence)
{
    return sequence >> 40 == FIRST_STEP_SEQUENCE >> 40;
}

bool last_pushes_have_later_step(const struct last_pushes *pushes, uint32_t worker,
                                 uint64_t sequence)
{
    const uint64_t last = pushes->of_workers[worker].key.sequence;
    return is_step(sequence) && is_step(last) && last > sequence;
}

/* A worker has one final push in a round, so its earlier pushes are in earlier rounds. */
static bool is_later_than(const struct last_push *push, uint64_t round)
{
    return push->next_round > 0 && push->next_round - 1 > round;
}

bool last_pushes_may_lack(const struct last_pushes *pushes, uint32_t worker, uint32_t client,
                          uint64_t round)
{
    const struct last_push *last = &pushes->of_workers[worker];
    if (!is_later_than(last, round))
        return false;
    const struct last_push *own =
        last->key.client == client ? last : find_displaced(pushes, worker, client);
    if (own != NULL)
        return is_later_than(own, round);
    if (pushes->n_displaced < pushes->displaced_max)
        return false;
    const struct last_push *oldest = oldest_displaced(pushes);
    return oldest == NULL || oldest->next_round > round;
}
