#include "core/elastic/scheduler.h"

#include <stdlib.h>

#include "core/rounds/memory.h"
#include "core/rounds/partial_sums.h"

/* All times in this file are in microseconds. Those without a unit in their name are relative to
 * now. */
enum {
    SLACK_US = 20 * 1000,     /* allows for jitter of the operating system and the network */
    UNKNOWN_US = 1000 * 1000, /* the guess for a time that no worker has measured */
    DOUBLINGS_MAX = 6,        /* limit of the exponential backoff of an assignment's timeout */
    SMALL_ASSIGNMENTS = 8,    /* a worker gets at most about so many assignments of a step */
    SIMILAR_LINKS = 4,        /* the times of pushes on equal links differ by up to this factor */
    LARGE_BYTES = 1 << 20,    /* pushing such a gradient costs milliseconds of CPU time */
    PUSHES_IN_ASSIGNMENT = 8  /* the least compute time of a shortened assignment, in push times */
};
#define NEVER_US (UINT64_C(1) << 62)

static uint64_t us_until(const struct scheduler *d, uint64_t at_ms)
{
    return left_of(at_ms, d->now_ms) * 1000;
}

static uint64_t us_since(const struct scheduler *d, uint64_t at_ms)
{
    return left_of(d->now_ms, at_ms) * 1000;
}

/* A time, with the margin by which a different time must be longer to be clearly longer. */
static uint64_t with_margin(uint64_t us)
{
    return us + us * 3 / 10 + SLACK_US;
}

static uint64_t first_known(uint64_t first, uint64_t second)
{
    return first != 0 ? first : second;
}

/* -- The parts of workers that prefetch -- */

/* A worker that replays old steps, or is frozen, would leave its part to the others. */
static bool has_part(const struct worker_status *worker, const struct worker_status *owner)
{
    return worker->step + 1 >= owner->step || worker == owner;
}

static bool is_prefetching(struct worker_status *const *workers, size_t n_workers)
{
    for (size_t w = 0; w < n_workers; w++)
        if (workers[w]->load_us > 0)
            return true;
    return false;
}

/* Each part is what its worker computes in the shortest time in which all can compute the step. So
 * a small change of a pace rarely moves a part. A worker of unknown pace counts as the slowest. */
struct assignment scheduler_part(struct worker_status *const *workers, size_t n_workers,
                                 const struct worker_status *owner, uint32_t microbatches)
{
    if (!is_prefetching(workers, n_workers))
        return (struct assignment){0};
    uint64_t slowest_us = 1;
    for (size_t w = 0; w < n_workers; w++)
        if (has_part(workers[w], owner))
            slowest_us = most(slowest_us, workers[w]->pace_us);
    uint64_t low_us = 0, step_us = slowest_us * microbatches;
    while (low_us < step_us) {
        const uint64_t middle_us = low_us + (step_us - low_us) / 2;
        uint64_t count = 0;
        for (size_t w = 0; w < n_workers && count < microbatches; w++)
            if (has_part(workers[w], owner))
                count += middle_us / first_known(workers[w]->pace_us, slowest_us);
        if (count >= microbatches)
            step_us = middle_us;
        else
            low_us = middle_us + 1;
    }
    uint64_t first = 0;
    for (size_t w = 0; w < n_workers && workers[w] != owner; w++)
        if (has_part(workers[w], owner))
            first += step_us / first_known(workers[w]->pace_us, slowest_us);
    first = least(first, microbatches);
    const uint64_t count = step_us / first_known(owner->pace_us, slowest_us);
    return (struct assignment){(uint32_t)first, (uint32_t)least(count, microbatches - first)};
}

/* -- Assignments -- */

bool scheduler_needs_assignment(const struct scheduler *d, struct assignment assignment)
{
    const struct pushed_assignment *pushed =
        pushed_assignment_find(d->pushed, d->n_pushed, assignment);
    if (d->microbatches == 0)
        return false;
    if (pushed == NULL)
        return true;
    /* The first chunk that arrives fixes the bounds. A sum with other bounds would be refused. */
    return assignments_equal(pushed->assignment, assignment) && pushed->missing_chunks > 0;
}

static int compare_held(const void *left, const void *right)
{
    const struct held_assignment *a = left, *b = right;
    return (a->assignment.first > b->assignment.first) -
           (a->assignment.first < b->assignment.first);
}

