#include "core/rounds/pushers.h"

#include <string.h>

#include "core/rounds/memory.h"
#include "core/rounds/seats.h"
#include "core/state.h"

constexpr uint64_t RATE_MS = 3000; /* a worker's rate covers this time, or up to twice as much */
constexpr uint64_t WAIT_PERIOD_MS = 1000;
constexpr uint64_t FORGOTTEN_MS = 600000; /* after this silence, a worker gives up its place */

static bool may_be_forgotten(const struct part *part, const struct pusher *pusher, uint64_t now_ms)
{
    const struct seat *seat = seat_of(part, pusher->worker);
    return (seat != nullptr && seat->state == SEAT_LEFT) ||
           left_of(now_ms, pusher->heard_ms) >= FORGOTTEN_MS;
}

/* Returns TRACED_WORKERS if there is no room for a new worker. */
static uint32_t find_or_add(struct part *part, uint32_t worker, uint64_t now_ms)
{
    if (worker < part->n_pushers && part->pushers[worker].worker == worker)
        return worker;  /* all workers have come in their order */
    uint32_t place = 0; /* of the worker that has been silent longest */
    for (uint32_t i = 0; i < part->n_pushers; i++) {
        if (part->pushers[i].worker == worker)
            return i;
        if (part->pushers[i].heard_ms < part->pushers[place].heard_ms)
            place = i;
    }
    if (part->n_pushers < part_traced_workers(part))
        place = part->n_pushers++;
    else if (!may_be_forgotten(part, &part->pushers[place], now_ms))
        return TRACED_WORKERS;
    part->pushers[place] = (struct pusher){.worker = worker, .heard_ms = part->created_ms};
    return place;
}

/* The gap fades with time and not with offers, because a step may have many pushes. Without a
 * quorum, a wait for other workers is no gap, and the gap of a forward pass must outlast the many
 * rounds of the backward pass. */
static uint64_t longest_gap_ms(const struct part *part, const struct pusher *pusher,
                               uint64_t now_ms)
{
    const uint64_t gap_ms = left_of(now_ms, pusher->heard_ms);
    if (part_has_quorum(part))
        return most(gap_ms, left_of(pusher->gap_ms, 4 * gap_ms));
    const uint64_t faded_ms = left_of(now_ms / 4, pusher->heard_ms / 4);
    return most(least(gap_ms, left_of(now_ms, round_open(part)->opened_ms)),
                left_of(pusher->gap_ms, faded_ms));
}

static void note_wait(struct reported_waits *waits, double waited_ms, uint64_t now_ms)
{
    if (waits->begun_ms == 0)
        waits->begun_ms = now_ms;
    waits->sum_ms += waited_ms;
    waits->squares += waited_ms * waited_ms;
    if (left_of(now_ms, waits->begun_ms) < WAIT_PERIOD_MS)
        return;
    waits->waits_ms[waits->n++ % WAIT_PERIODS] =
        waits->sum_ms > 0 ? (uint64_t)(waits->squares / waits->sum_ms) : 0;
    waits->begun_ms = now_ms;
    waits->sum_ms = waits->squares = 0;
}

uint32_t pushers_note_offer(struct part *part, const struct peer *peer,
                            const struct push_offer *offer, uint64_t now_ms)
{
    if (offer->has_wait)
        note_wait(&part->waits, offer->waited_ms, now_ms);
    const uint32_t place = find_or_add(part, offer->worker, now_ms);
    if (place == TRACED_WORKERS)
        return place;
    struct pusher *pusher = &part->pushers[place];
    pusher->gap_ms = longest_gap_ms(part, pusher, now_ms);
    pusher->heard_ms = now_ms;
    memcpy(pusher->host, peer->host, sizeof peer->host);
    return place;
}

void pushers_note_push(const struct round *round, const struct push *push, uint64_t now_ms)
{
    const struct part *part = round->part;
    if (!push->final || push->pusher >= part->n_pushers)
        return;
    struct pusher *pusher = &part->pushers[push->pusher];
    if (pusher->worker != push->worker)
        return;
    pusher->pushed_ms = now_ms;
    const struct push_mark mark = {++pusher->pushes, now_ms};
    if (pusher->pushes == 1 || left_of(now_ms, pusher->newer.ms) >= RATE_MS) {
        pusher->older = pusher->pushes == 1 ? mark : pusher->newer;
        pusher->newer = mark;
    }
    pusher->has_versions_behind = push->has_pulled_version && push->pulled_version < round->number;
    pusher->versions_behind = round->number - 1 - push->pulled_version;
}
