#include "lib/spread_op.h"

#include <inttypes.h>
#include <stdlib.h>
#include <sys/param.h>

#include "lib/own_pushes.h"
#include "lib/pull.h"
#include "lib/push.h"
#include "lib/spread_pull.h"
#include "lib/spread_push.h"
#include "link/clock.h"
#include "link/keep_alive.h"
#include "link/report.h"
#include "link/request_queue.h"

enum {
    /* Unanswered waves, beside those that cover the round trip. Without a window, the connections
     * drift apart, and each sum waits for the slowest one. */
    WINDOW_WAVES = 4,
    /* A long path is kept alive for so long after a push. A round that follows a longer pause can
     * afford TCP's slow start. */
    KEEP_ALIVE_MS = 60000,
    AWAIT_PUSHES_MS = 2 /* between two looks at the pushes in flight */
};

enum role {
    ROLE_BEGUN,  /* asks whether the round has begun, without waiting */
    ROLE_BEFORE, /* waits for the end of a round to which the handle is still pushing */
    ROLE_PIECE,
    ROLE_FINAL,
    ROLE_NEWEST, /* asks which round GF_NEWEST_ROUND means */
    ROLE_SLICES,
    ROLE_STAMPS
};

/* A request in flight. */
struct step {
    struct list entry; /* in spread_op.steps */
    struct spread_op *op;
    struct request *request;
    enum role role;
    uint32_t index; /* of the piece for ROLE_PIECE, and else of the share */
    uint64_t submitted_ms;
    gf_gradient stamp;
    double stamp_sum[STAMP_NUMBERS];
};

enum side_state {
    SIDE_ABSENT, /* the operation has no such side */
    SIDE_RUNNING,
    SIDE_ENDED
};

/* The push or the pull of an operation. */
struct side {
    enum side_state state;
    unsigned in_flight;
    uint64_t deadline_ms;
    gf_error outcome; /* before the end: the first error that lets the side go on */
};

/* The final push to a share.
 *
 *     DUE ──► SENT ──► OVERTOOK ──► SENT_AGAIN */
enum final_stage {
    FINAL_DUE,
    FINAL_SENT,     /* it is in flight, or has ended */
    FINAL_OVERTOOK, /* it has overtaken a piece, and waits for the answers to all pieces */
    FINAL_SENT_AGAIN
};

struct share_progress {
    uint32_t answered; /* pieces */
    enum final_stage final;
};

/* What the pull has asked the shares for.
 *
 *     NOT_SENT ──► AWAITS_ROUND ──► AWAITS_SUMS, or WITH_PIECES from the start */
enum pull_stage {
    PULL_NOT_SENT,
    PULL_AWAITS_ROUND, /* which round GF_NEWEST_ROUND means */
    PULL_AWAITS_SUMS,
    PULL_WITH_PIECES /* the pulls go out among the pieces of the push */
};

struct spread_op {
    gf_op *base;
    struct spread_job *job;
    struct list entry; /* in job->pushes */
    struct list steps;
    bool is_advancing; /* advance() runs, and a step that ends leaves the rest to it */
    bool must_advance; /* a step has ended since advance() has looked */
    uint64_t begun_ms;

    unsigned n_questions;  /* steps with ROLE_BEGUN or ROLE_BEFORE */
    uint64_t will_be_open; /* the round that has begun if they succeed */

    struct side pushing;
    struct spread_push push;
    uint32_t n_sent;       /* pieces */
    uint32_t n_answered;   /* pieces in front of the first one without an answer */
    uint32_t n_old;        /* those of them whose answers came more than two round trips ago */
    uint32_t flying;       /* the most that n_answered - n_old has been */
    uint64_t *answered_ms; /* for each piece; 0: it has no answer */
    bool has_new_piece;
    struct share_progress shares[SERVERS_MAX];

