#include "lib/held_op.h"

#include <inttypes.h>
#include <stdlib.h>
#include <sys/param.h>

#include "lib/held_pull.h"
#include "lib/held_push.h"
#include "lib/own_pushes.h"
#include "lib/pull.h"
#include "lib/push.h"
#include "link/clock.h"
#include "link/report.h"
#include "link/request_queue.h"

struct held_op {
    gf_op *base;
    struct spread_job *job;
    uint32_t n;
    unsigned in_flight, pushes_in_flight;
    uint64_t started_ms;
    struct copies *copies; /* of the push, until it has ended */
    struct held_pull pull;
    gf_push_result pushed;
    gf_pull_result pulled;
    gf_op shares[]; /* never submitted: each owns a share's requests, and is shown to the watcher */
};

/* -- The end -- */

static bool may_have_counted(gf_code code)
{
    return code == GF_OK || code == GF_DEADLINE_EXCEEDED || code == GF_CLIENT_CANCELLED;
}

/* Reports any other error before GF_CONFLICT, which programs take to mean that the step counted. */
static gf_error join_pushes(struct held_op *op)
{
    gf_error outcome = {};
    bool may_be_partial = false;
    op->pushed = (gf_push_result){.verdict = GF_DUPLICATE, .round = UINT64_MAX};
    for (const gf_op *share = op->shares; share < op->shares + op->n; share++) {
        gf_push_result result;
        push_result(share->push, &result);
        op->pushed.round = MIN(op->pushed.round, result.round);
        if (result.verdict == GF_ACCEPTED)
            op->pushed.verdict = GF_ACCEPTED;
        const gf_code code = share->push->outcome.code;
        may_be_partial |= may_have_counted(code);
        if (code != GF_OK && (outcome.code == GF_OK || outcome.code == GF_CONFLICT))
            outcome = share->push->outcome;
    }
    if (outcome.code == GF_OK || !may_be_partial)
        return outcome;
    const gf_error plain = outcome;
    const bool can_be_completed =
        plain.code == GF_RESOURCE_EXHAUSTED || may_have_counted(plain.code);
    if (can_be_completed) /* the message leaves room for what pull_report_written() appends */
        report(&outcome, plain.code,
               "%.270s. It may have counted on only some servers, and a repetition completes it. "
               "Unless this client repeats it next, use the sequence %" PRIu64,
               plain.message, push_message(op->shares->push)->sequence);
    else
        report(&outcome, plain.code, "%.420s. It may have counted on only some servers",
               plain.message);
    return outcome;
}

static gf_error join_pulls(struct held_op *op)
{
    gf_error outcome;
    for (const gf_op *share = op->shares; share < op->shares + op->n; share++)
        if (share->pull->outcome.code != GF_OK)
            return share->pull->outcome;
    held_pull_finish(&op->pull, &op->job->layout, &outcome);
    return outcome;
}

static void finish(struct held_op *op)
{
    const bool has_push = op->shares->push != nullptr, has_pull = op->shares->pull != nullptr;
    const gf_error of_push = has_push ? join_pushes(op) : (gf_error){};
    const gf_error of_pull = has_pull && of_push.code == GF_OK ? join_pulls(op) : of_push;
    op->pulled = (gf_pull_result){.round = UINT64_MAX, .state = GF_ROUND_CLOSED, .is_version = 1};
    for (gf_op *share = op->shares; share < op->shares + op->n; share++) {
        if (has_push)
            share->push->outcome = of_push;
        if (has_pull) {
            share->pull->outcome = of_pull;
            op->pulled.round = MIN(op->pulled.round, pull_round(share->pull));
        }
        own_pushes_watcher.ended(share);
    }
    held_push_keep_copies(op->base->client, op->copies); /* after ended(), which reads them */
    op->copies = nullptr;
    op_complete(op->base);
}

static void request_ended(struct request *request)
{
    gf_op *share = request->owner;
    struct held_op *op = share->planned;
    if (request->outcome.code == GF_OK)
        spread_job_note_wait(op->job, (uint32_t)(share - op->shares), op->started_ms);
    if (request == share->push) {
        own_pushes_watcher.push_ended(share);
        if (request->outcome.code != GF_OK && share->pull != nullptr)
            request_done(share->pull, &request->outcome);
        if (--op->pushes_in_flight == 0 && --share->client->pushes_in_flight == 0)
            share->client->driver.news = true;
    }
    if (--op->in_flight == 0)
        finish(op);
}

/* -- The operation -- */

static void submit(gf_op *share, struct request *request)
{
    if (request == nullptr)
        return;
    request->ended = request_ended;
    request->owner = share;
    request_submit(request);
}