/* Who does what in the step. */
struct scan {
    const struct held_assignment *held; /* ascending */
    size_t n_held;
    /* The first assignment with missing chunks and no assignee; else empty. */
    struct assignment orphan;
    struct assignment own; /* the asker's part; the whole step if no worker prefetches */
    /* The first run of free micro-batches in `own`; else the last run outside of it; else empty. */
    struct assignment gap;
    bool is_gap_own;
    uint32_t n_free;    /* micro-batches that are neither held nor pushed */
    unsigned n_senders; /* workers that are sending */
};

static void scan_gap(struct scan *scan, uint32_t begin, uint32_t end)
{
    if (begin >= end)
        return;
    scan->n_free += end - begin;
    if (scan->is_gap_own)
        return;
    const uint32_t own_begin = (uint32_t)most(begin, scan->own.first);
    const uint32_t own_end = (uint32_t)least(end, scan->own.first + scan->own.microbatches);
    scan->is_gap_own = own_begin < own_end;
    scan->gap = scan->is_gap_own ? (struct assignment){own_begin, own_end - own_begin}
                                 : (struct assignment){begin, end - begin};
}

static struct scan scan_step(const struct scheduler *d, const struct worker_status *asker)
{
    struct scan scan = {.held = d->scratch, .own = {0, d->microbatches}};
    if (is_prefetching(d->workers, d->n_workers))
        scan.own = scheduler_part(d->workers, d->n_workers, asker, d->microbatches);
    for (size_t w = 0; w < d->n_workers; w++) {
        const struct worker_status *worker = d->workers[w];
        scan.n_senders += worker->is_sending;
        for (unsigned i = 0; worker->step == d->step && i < worker->n_assignments; i++)
            if (scheduler_needs_assignment(d, worker->assignments[i]))
                d->scratch[scan.n_held++] =
                    (struct held_assignment){worker->assignments[i], worker};
    }
    qsort(d->scratch, scan.n_held, sizeof *d->scratch, compare_held);
    uint32_t end = 0; /* the scan has covered all micro-batches below this one */
    for (size_t h = 0, p = 0; h < scan.n_held || p < d->n_pushed;) {
        const bool is_held =
            p == d->n_pushed ||
            (h < scan.n_held && scan.held[h].assignment.first <= d->pushed[p].assignment.first);
        const bool is_incomplete = !is_held && d->pushed[p].missing_chunks > 0;
        const struct assignment assignment =
            is_held ? scan.held[h++].assignment : d->pushed[p++].assignment;
        scan_gap(&scan, end, assignment.first);
        /* A held assignment comes first in this merge, so its pushed twin lies below `end`. */
        if (is_incomplete && assignment.first >= end && scan.orphan.microbatches == 0)
            scan.orphan = assignment;
        end = (uint32_t)most(end, assignment.first + assignment.microbatches);
    }
    scan_gap(&scan, end, d->microbatches);
    return scan;
}

/* -- When a worker would have pushed more micro-batches -- */

struct forecast {
    uint64_t start;     /* when the worker can begin to compute */
    uint64_t link_free; /* when the worker can begin to send */
    uint64_t microbatch_us;
    uint64_t push_us;
};

/* When the worker's next claim is due. */
static uint64_t claim_due_ms(const struct worker_status *worker)
{
    return worker->heard_ms + worker->quiet_ms + worker->long_path_ms;
}

/* Has this worker not yet learned that the step before has ended? */
static bool is_in_step_before(const struct scheduler *d, const struct worker_status *worker)
{
    return worker->step + 1 == d->step;
}

/* Has this worker asked for work in the step, and got none so far? */
static bool waits_for_work(const struct scheduler *d, const struct worker_status *worker)
{
    return worker->is_waiting && !is_in_step_before(d, worker);
}

/* A worker that is overdue by some time is expected to need that time again. So a short delay
 * changes little, and the schedule soon ignores a frozen worker. */
