#include "core/rounds/seats.h"

#include "core/rounds/round.h"

#define seat_each(seat, part)                                                                     \
    for (struct seat * (seat) = (part)->seats; (seat) < (part)->seats + (part)->rules.world_size; \
         (seat)++)

static struct seat *seat_in(struct list *link)
{
    return list_entry(link, struct seat, link);
}

/* The repeats of a client count only while it is connected. It may have been killed, and the next
 * client of its worker may have other data. */
void seat_detach(struct seat *seat)
{
    if (seat->peer == NULL)
        return;
    list_remove(&seat->link);
    seat->peer = NULL;
    seat->part->n_repeated -= seat->n_repeated;
}

struct seat *seats_move(struct part *part, struct seat *to)
{
    struct seat *old = part->seats;
    for (uint32_t w = 0; w < part->rules.world_size; w++) {
        to[w] = old[w];
        if (old[w].peer == nullptr)
            continue;
        list_append(&old[w].link, &to[w].link); /* in front of the old seat */
        list_remove(&old[w].link);
    }
    part->seats = to;
    return old;
}

static void seat_end_absence(struct seat *seat)
{
    if (seat->state == SEAT_ABSENT)
        seat->part->n_absent--;
    seat->state = SEAT_TAKEN;
}

static void seat_attach(struct seat *seat, struct peer *peer)
{
    seat_detach(seat);
    seat_end_absence(seat);
    seat->peer = peer;
    seat->has_pulled = false;
    seat->part->n_repeated += seat->n_repeated;
    list_append(peer->seats.next, &seat->link);
}

static void seat_forget_repeats(struct seat *seat)
{
    if (seat->peer != NULL)
        seat->part->n_repeated -= seat->n_repeated;
    seat->n_repeated = 0;
    seat->attempt++;
    seat->repetition = REPETITION_NONE;
}

static bool is_of_client(const struct seat *seat, const struct peer *peer)
{
    return seat->peer == peer || (seat->client == peer_client(peer) && seat->client != 0);
}

static void seat_take(struct part *part, struct seat *seat, struct seat_push push)
{
    seat->part = part;
    if (!is_of_client(seat, push.peer))
        seat_forget_repeats(seat);
    seat->client = peer_client(push.peer);
    seat->claimant = 0;
    seat->round = push.round;
    seat->may_be_awaited = push.may_be_awaited;
    seat_attach(seat, push.peer);
}

/* -- Pushes -- */

void seats_restore_push(struct part *part, uint64_t round, const struct idempotency_key *key,
                        bool is_awaited)
{
    if (!seats_await_absent(part))
        return;
    struct seat *seat = seat_of(part, key->worker);
    seat_end_absence(seat);
    *seat = (struct seat){.part = NULL};
    if (!is_awaited)
        return;
    *seat = (struct seat){.part = part,
                          .client = key->client,
                          .round = round,
                          .may_be_awaited = true,
                          .state = SEAT_ABSENT};
    part->n_absent++;
}

void seats_note_push(struct part *part, struct seat_push push)
{
    struct seat *seat = seat_of(part, push.worker);
    if (seat == NULL)
        return;
    if (seat->is_done)
        part->n_done--;
    seat->is_done = false;
    if (seat->state == SEAT_ABSENT &&
        !is_of_client(seat, push.peer)) /* a new push confirms no old one */
        return;
    seat_take(part, seat, push);
    if (seat->repetition != REPETITION_NONE)
        seat_forget_repeats(seat);
}

void seats_note_repeat(struct part *part, struct seat_push push, bool confirms)
{
    struct seat *seat = seat_of(part, push.worker);
    if (seat == NULL)
        return;
    const bool has_returned = confirms && push.round == seat->round;
    if (seat->state != SEAT_ABSENT || has_returned || is_of_client(seat, push.peer))
        seat_take(part, seat, push);
}

void seats_note_repeat_of_run(struct part *part, struct seat_push push, struct idempotency_key *key)
{
    struct seat *seat = seat_of(part, push.worker);
    seat_take(part, seat, push);
    if (seat->attempt == 0) /* the mark of a key that was never repeated */
        seat->attempt++;
    if (key == NULL)
        seat->repetition = REPETITION_DIFFERENT;
    else if (seat->repetition == REPETITION_NONE)
        seat->repetition = REPETITION_EQUAL;
    if (key == NULL || key->attempt == seat->attempt)
        return;
    key->attempt = seat->attempt;
    seat->n_repeated++;
    part->n_repeated++;
}