    struct side pulling;
    struct spread_pull pull;
    struct own_round own; /* the handle's last push when the operation began */
    bool has_conflict;    /* the program had seen GF_CONFLICT in that round */
    enum pull_stage pull_stage;
    bool has_written; /* a slice has begun to arrive in the caller's memory */
};

static struct side *side_of(struct spread_op *op, enum role role)
{
    const bool is_of_push =
        role == ROLE_PIECE || role == ROLE_FINAL ||
        (op->pushing.state != SIDE_ABSENT && (role == ROLE_BEGUN || role == ROLE_BEFORE));
    return is_of_push ? &op->pushing : &op->pulling;
}

static bool both_sides_are_over(const struct spread_op *op)
{
    return op->pushing.state != SIDE_RUNNING && op->pulling.state != SIDE_RUNNING;
}

static struct own_round own_round_of(const struct spread_op *op)
{
    return (struct own_round){true, op->push.round, op->push.worker};
}

/* -- The end of a side ------------------------------------------------------------------------- */

/* The steps of the side are cancelled afterwards. Later outcomes are ignored. */
static void end_pull(struct spread_op *op, const gf_error *outcome)
{
    if (op->pulling.state != SIDE_RUNNING)
        return;
    op->pulling.state = SIDE_ENDED;
    op->pulling.outcome = *outcome;
}

static void end_push(struct spread_op *op, const gf_error *outcome)
{
    gf_client *client = op->base->client;
    if (op->pushing.state != SIDE_RUNNING)
        return;
    op->pushing.state = SIDE_ENDED;
    op->pushing.outcome = *outcome;
    list_remove(&op->entry);
    own_rounds_note_ended(&op->job->own, own_round_of(op), outcome->code);
    link_each (link, client)
        if (link->round_trip_ms >= LONG_PATH_MS)
            link->alive_until_ms = clock_now_ms() + KEEP_ALIVE_MS;
    if (outcome->code == GF_OK)
        op->job->flying = op->flying;
    else
        end_pull(op, outcome);
    if (--client->pushes_in_flight == 0)
        client->driver.news = true;
}

static void fail_side(struct spread_op *op, const struct side *side, const gf_error *outcome)
{
    (side == &op->pushing ? end_push : end_pull)(op, outcome);
}

static void cancel_ended_sides(struct spread_op *op)
{
    bool has_cancelled = false;
    if ((op->pushing.state == SIDE_RUNNING || op->pushing.in_flight == 0) &&
        (op->pulling.state == SIDE_RUNNING || op->pulling.in_flight == 0))
        return;
    list_each (entry, &op->steps) {
        const struct step *step = list_entry(entry, struct step, entry);
        const struct side *side = side_of(op, step->role);
        if (side->state == SIDE_RUNNING)
            continue;
        has_cancelled = true;
        request_done(step->request, &side->outcome);
    }
    link_each (link, op->base->client)
        if (has_cancelled)
            requests_finalize(link);
}

/* -- Submitting steps -------------------------------------------------------------------------- */

static void step_ended(struct request *request);

/* NULL: the side has failed. */
static struct step *step_new(struct spread_op *op, enum role role, uint32_t index)
{
    struct side *side = side_of(op, role);
    struct step *step = side->state != SIDE_RUNNING ? NULL : calloc(1, sizeof *step);
    gf_error error;
    if (step != NULL) {
        *step = (struct step){.op = op, .role = role, .index = index};
    } else {
        report(&error, GF_CLIENT_NO_MEMORY, "no memory for a request");
        fail_side(op, side, &error);
    }
    return step;
}

/* A step without a request is freed, and its side fails with the error. */
static void step_submit(struct step *step, const gf_error *error)
{
    struct side *side = side_of(step->op, step->role);
    struct request *request = step->request;
    if (request == NULL) {
        fail_side(step->op, side, error);
        free(step);
        return;
    }
    request->ended = step_ended;
    request->owner = step;
    request->is_for_share = true;
    request->begun_ms = step->op->begun_ms;
    request->deadline_ms = side->deadline_ms;
    request->link->owes_goodbye |= step->op->own.exists;
    step->submitted_ms = clock_now_ms();
    side->in_flight++;
    list_append(&step->op->steps, &step->entry);
    request_submit(request);
}

