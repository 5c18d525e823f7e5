/* Which client acts as which worker of a plain part.
 *
 * A job's name is its only identity, so a new run can meet the pushes of an earlier one. Seats let
 * the server notice three such cases, which core/requests/reused_names.c answers:
 *
 *   1. A push conflicts with one of a client that is still connected.
 *   2. A client vanishes while its pull waits. Its worker is *absent*, and the open round waits for
 *      it, because only that worker can confirm that its pushes belong to the present run.
 *   3. All workers have pulled and said goodbye, so the run is *over*. Whoever repeats a push of
 *      round 0 then gets the sum only if all pushes of that round are repeated.
 *
 * Seats are not recorded. A restarted server knows only which pushes had a pull behind them, and
 * takes their workers for absent until they return. */
#pragma once

#include "core/core.h"
#include "core/rounds/idempotency_keys.h"
#include "core/rounds/part.h"

enum seat_state {
    SEAT_TAKEN,  /* or was never used */
    SEAT_ABSENT, /* the client has vanished while its pull waited */
    SEAT_LEFT    /* the client has said goodbye */
};

/* What the client has offered of round 0 after the run. */
enum seat_repetition {
    REPETITION_NONE,
    REPETITION_EQUAL,    /* only pushes of the run */
    REPETITION_DIFFERENT /* some push that the run has not made */
};

struct seat {
    struct list link; /* entry in peer.seats, where those that have pulled come last */
    struct part *part;
    struct peer *peer; /* NULL: the client has no connection that the seat knows */
    uint32_t client;   /* peer_client() of the client that has last acted as the worker; 0: none */
    uint32_t claimant; /* peer_client() of a client that has got CONFLICT as the worker; 0: none */
    uint64_t round;    /* of the client's last push */
    uint32_t n_repeated; /* pushes of round 0 that the client has repeated after the run */
    uint16_t attempt;    /* marks the keys of those pushes */
    bool may_be_awaited; /* the client has promised a goodbye, and could repeat its pushes */
    bool has_pulled;     /* since its last push */
    bool is_done;        /* a client has pulled, and has then said goodbye */
    enum seat_state state;
    enum seat_repetition repetition;
};

/* What a seat needs to know of a push. */
struct seat_push {
    struct peer *peer;
    uint32_t worker;
    uint64_t round;
    bool may_be_awaited;
};

/* NULL: the part has no seats. */
static inline struct seat *seat_of(const struct part *part, uint32_t worker)
{
    return part->seats != NULL && worker < part->rules.world_size ? &part->seats[worker] : NULL;
}

static inline bool seats_run_is_over(const struct part *part)
{
    return part->n_done == part->rules.world_size;
}

/* Each run continues held weights, and a restarted worker has no push to repeat. */
static inline bool seats_await_absent(const struct part *part)
{
    return part->seats != NULL && !part_has_quorum(part) && !part->rules.holds_weights;
}

/* A restart has found the push in the open round. is_awaited: its client was waiting for the end of
 * the round, so a client that still runs will pull again. */
void seats_restore_push(struct part *part, uint64_t round, const struct idempotency_key *key,
                        bool is_awaited);

/* The push was added to its round. */
void seats_note_push(struct part *part, struct seat_push push);

/* The push has repeated an accepted one. confirms: no push of the worker can follow that differs. */
void seats_note_repeat(struct part *part, struct seat_push push, bool confirms);

/* The push has repeated this key of round 0 after the run. NULL: the push has differed. */
void seats_note_repeat_of_run(struct part *part, struct seat_push push,
                              struct idempotency_key *key);

/* All pushes of round 0 were repeated, so the run goes on with its new clients. */
void seats_resume_run(struct part *part);

/* The push has got CONFLICT. */
void seats_note_conflict(struct part *part, struct seat_push push);

/* Gives the peer the seats that its client had on another connection, or has claimed. */
void seats_note_pull(struct part *part, struct peer *peer, const struct own_push *own);

/* The peer gets sums of this round. */
void seats_note_sums(const struct part *part, struct peer *peer, uint64_t round);

/* The seat in which the peer repeats round 0 after the run, preferably one that differs. NULL: none. */
const struct seat *seats_find_repeating(const struct part *part, const struct peer *peer);

/* The peer vanishes while it waits for this round, which is open. */
void seats_note_absence(struct part *part, const struct peer *peer, uint64_t round);

/* The open round closes, with or without its absent workers. */
void seats_forget_absences(struct part *part);

/* The connection of the seat counts as lost. */
void seat_detach(struct seat *seat);

/* The part takes these unused seats, which are at least as many. Returns its old ones. */
struct seat *seats_move(struct part *part, struct seat *to);

void seats_note_goodbye(struct peer *peer);
void seats_forget_peer(struct peer *peer);
void seats_forget_part(struct part *part);