static struct forecast forecast_of(const struct scheduler *d, const struct worker_status *worker,
                                   const struct worker_status *asker)
{
    const uint64_t late_us = worker == asker ? 0 : us_since(d, claim_due_ms(worker));
    const bool is_behind = is_in_step_before(d, worker);
    /* The time of a push includes the traffic of the other workers, which changes in each step. */
    const bool has_similar_link =
        worker->push_ms / SIMILAR_LINKS <= asker->push_ms &&
        (asker->push_ms / SIMILAR_LINKS <= worker->push_ms || worker->push_ms == 0);
    struct forecast forecast = {
        .start = us_until(d, worker->ready_ms) + late_us +
                 (is_behind ? UINT64_C(1000) * worker->pause_ms : 0),
        /* The step before has its mean, so its pushes have ended sooner than the worker expected. */
        .link_free = is_behind ? 0 : us_until(d, worker->link_free_ms),
        .microbatch_us =
            first_known(worker->microbatch_us, first_known(asker->microbatch_us, UNKNOWN_US)),
        .push_us = UINT64_C(1000) *
                   (has_similar_link || asker->push_ms == 0 ? asker->push_ms : worker->push_ms)};
    if (worker->is_computing) /* the push of its current assignment takes the link first */
        forecast.link_free = most(forecast.link_free, forecast.start) + forecast.push_us;
    return forecast;
}

static uint64_t forecast_end(const struct forecast *f, uint32_t microbatches)
{
    return most(f->start + microbatches * f->microbatch_us, f->link_free) + f->push_us;
}

/* The number of micro-batches that the worker can push until `end`. */
static uint64_t forecast_count(const struct forecast *f, uint64_t end)
{
    return end < forecast_end(f, 1) ? 0 : (end - f->push_us - f->start) / f->microbatch_us;
}

/* Will this other worker ask for work in the step? One that has not learned of the end of the step
 * before is included. */
static bool is_expected(const struct scheduler *d, const struct worker_status *worker,
                        const struct worker_status *asker)
{
    const bool ends_step_before = is_in_step_before(d, worker) && !worker->is_computing;
    const bool is_near = worker->step == d->step || ends_step_before;
    return worker != asker && !worker->is_idle && is_near;
}

/* -- Orphaned and free micro-batches -- */

/* An orphan cannot be divided, so a slow worker would hold the whole step with it. A worker that
 * waits is not counted on: it has been asked, and may leave the orphan to the asker in turn. */
static bool has_better_computer(const struct scheduler *d, const struct worker_status *asker,
                                uint32_t microbatches)
{
    const struct forecast own = forecast_of(d, asker, asker);
    for (size_t w = 0; w < d->n_workers; w++) {
        const struct worker_status *other = d->workers[w];
        const struct forecast f = forecast_of(d, other, asker);
        if (is_expected(d, other, asker) && !waits_for_work(d, other) &&
            with_margin(forecast_end(&f, microbatches)) < forecast_end(&own, microbatches))
            return true;
    }
    return false;
}

/* The most micro-batches that the asker can take without making the step end later than it must.
 * with_waiting: the other workers that wait take their part, too. */
static uint32_t fair_count(const struct scheduler *d, const struct worker_status *asker,
                           const struct scan *scan, bool with_waiting)
{
    const uint32_t n_free = scan->n_free;
    struct forecast own = forecast_of(d, asker, asker);
    if (!scan->is_gap_own)
        own.start += asker->load_us;
    uint32_t low = 0, high = n_free;
    while (low < high) {
        const uint32_t count = high - (high - low) / 2;
        const uint64_t end = forecast_end(&own, count);
        uint64_t sooner = forecast_count(&own, end - 1); /* what all can push before `end` */
        for (size_t w = 0; w < d->n_workers; w++) {
            const struct worker_status *other = d->workers[w];
            if (!is_expected(d, other, asker) || (waits_for_work(d, other) && !with_waiting))
                continue;
            const struct forecast f = forecast_of(d, other, asker);
            sooner += forecast_count(&f, end - 1);
        }
        if (sooner < n_free)
            low = count;
        else
            high = count - 1;
    }
    return low;
}

static uint64_t divided_up(uint64_t a, uint64_t b)
{
    return (a + b - 1) / b;
}

/* Small assignments lose little work in a crash, and limit the effect of a wrong speed estimate.
 * But each assignment costs one more push. */