/* args: without gradients, the pull is for one stamp that nobody reads. */
static void submit_pull(struct spread_op *op, enum role role, uint32_t share, gf_pull_args args)
{
    struct step *step = step_new(op, role, share);
    const gf_part part = spread_part(share);
    gf_error error;
    if (step == NULL)
        return;
    if (args.gradients == NULL) {
        step->stamp = (gf_gradient){.node = spread_stamp_node(&op->job->layout, 0),
                                    .data = step->stamp_sum,
                                    .bytes = sizeof step->stamp_sum};
        args.gradients = &step->stamp;
        args.n_gradients = 1;
    }
    args.job = op->job->name;
    args.part = &part;
    args.job_id = op->job->ids[share];
    pull_request_new(op->base->client, &args, (struct pull_options){0}, &step->request, &error);
    if (step->request != NULL && op->own.exists && role != ROLE_BEGUN && role != ROLE_BEFORE)
        pull_set_own_push(step->request, op->own.round, op->own.worker, op->has_conflict);
    op->n_questions += step->request != NULL && (role == ROLE_BEGUN || role == ROLE_BEFORE);
    step_submit(step, &error);
}

static void submit_slices(struct spread_op *op, uint32_t share, uint32_t wave, uint32_t n_waves)
{
    const gf_pull_args args = spread_pull_slices(&op->pull, op->job, share, wave, n_waves);
    if (args.n_gradients > 0)
        submit_pull(op, ROLE_SLICES, share, args);
}

static void submit_stamps(struct spread_op *op, uint32_t share)
{
    submit_pull(op, ROLE_STAMPS, share, spread_pull_stamps(&op->pull, op->job, share));
}

static void ask_all_shares(struct spread_op *op, enum role role, uint64_t round, bool no_wait)
{
    for (uint32_t share = 0; share < op->job->layout.n_shares; share++)
        submit_pull(op, role, share, (gf_pull_args){.round = round, .no_wait = no_wait});
}

static void submit_final(struct spread_op *op, uint32_t share)
{
    struct step *step = step_new(op, ROLE_FINAL, share);
    gf_error error;
    if (step == NULL)
        return;
    op->shares[share].final = op->shares[share].final == FINAL_DUE ? FINAL_SENT : FINAL_SENT_AGAIN;
    spread_push_final(&op->push, op->base->client, op->job, share, &step->request, &error);
    if (step->request != NULL)
        push_report_wait(step->request, spread_job_take_wait(op->job, share));
    step_submit(step, &error);
}

/* A pull follows its piece on one connection, because it may write to the piece's memory. */
static void submit_piece(struct spread_op *op, uint32_t piece)
{
    const struct spread_layout *layout = &op->job->layout;
    const uint32_t share = piece % layout->n_shares, wave = piece / layout->n_shares;
    const bool pulls = op->pull_stage == PULL_WITH_PIECES && op->pushing.outcome.code == GF_OK;
    struct step *step = step_new(op, ROLE_PIECE, piece);
    if (step == NULL)
        return;
    step->request = op->push.pieces[piece];
    op->push.pieces[piece] = NULL;
    step_submit(step, NULL);
    if (pulls)
        submit_slices(op, share, wave, 1);
    if (wave + 1 == layout->n_waves)
        submit_final(op, share);
    if (wave + 1 == layout->n_waves && pulls)
        submit_stamps(op, share);
}

/* -- What comes next --------------------------------------------------------------------------- */

