/* What a job does now, in a word for people. */
#include "admin/http.h"

enum {
    PATIENCE = 3,      /* times the usual duration of a round */
    WAIT_MS = 2000,    /* shorter waits are normal */
    SILENCE_MS = 10000 /* a shorter silence is normal */
};

/* The mean time of a round since the part was created or restored. */
static uint64_t usual_ms(const struct part *part, const struct round *closed)
{
    const uint64_t before = part->restored_round;
    const uint64_t rounds = closed->number + 1 > before ? closed->number + 1 - before : 1;
    return age_at(closed->closed_ms, part->created_ms) / rounds;
}

struct activity activity_of(const struct part *part, uint64_t now_ms)
{
    if (part->deleted || part->job->ended_ms != 0)
        return (struct activity){"finished", part->deleted ? now_ms : part->job->ended_ms, false,
                                 false};
    const struct round *open = round_open(part);
    const struct round *closed = round_newest_closed(part);
    const uint64_t usual = closed != NULL ? usual_ms(part, closed) : 0;
    if (open->pushes > 0) {
        bool waits = age_at(now_ms, open->traces->pushed_ms) > WAIT_MS + PATIENCE * usual;
        return (struct activity){waits ? "waiting" : "running", open->traces->pushed_ms, waits,
                                 waits};
    }
    if (closed == NULL)
        return (struct activity){"idle", open->opened_ms, false, false};
    bool silent = age_at(now_ms, closed->closed_ms) > SILENCE_MS + PATIENCE * usual;
    return (struct activity){silent ? "finished" : "running", closed->closed_ms, silent, false};
}
