/* What each worker of a plain job does. The dashboard, `gradfoldctl status`, the warnings and the
 * metrics all get it from here. */
#include <stdlib.h>
#include <sys/param.h>

#include "admin/admin_internal.h"
#include "core/rounds/seats.h"

static const char *const state_names[WORKER_STATES] = {[WORKER_ACTIVE] = "active",
                                                       [WORKER_IDLE] = "idle",
                                                       [WORKER_LOST] = "lost",
                                                       [WORKER_LEFT] = "left"};

/* -- Usual times -- */

static int compare_numbers(const void *a, const void *b)
{
    return (*(const uint64_t *)a > *(const uint64_t *)b) -
           (*(const uint64_t *)a < *(const uint64_t *)b);
}

void sort_numbers(uint64_t *numbers, size_t n)
{
    qsort(numbers, n, sizeof *numbers, compare_numbers);
}

uint64_t lower_median(uint64_t *numbers, size_t n)
{
    sort_numbers(numbers, n);
    return n > 0 ? numbers[(n - 1) / 2] : 0;
}

uint64_t usual_exchange_ms(const struct part *part)
{
    struct recent_rounds recent = part->recent;
    return lower_median(recent.exchange_ms, MIN(recent.n, RECENT_ROUNDS));
}

uint64_t usual_round_ms(const struct part *part)
{
    struct recent_rounds recent = part->recent;
    return lower_median(recent.whole_ms, MIN(recent.n, RECENT_ROUNDS));
}

/* A median, so that a single stall is no evidence against a server. */
bool usual_wait_ms(const struct part *part, uint64_t now_ms, uint64_t *wait_ms)
{
    struct reported_waits waits = part->waits;
    *wait_ms = lower_median(waits.waits_ms, WAIT_PERIODS);
    return waits.n > WAIT_PERIODS / 2 && workers_count(part, now_ms).of[WORKER_ACTIVE] > 0;
}

/* -- States -- */

static enum worker_state state_at_pace(const struct part *part, const struct pusher *pusher,
                                       uint64_t round_ms, uint64_t now_ms)
{
    const struct seat *seat = seat_of(part, pusher->worker);
    const uint64_t silence_ms = age_at(now_ms, pusher->heard_ms);
    const bool is_silent = silence_ms > SILENCE_MS + TIMEOUT_ROUNDS * MAX(pusher->gap_ms, round_ms);
    const bool has_ended = part->job->ended_ms != 0;
    if (seat == nullptr || seat->part == nullptr) /* no connection is known as the worker's */
        return is_silent || has_ended ? WORKER_IDLE : WORKER_ACTIVE;
    if (seat->state == SEAT_LEFT)
        return WORKER_LEFT;
    if (has_ended)
        return WORKER_IDLE;
    if (seat->peer == nullptr) /* it may be connecting again */
        return silence_ms > WAIT_MS ? WORKER_LOST : WORKER_ACTIVE;
    if (!is_silent || !round_worker_missing(round_open(part), pusher->worker))
        return WORKER_ACTIVE;
    /* With a quorum, no round waits for a frozen worker, so only its own pace can tell. */
    return part_has_quorum(part) ? WORKER_LOST : WORKER_IDLE;
}

enum worker_state worker_state_of(const struct part *part, const struct pusher *pusher,
                                  uint64_t now_ms)
{
    return state_at_pace(part, pusher, usual_round_ms(part), now_ms);
}

struct worker_counts workers_count(const struct part *part, uint64_t now_ms)
{
    const uint64_t round_ms = usual_round_ms(part);
    struct worker_counts counts = {};
    for (const struct pusher *p = part->pushers; p < part->pushers + part->n_pushers; p++) {
        const enum worker_state state = state_at_pace(part, p, round_ms, now_ms);
        counts.of[state]++;
        if (state == WORKER_LOST && round_worker_missing(round_open(part), p->worker))
            counts.lost_and_missing++;
    }
    return counts;
}

/* -- JSON -- */

void workers_write_counts(struct text *out, const struct part *part, uint64_t now_ms)
{
    const struct worker_counts counts = workers_count(part, now_ms);
    text_key(out, "worker_counts");
    for (size_t state = 0; state < WORKER_STATES; state++)
        text_format(out, "%c\"%s\":%u", state == 0 ? '{' : ',', state_names[state],
                    counts.of[state]);
    text_add(out, "}");
}

/* The rate falls as soon as the next push is overdue. */
static void write_rate(struct text *out, const struct pusher *pusher, uint64_t now_ms)
{
    const uint64_t n = pusher->pushes - pusher->older.pushes;
    const uint64_t span_ms = age_at(pusher->pushed_ms, pusher->older.ms);
    if (n == 0 || span_ms == 0)
        return;
    const uint64_t overdue_ms = age_at(now_ms, pusher->pushed_ms + span_ms / n);
    text_key(out, "pushes_per_s");
    text_real(out, 1000 * (double)n / (double)(span_ms + overdue_ms));
}

static void write_pusher(struct text *out, const struct part *part, const struct pusher *pusher,
                         uint64_t now_ms)
{
    const enum worker_state state = worker_state_of(part, pusher, now_ms);
    text_string(out, "state", state_names[state]);
    text_string(out, "host", pusher->host);
    text_number(out, "silent_ms", age_at(now_ms, pusher->heard_ms));
    if (state == WORKER_ACTIVE)
        write_rate(out, pusher, now_ms);
    if (pusher->has_versions_behind)
        text_number(out, "versions_behind", pusher->versions_behind);
}

static bool has_pushed(const struct part *part, uint32_t worker)
{
    list_each (link, &part->rounds)
        if (round_worker_final(list_entry(link, struct round, link), worker))
            return true;
    return part->last_pushes.of_workers[worker].next_round > 0;
}

/* Whether to list a worker that is not among the pushers. */
static bool is_expected(const struct part *part, uint32_t worker)
{
    if (!part_has_quorum(part) && part->rules.world_size <= TRACED_WORKERS)
        return true;
    return part->restored && has_pushed(part, worker);
}

void workers_write_states(struct text *out, const struct part *part, uint64_t now_ms)
{
    uint64_t order[TRACED_WORKERS]; /* each worker's number, above its index in part.pushers */
    for (uint32_t i = 0; i < part->n_pushers; i++)
        order[i] = (uint64_t)part->pushers[i].worker << 32 | i;
    sort_numbers(order, part->n_pushers);
    uint32_t next = 0, room = TRACED_WORKERS - part->n_pushers;
    const char *separator = "";
    text_add(out, ",\"worker_states\":[");
    for (uint32_t worker = 0; worker < part->rules.world_size; worker++) {
        const bool is_seen = next < part->n_pushers && order[next] >> 32 == worker;
        if (!is_seen && (room == 0 || !is_expected(part, worker)))
            continue;
        text_format(out, "%s{\"worker\":%u", separator, worker);
        if (is_seen) {
            write_pusher(out, part, &part->pushers[(uint32_t)order[next++]], now_ms);
        } else {
            text_string(out, "state", "not seen");
            room--;
        }
        text_add(out, "}");
        separator = ",";
    }
    text_add(out, "]");
}