static uint32_t assignment_size(const struct scheduler *d, const struct worker_status *asker,
                                uint32_t count)
{
    uint64_t n_workers = 1;
    for (size_t w = 0; w < d->n_workers; w++)
        n_workers += is_expected(d, d->workers[w], asker);
    if (asker->wants_whole_step && n_workers == 1) /* the server then needs no accumulators */
        return count;
    if (asker->microbatch_us == 0) /* a worker of unknown speed could hold up the step for long */
        return 1;
    if (d->saves_traffic) /* on a slow link, a second push costs more than a wrong estimate */
        return count;
    if (asker->wants_one_assignment)
        return count;
    if (asker->long_path_ms > 0) /* each further assignment would cost a round trip */
        return count;
    const uint64_t push_us = UINT64_C(1000) * asker->push_ms;
    uint64_t size = divided_up(d->microbatches, SMALL_ASSIGNMENTS * n_workers);
    /* A push is free only if it is small, and ends within the next micro-batch. */
    if (asker->mean_bytes >= LARGE_BYTES || push_us > asker->microbatch_us)
        size = most(size, divided_up(PUSHES_IN_ASSIGNMENT * push_us, asker->microbatch_us));
    return count < 2 * size ? count : (uint32_t)size;
}

/* The asker never leaves all work to other waiting workers, because they could do the same. */
static uint32_t free_count(const struct scheduler *d, const struct worker_status *asker,
                           const struct scan *scan)
{
    uint32_t count = fair_count(d, asker, scan, true);
    /* The other workers would first have to load what the asker has prefetched. */
    if (scan->is_gap_own && asker->load_us > 0)
        count = (uint32_t)most(count, 1);
    /* A worker without a measured speed would never get one if it got no work. */
    if (count == 0 && (asker->microbatch_us == 0 || fair_count(d, asker, scan, false) > 0))
        count = 1;
    return count == 0 ? 0
                      : (uint32_t)least(assignment_size(d, asker, count), scan->gap.microbatches);
}

/* The asker has left work to other workers. Returns when the first of them is late. */
static uint64_t first_lateness(const struct scheduler *d, const struct worker_status *asker)
{
    uint64_t first = NEVER_US;
    for (size_t w = 0; w < d->n_workers; w++)
        if (is_expected(d, d->workers[w], asker) && !waits_for_work(d, d->workers[w]))
            first = least(first, us_until(d, claim_due_ms(d->workers[w])));
    return most(first, SLACK_US / 2);
}

/* -- Speculative execution -- */

/* A straggler's work, which the asker could execute speculatively. */
struct backup {
    const struct worker_status *assignee;
    uint32_t microbatches;
    bool is_computed;   /* the assignee only has to send it */
    unsigned doublings; /* of the timeout: one for each earlier reassignment */
};

/* Returns when the asker should begin the work, too, unless the assignee reports progress. */
static uint64_t reassignment_time(const struct scheduler *d, const struct scan *scan,
                                  const struct worker_status *asker, struct backup backup)
{
    const struct worker_status *assignee = backup.assignee;
    const uint64_t microbatch_us =
        first_known(asker->microbatch_us, first_known(assignee->microbatch_us, UNKNOWN_US));
    const uint64_t push_us =
        first_known(UINT64_C(1000) * first_known(asker->push_ms, assignee->push_ms), UNKNOWN_US);
    /* All senders may share one link. A further push would then slow each of them. */
    const uint64_t link_us = push_us * (scan->n_senders + 1 - asker->is_sending);
    const uint64_t computing_us = asker->load_us + backup.microbatches * microbatch_us;
    const uint64_t own_us = most(computing_us, us_until(d, asker->link_free_ms)) + link_us;

    /* The more a reassignment costs, the longer the timeout. The timeout doubles each time, or else
     * all idle workers would soon duplicate a micro-batch that is merely slow. */
    const uint64_t quiet_us = first_known(UINT64_C(1000) * assignee->quiet_ms, microbatch_us);
    uint64_t timeout_us = quiet_us * 3 / 2 + SLACK_US + left_of(own_us, microbatch_us) / 2;
    /* A sender reports often, but on a slow link its reports wait behind its push. The asker cannot
     * interrupt a micro-batch, so a needless one would make it late for the next step. */
    if (backup.is_computed)
        timeout_us = most(timeout_us, microbatch_us);
    timeout_us += UINT64_C(1000) * assignee->long_path_ms;
    /* The assignee may be waiting for its data. A new worker does not know that time yet. */
    timeout_us += first_known(assignee->load_us, asker->load_us);
    const uint64_t unresponsive = left_of(timeout_us << least(backup.doublings, DOUBLINGS_MAX),
                                          us_since(d, assignee->heard_ms));
    if (!backup.is_computed) { /* a much faster asker need not wait for the timeout */
        const bool is_sooner = asker->microbatch_us != 0 &&
                               with_margin(own_us) < us_until(d, assignee->ready_ms) + push_us;
        return is_sooner ? 0 : unresponsive;
    }
    /* A sender's first estimates are rough, so it gets the time that the asker would need. */
    const uint64_t needed_us = with_margin(own_us);
    const uint64_t watched = left_of(needed_us, us_since(d, assignee->sending_since_ms));
    const uint64_t usual_us = most(watched + needed_us, SIMILAR_LINKS * push_us);
    const bool is_slow = assignee->is_sending && usual_us < us_until(d, assignee->link_free_ms);
    return is_slow ? least(watched, unresponsive) : unresponsive;
}