/* On one server, the order of a connection lets a call follow the pushes of earlier rounds. */
static void ask_whether_round_has_begun(struct spread_op *op)
{
    struct spread_job *job = op->job;
    const uint64_t round = op->pushing.state != SIDE_ABSENT    ? op->push.round
                           : op->pull.round != GF_NEWEST_ROUND ? op->pull.round
                                                               : op->own.round;
    uint64_t earliest = round;
    job->open_round = MAX(job->open_round, op->will_be_open);
    if (round <= job->open_round || op->pull_stage == PULL_AWAITS_ROUND ||
        op->pull_stage == PULL_AWAITS_SUMS)
        return;
    list_each (entry, &job->pushes) {
        const uint64_t other = list_entry(entry, struct spread_op, entry)->push.round;
        if (other >= job->open_round)
            earliest = MIN(earliest, other);
    }
    if (earliest == round && op->pushing.state == SIDE_ABSENT)
        return;
    if (earliest == round)
        ask_all_shares(op, ROLE_BEGUN, round, true);
    else
        ask_all_shares(op, ROLE_BEFORE, earliest,
                       op->pushing.state == SIDE_ABSENT && op->pull.no_wait);
    op->will_be_open = earliest == round ? round : earliest + 1;
}

static uint32_t window_of(struct spread_op *op)
{
    const uint64_t now_ms = clock_now_ms();
    uint64_t round_trip_ms = 0;
    link_each (link, op->base->client)
        round_trip_ms = MAX(round_trip_ms, link->round_trip_ms);
    while (op->n_answered < op->n_sent && op->answered_ms[op->n_answered] != 0)
        op->n_answered++;
    while (op->n_old < op->n_answered && op->answered_ms[op->n_old] + 2 * round_trip_ms <= now_ms)
        op->n_old++;
    op->flying = MAX(op->flying, op->n_answered - op->n_old);
    return WINDOW_WAVES * op->job->layout.n_shares + MAX(op->flying, op->job->flying);
}

static void advance_push(struct spread_op *op)
{
    const struct spread_layout *layout = &op->job->layout;
    const uint32_t window = window_of(op);
    while (op->n_sent < MIN(layout->n_pieces, op->n_answered + window))
        submit_piece(op, op->n_sent++);
    for (uint32_t share = 0; share < layout->n_shares; share++)
        if (op->shares[share].final == FINAL_OVERTOOK &&
            op->shares[share].answered == layout->n_waves)
            submit_final(op, share);
    if (op->pushing.in_flight == 0)
        end_push(op, &op->pushing.outcome);
}

/* A round that is over needs no pipeline, and one request keeps a share from retiring it. */
static void ask_for_sums(struct spread_op *op)
{
    const struct spread_layout *layout = &op->job->layout;
    const uint32_t n_waves = op->pull.round < op->job->open_round ? layout->n_waves : 1;
    for (uint32_t share = 0; share < layout->n_shares; share++) {
        submit_stamps(op, share);
        for (uint32_t wave = 0; wave < layout->n_waves; wave += n_waves)
            submit_slices(op, share, wave, n_waves);
    }
}

/* A sum that is out of range may be a spliced one, so the verdict of the stamps comes first. */
static void judge_sums(struct spread_op *op)
{
    gf_error outcome;
    op->job->open_round = MAX(op->job->open_round, op->pull.round + 1);
    if (spread_pull_judge(&op->pull, op->job, &outcome) == GF_OK)
        outcome = op->pulling.outcome;
    if (outcome.code == GF_OK)
        spread_pull_finish(&op->pull, op->job);
    end_pull(op, &outcome);
}