static void held_op_start(gf_op *base)
{
    struct held_op *op = base->planned;
    op->pushes_in_flight = op->shares->push != nullptr ? op->n : 0;
    op->in_flight = op->pushes_in_flight + (op->shares->pull != nullptr ? op->n : 0);
    base->client->pushes_in_flight += op->pushes_in_flight > 0;
    op->started_ms = clock_now_ms();
    for (gf_op *share = op->shares; share < op->shares + op->n; share++) {
        own_pushes_watcher.begin(share, false, nullptr); /* only a numbered round can fail */
        if (share->push != nullptr)
            push_report_wait(share->push,
                             spread_job_take_wait(op->job, (uint32_t)(share - op->shares)));
        submit(share, share->push);
        submit(share, share->pull);
    }
}

static void held_op_cancel(gf_op *base, const gf_error *reason)
{
    struct held_op *op = base->planned;
    gf_client *client = base->client;
    for (gf_op *share = op->shares; share < op->shares + op->n; share++) {
        if (share->push != nullptr)
            request_done(share->push, reason);
        if (share->pull != nullptr)
            request_done(share->pull, reason);
    }
    link_each (link, client)
        requests_finalize(link);
}

static gf_code held_op_outcome(const gf_op *base, gf_error *error)
{
    struct held_op *op = base->planned;
    gf_code code = report_ok(error);
    bool has_written = false;
    for (gf_op *share = op->shares; share < op->shares + op->n; share++) {
        own_pushes_watcher.outcome_read(share);
        if (code == GF_OK && share->push != nullptr)
            code = report_copy(error, &share->push->outcome);
        if (code == GF_OK && share->pull != nullptr)
            code = report_copy(error, &share->pull->outcome);
        has_written |= share->pull != nullptr && pull_has_written(share->pull);
    }
    if (code != GF_OK && has_written && op->pull.view == nullptr && op->pull.has_slices)
        pull_report_written(error);
    return code;
}

static bool held_op_push_result(const gf_op *base, gf_push_result *result)
{
    const struct held_op *op = base->planned;
    if (op->shares->push == nullptr || op->shares->push->outcome.code != GF_OK)
        return false;
    *result = op->pushed;
    return true;
}

static bool held_op_pull_result(gf_op *base, gf_pull_result *result)
{
    struct held_op *op = base->planned;
    if (op->shares->pull == nullptr || op->shares->pull->outcome.code != GF_OK)
        return false;
    *result = op->pulled;
    result->view = op->pull.view;
    op->pull.view = nullptr;
    return true;
}

static void held_op_free(gf_op *base)
{
    struct held_op *op = base->planned;
    for (gf_op *share = op->shares; share < op->shares + op->n; share++) {
        own_pushes_watcher.free(share);
        request_free(share->push);
        request_free(share->pull);
    }
    held_pull_free(&op->pull);
    spread_job_release(op->job);
    free(op->copies);
    free(op);
}

static const struct op_plan held_plan = {.start = held_op_start,
                                         .cancel = held_op_cancel,
                                         .outcome = held_op_outcome,
                                         .push_result = held_op_push_result,
                                         .pull_result = held_op_pull_result,
                                         .free = held_op_free};

gf_code held_op_init(gf_op *base, struct spread_job *job, const gf_push_args *push,
                     const gf_pull_args *pull, gf_error *error)
{
    const uint32_t n = job->layout.n_shares;
    struct held_op *op = calloc(1, sizeof *op + n * sizeof *op->shares);
    if (op == nullptr) {
        spread_job_release(job);
        return report(error, GF_CLIENT_NO_MEMORY, "no memory for an operation");
    }
    *op = (struct held_op){.base = base, .job = job, .n = n};
    base->plan = &held_plan;
    base->planned = op;
    struct request *pushes[SERVERS_MAX] = {}, *pulls[SERVERS_MAX] = {};
    gf_code code = spread_job_check_id(job, push != nullptr ? push->job_id : 0, error);
    if (code == GF_OK)
        code = spread_job_check_id(job, pull != nullptr ? pull->job_id : 0, error);
    if (code == GF_OK && push != nullptr)
        code = held_push_new(base->client, job, push, pushes, &op->copies, error);
    if (code == GF_OK && pull != nullptr)
        code = held_pull_init(&op->pull, base->client, job, pull, pulls, error);
    for (uint32_t i = 0; i < n; i++)
        op->shares[i] =
            (gf_op){.client = base->client, .push = pushes[i], .pull = pulls[i], .planned = op};
    return code;
}