/* Returns when all n assignees in `held` count as stragglers. */
static uint64_t speculation_time(const struct scheduler *d, const struct scan *scan,
                                 const struct worker_status *asker,
                                 const struct held_assignment *held, unsigned n)
{
    uint64_t time = 0;
    for (unsigned i = 0; i < n; i++) {
        const struct worker_status *assignee = held[i].assignee;
        if (assignee == asker) /* the asker is still sending this assignment itself */
            return NEVER_US;
        const bool is_last =
            assignments_equal(assignee->assignments[assignee->n_assignments - 1], held->assignment);
        const struct backup backup = {.assignee = assignee,
                                      .microbatches = held->assignment.microbatches,
                                      .is_computed = !(assignee->is_computing && is_last),
                                      .doublings = n - 1};
        time = most(time, reassignment_time(d, scan, asker, backup));
    }
    return time;
}

/* Sets the reassignment that is due first, and returns when it is due. */
static uint64_t first_reassignment(const struct scheduler *d, const struct scan *scan,
                                   const struct worker_status *asker, struct decision *decision)
{
    uint64_t first = NEVER_US;
    for (size_t i = 0, end; i < scan->n_held; i = end) {
        const struct held_assignment *held = &scan->held[i];
        for (end = i + 1;
             end < scan->n_held && scan->held[end].assignment.first == held->assignment.first;)
            end++;
        const uint64_t time = speculation_time(d, scan, asker, held, (unsigned)(end - i));
        if (time < first) {
            first = time;
            *decision = (struct decision){.order = ORDER_COMPUTE, .assignment = held->assignment};
        }
    }
    return first;
}

/* -- The decision -- */

struct decision scheduler_decide(const struct scheduler *d, const struct worker_status *asker)
{
    struct scan scan = scan_step(d, asker);
    /* The asker has no memory for a further sum until its link has sent one. */
    if (asker->n_assignments == LIMIT_HELD_ASSIGNMENTS)
        scan = (struct scan){.n_senders = scan.n_senders};
    if (scan.orphan.microbatches > 0 && !has_better_computer(d, asker, scan.orphan.microbatches))
        return (struct decision){.order = ORDER_COMPUTE, .assignment = scan.orphan};
    const uint32_t count = scan.n_free > 0 ? free_count(d, asker, &scan) : 0;
    /* From the part of a different worker, the asker takes what that worker would reach last. */
    const uint32_t first = scan.gap.first + (scan.is_gap_own ? 0 : scan.gap.microbatches - count);
    if (count > 0)
        return (struct decision){.order = ORDER_COMPUTE, .assignment = {first, count}};

    struct decision reassignment;
    uint64_t wake = first_reassignment(d, &scan, asker, &reassignment);
    if (wake == 0)
        return reassignment;
    /* The workers to whom this work is left may be dead, so the decision is made again. */
    if (scan.orphan.microbatches > 0 || scan.n_free > 0)
        wake = least(wake, first_lateness(d, asker));
    return (struct decision){.order = ORDER_CONTINUE,
                             .wake_ms = wake >= NEVER_US ? UINT64_MAX
                                                         : d->now_ms + divided_up(wake, 1000)};
}