static void advance_pull(struct spread_op *op)
{
    if (op->pulling.in_flight > 0)
        return;
    if (op->pull_stage == PULL_WITH_PIECES || op->pull_stage == PULL_AWAITS_SUMS) {
        judge_sums(op);
    } else if (op->pull.round == GF_NEWEST_ROUND) {
        op->pull_stage = PULL_AWAITS_ROUND;
        ask_all_shares(op, ROLE_NEWEST, GF_NEWEST_ROUND, op->pull.no_wait);
    } else {
        if (op->pull_stage == PULL_AWAITS_ROUND)
            op->job->open_round = MAX(op->job->open_round, op->pull.round + 1);
        op->pull_stage = PULL_AWAITS_SUMS;
        ask_for_sums(op);
    }
}

static void fail_both(struct spread_op *op, const gf_error *outcome)
{
    end_push(op, outcome);
    end_pull(op, outcome);
}

static void advance_sides(struct spread_op *op)
{
    gf_error closed;
    if (op->base->client->is_shut_down) {
        report(&closed, GF_CLIENT_CANCELLED, "the handle was closed");
        fail_both(op, &closed);
    }
    if (both_sides_are_over(op) || op->n_questions > 0)
        return;
    ask_whether_round_has_begun(op);
    if (op->n_questions > 0)
        return;
    if (op->pushing.state == SIDE_RUNNING)
        advance_push(op);
    if (op->pushing.state != SIDE_RUNNING && op->pulling.state == SIDE_RUNNING)
        advance_pull(op);
}

/* Cancelling one side also delivers the outcomes that wait for the other side, which can let that
 * go on or fail. The operation may be freed when this function returns. */
static void advance(struct spread_op *op)
{
    op->must_advance = true;
    if (op->is_advancing)
        return;
    op->is_advancing = true;
    while (op->must_advance) {
        op->must_advance = false;
        advance_sides(op);
        cancel_ended_sides(op);
    }
    op->is_advancing = false;
    if (both_sides_are_over(op))
        op_complete(op->base);
}

/* -- Answers ----------------------------------------------------------------------------------- */

static void note_refusal(struct spread_op *op, const gf_error *outcome)
{
    if (op->pushing.outcome.code != GF_OK)
        return;
    op->pushing.outcome = *outcome;
    if (outcome->code == GF_CONFLICT) /* the server's words are about a piece */
        report(&op->pushing.outcome, GF_CONFLICT,
               "cannot push to job '%.200s' as worker %" PRIu32 ": round %" PRIu64
               " has a different push of this worker, or a part of one. Pull that round to go on. "
               "If an unfinished run has left this job, delete the job or take a different name",
               op->job->name, op->push.worker, op->push.round);
}

/* These functions return false if the outcome ends the side. */

static bool take_piece(struct spread_op *op, const struct step *step, const gf_error *outcome)
{
    gf_push_result result;
    push_result(step->request, &result);
    op->answered_ms[step->index] = clock_now_ms();
    op->shares[step->index % op->job->layout.n_shares].answered++;
    op->has_new_piece |= result.verdict == GF_ACCEPTED;
    if (outcome->code != GF_CONFLICT && outcome->code != GF_STALE_ROUND)
        return outcome->code == GF_OK;
    note_refusal(op, outcome);
    return true;
}

/* Only the pieces decide whether the push counts. A piece that a busy server has made the library
 * repeat comes after the final push. */
static bool take_final(struct spread_op *op, const struct step *step, const gf_error *outcome)
{
    struct share_progress *share = &op->shares[step->index];
    if (outcome->code == GF_INVALID_ARGUMENT && share->final == FINAL_SENT) {
        share->final = FINAL_OVERTOOK;
        return true;
    }
    return outcome->code == GF_OK || outcome->code == GF_CONFLICT ||
           outcome->code == GF_STALE_ROUND;
}

static bool take_newest(struct spread_op *op, const struct step *step, const gf_error *outcome)
{
    gf_pull_result result;
    if (outcome->code != GF_OK)
        return false;
    pull_take_result(step->request, &result);
    op->pull.round = MIN(op->pull.round, result.round);
    return true;
}