void seats_resume_run(struct part *part)
{
    seat_each(seat, part)
    {
        seat_forget_repeats(seat);
        seat->is_done = false;
    }
    part->n_done = 0;
}

void seats_note_conflict(struct part *part, struct seat_push push)
{
    struct seat *seat = seat_of(part, push.worker);
    if (seat == NULL)
        return;
    seat->claimant = peer_client(push.peer);
    /* The pulls of such a client do not say whether its program has seen the error. */
    if (!push.may_be_awaited && seat->state == SEAT_ABSENT && push.round == seat->round)
        seat_take(part, seat, push);
}

/* -- Pulls -- */

static bool is_claimed(const struct seat *seat, const struct peer *peer, const struct own_push *own)
{
    return own->has_conflict && seat->claimant == peer_client(peer) && seat->peer == NULL;
}

/* One client can act as several workers. */
static void seats_note_return(struct part *part, struct peer *peer)
{
    seat_each(seat, part)
    {
        if (seat->state == SEAT_ABSENT && is_of_client(seat, peer))
            seat_attach(seat, peer);
    }
}

void seats_note_pull(struct part *part, struct peer *peer, const struct own_push *own)
{
    if (part->n_absent > 0)
        seats_note_return(part, peer);
    struct seat *named = own->exists && peer->client_id != 0 ? seat_of(part, own->worker) : NULL;
    if (named == NULL || named->peer == peer)
        return;
    const struct seat_push push = {peer, own->worker, own->round, .may_be_awaited = true};
    if (named->part == NULL) { /* the server has restarted since the push */
        if (own->round + 1 >= round_open(part)->number)
            seat_take(part, named, push);
        return;
    }
    if (!is_of_client(named, peer) && !is_claimed(named, peer, own))
        return;
    seat_each(seat, part)
    { /* one client can act as several workers */
        const bool awaits_other_round = seat->state == SEAT_ABSENT && seat->round != own->round;
        if (is_of_client(seat, peer))
            seat_attach(seat, peer);
        else if (is_claimed(seat, peer, own) && !awaits_other_round)
            seat_take(part, seat, push);
    }
}

void seats_note_sums(const struct part *part, struct peer *peer, uint64_t round)
{
    list_each (link, &peer->seats) {
        struct seat *seat = seat_in(link);
        if (seat->has_pulled)
            return;
        if (seat->part != part || seat->round > round)
            continue;
        seat->has_pulled = true;
        list_remove(link);
        list_append(&peer->seats, link);
    }
}

const struct seat *seats_find_repeating(const struct part *part, const struct peer *peer)
{
    const struct seat *found = NULL;
    list_each (link, &peer->seats) {
        const struct seat *seat = seat_in(link);
        if (seat->part != part || seat->repetition == REPETITION_NONE)
            continue;
        if (found == NULL || seat->repetition == REPETITION_DIFFERENT)
            found = seat;
    }
    return found;
}

/* -- The end of a client -- */

void seats_note_absence(struct part *part, const struct peer *peer, uint64_t round)
{
    list_each (link, &peer->seats) {
        struct seat *seat = seat_in(link);
        if (seat->part != part || seat->round != round || !seat->may_be_awaited)
            continue;
        seat->state = SEAT_ABSENT;
        part->n_absent++;
        seat_detach(seat);
    }
}

void seats_forget_absences(struct part *part)
{
    if (part->n_absent == 0)
        return;
    seat_each(seat, part)
    {
        if (seat->state == SEAT_ABSENT)
            seat_end_absence(seat);
    }
}

void seats_note_goodbye(struct peer *peer)
{
    list_each (link, &peer->seats) {
        struct seat *seat = seat_in(link);
        if (seat->has_pulled && !seat->is_done) {
            seat->is_done = true;
            seat->part->n_done++;
        }
        seat->state = SEAT_LEFT;
        seat_forget_repeats(seat);
        seat_detach(seat);
    }
}

void seats_forget_peer(struct peer *peer)
{
    list_each (link, &peer->seats)
        seat_detach(seat_in(link));
}

void seats_forget_part(struct part *part)
{
    if (part->seats == NULL)
        return;
    seat_each(seat, part) seat_detach(seat);
}