static bool take_begun(struct spread_op *op, gf_error *outcome)
{
    const gf_code code = outcome->code;
    if (code == GF_FUTURE_ROUND) /* the server's words are about a pull */
        report(outcome, code,
               "cannot push to job '%.200s' as worker %" PRIu32 ": round %" PRIu64
               " has not begun. Pull the round before it first",
               op->job->name, op->push.worker, op->push.round);
    return code == GF_OK || code == GF_NOT_FOUND ||
           (code == GF_DEADLINE_EXCEEDED && clock_now_ms() < op->pushing.deadline_ms);
}

static bool take_answer(struct spread_op *op, const struct step *step, gf_error *outcome)
{
    const gf_code code = outcome->code;
    switch (step->role) {
    case ROLE_BEGUN:
        return take_begun(op, outcome);
    case ROLE_BEFORE:
        return code == GF_OK || code == GF_NOT_FOUND;
    case ROLE_PIECE:
        return take_piece(op, step, outcome);
    case ROLE_FINAL:
        return take_final(op, step, outcome);
    case ROLE_NEWEST:
        return take_newest(op, step, outcome);
    case ROLE_SLICES:
        if (code == GF_OUT_OF_RANGE)
            op->pulling.outcome = *outcome;
        return code == GF_OK || code == GF_OUT_OF_RANGE;
    case ROLE_STAMPS:
        break;
    }
    return code == GF_OK;
}

static void step_ended(struct request *request)
{
    struct step *step = request->owner;
    struct spread_op *op = step->op;
    struct side *side = side_of(op, step->role);
    list_remove(&step->entry);
    side->in_flight--;
    const bool waits_only_for_server =
        step->role == ROLE_BEGUN || step->role == ROLE_PIECE || step->role == ROLE_FINAL;
    if (waits_only_for_server && side->state == SIDE_RUNNING)
        spread_job_note_wait(op->job, step->index % op->job->layout.n_shares, step->submitted_ms);
    if (step->role == ROLE_SLICES && op->pull.view == NULL)
        op->has_written |= pull_has_written(request);
    if (side->state == SIDE_RUNNING && !take_answer(op, step, &request->outcome))
        fail_side(op, side, &request->outcome);
    op->n_questions -= step->role == ROLE_BEGUN || step->role == ROLE_BEFORE;
    request_free(request);
    free(step);
    advance(op);
}

/* -- The operation ----------------------------------------------------------------------------- */

static void spread_op_start(gf_op *base)
{
    struct spread_op *op = base->planned;
    struct spread_job *job = op->job;
    if (op->pushing.state != SIDE_ABSENT) {
        base->client->pushes_in_flight++;
        list_append(&job->pushes, &op->entry);
        job->own.submitted = own_round_of(op);
    }
    op->own = job->own.submitted;
    op->has_conflict = atomic_load(&job->after_conflict) == op->own.round + 1;
    advance(op);
}

static void spread_op_cancel(gf_op *base, const gf_error *reason)
{
    fail_both(base->planned, reason);
    advance(base->planned);
}

static gf_code spread_op_outcome(const gf_op *base, gf_error *error)
{
    const struct spread_op *op = base->planned;
    if (op->pushing.outcome.code == GF_CONFLICT)
        atomic_store(&op->job->after_conflict, op->push.round + 1);
    const struct side *side = op->pushing.outcome.code != GF_OK ? &op->pushing : &op->pulling;
    const gf_code code = report_copy(error, &side->outcome);
    if (code != GF_OK && op->has_written)
        pull_report_written(error);
    return code;
}

static bool spread_op_push_result(const gf_op *base, gf_push_result *result)
{
    const struct spread_op *op = base->planned;
    if (op->pushing.state == SIDE_ABSENT || op->pushing.outcome.code != GF_OK)
        return false;
    *result = (gf_push_result){.verdict = op->has_new_piece ? GF_ACCEPTED : GF_DUPLICATE,
                               .ignored = op->push.ignored,
                               .round = op->push.round};
    return true;
}

static bool spread_op_pull_result(gf_op *base, gf_pull_result *result)
{
    struct spread_op *op = base->planned;
    if (op->pulling.state == SIDE_ABSENT || op->pulling.outcome.code != GF_OK)
        return false;
    *result =
        (gf_pull_result){.round = op->pull.round, .state = GF_ROUND_CLOSED, .view = op->pull.view};
    op->pull.view = NULL;
    return true;
}

static void spread_op_free(gf_op *base)
{
    struct spread_op *op = base->planned;
    spread_push_free(&op->push, op->job);
    spread_pull_free(&op->pull);
    spread_job_release(op->job);
    free(op->answered_ms);
    free(op);
}

static const struct op_plan spread_plan = {.start = spread_op_start,
                                           .cancel = spread_op_cancel,
                                           .outcome = spread_op_outcome,
                                           .push_result = spread_op_push_result,
                                           .pull_result = spread_op_pull_result,
                                           .free = spread_op_free};

static gf_code side_begin(struct spread_op *op, struct side *side, uint64_t job_id,
                          uint32_t timeout_ms, gf_error *error)
{
    side->state = SIDE_RUNNING;
    side->deadline_ms = clock_after(op->begun_ms, client_timeout_ms(op->base->client, timeout_ms));
    return spread_job_check_id(op->job, job_id, error);
}

gf_code spread_op_init(gf_op *base, struct spread_job *job, const gf_push_args *push,
                       const gf_pull_args *pull, gf_error *error)
{
    struct spread_op *op = calloc(1, sizeof *op);
    uint64_t *answered_ms = calloc(job->layout.n_pieces, sizeof *answered_ms);
    if (op == NULL || answered_ms == NULL) {
        free(op);
        free(answered_ms);
        spread_job_release(job);
        return report(error, GF_CLIENT_NO_MEMORY, "no memory for an operation");
    }
    base->plan = &spread_plan;
    base->planned = op;
    op->base = base;
    op->job = job;
    op->answered_ms = answered_ms;
    op->begun_ms = clock_now_ms();
    if (push != NULL && pull != NULL && push->round == pull->round && !pull->no_wait)
        op->pull_stage = PULL_WITH_PIECES;
    list_init(&op->steps);
    gf_code code = GF_OK;
    if (push != NULL)
        code = side_begin(op, &op->pushing, push->job_id, push->timeout_ms, error);
    if (pull != NULL && code == GF_OK)
        code = side_begin(op, &op->pulling, pull->job_id, pull->timeout_ms, error);
    if (push != NULL && code == GF_OK)
        code = spread_push_init(&op->push, base->client, job, push, error);
    if (pull != NULL && code == GF_OK)
        code = spread_pull_init(&op->pull, job, pull, error);
    return code;
}

static bool is_pushing(gf_client *client, const struct spread_job *job, uint64_t round)
{
    bool has_push = false;
    pthread_mutex_lock(&client->lock);
    list_each (entry, &job->pushes)
        has_push |= list_entry(entry, struct spread_op, entry)->push.round <= round;
    pthread_mutex_unlock(&client->lock);
    return has_push;
}

gf_code spread_op_await_pushes(gf_client *client, const struct spread_job *job, uint64_t round,
                               uint32_t timeout_ms, gf_error *error)
{
    const uint64_t until_ms = clock_after(clock_now_ms(), client_timeout_ms(client, timeout_ms));
    while (is_pushing(client, job, round)) {
        if (clock_now_ms() >= until_ms)
            return report(error, GF_DEADLINE_EXCEEDED,
                          "an earlier push of this client to job '%.200s' has not ended in time",
                          job->name);
        if (!op_pause(client, AWAIT_PUSHES_MS))
            return report(error, GF_CLIENT_CANCELLED, "the call was interrupted");
    }
    return GF_OK;
}
