/* What a round remembers about its workers, for monitoring. Nothing else in the
 * core depends on it. */
#include "core/rounds/traces.h"

#include <math.h>
#include <stdio.h>
#include <stdlib.h>
#include <string.h>

#include "base/utf8.h"
#include "core/rounds/memory.h"
#include "core/rounds/part.h"
#include "core/state.h"

enum {
    SCALARS_BYTES = LIMIT_SCALARS * sizeof(struct kept_scalar),
    NORMS_MS = 100 /* norms can cost as much as the fold, and nobody reads them faster */
};

uint64_t traces_bytes(const struct part *part)
{
    return sizeof(struct traces) +
           part_traced_workers(part) * (sizeof(struct worker_trace) + SCALARS_BYTES);
}

struct traces *traces_new(const struct part *part)
{
    return calloc(1,
                  sizeof(struct traces) + part_traced_workers(part) * sizeof(struct worker_trace));
}

bool traces_widen(struct traces **traces, const struct part *larger)
{
    struct traces *wider = traces_new(larger);
    if (wider == nullptr)
        return false;
    memcpy(wider, *traces, sizeof *wider + (*traces)->n_workers * sizeof *wider->workers);
    free(*traces);
    *traces = wider;
    return true;
}

void traces_free(struct traces *traces)
{
    for (uint32_t i = 0; traces != NULL && i < traces->n_workers; i++)
        free(traces->workers[i].scalars);
    free(traces);
}

uint32_t traces_place(struct traces *traces, const struct part *part, uint32_t worker)
{
    uint32_t i = worker; /* the worker's index if all workers come in their order */
    if (i < traces->n_workers && traces->workers[i].worker == worker)
        return i;
    for (i = 0; i < traces->n_workers; i++)
        if (traces->workers[i].worker == worker)
            return i;
    if (i == part_traced_workers(part))
        return TRACED_WORKERS;
    traces->workers[i].worker = worker;
    traces->n_workers++;
    return i;
}

/* -- Scalars -- */

static bool allocate_scalars(struct worker_trace *trace)
{
    if (trace->scalars == NULL)
        trace->scalars = malloc(SCALARS_BYTES);
    return trace->scalars != NULL;
}

/* A later scalar with the same name replaces the earlier one. */
static void add_scalar(struct worker_trace *trace, const struct kept_scalar *scalar)
{
    uint32_t i = 0;
    while (i < trace->n_scalars && strcmp(trace->scalars[i].name, scalar->name) != 0)
        i++;
    if (i == LIMIT_SCALARS)
        return;
    trace->scalars[i] = *scalar;
    trace->n_scalars += i == trace->n_scalars;
}

bool scalar_name_is_valid(const char *name)
{
    char clean[LIMIT_SCALAR_NAME + 1];
    const size_t n = strlen(name);
    if (n == 0 || n > LIMIT_SCALAR_NAME)
        return false;
    memcpy(clean, name, n + 1);
    utf8_clean(clean);
    return strcmp(clean, name) == 0;
}

enum code scalars_check(const struct push_offer *offer, struct error *error)
{
    if (offer->n_scalars > LIMIT_SCALARS)
        return error_set(error, CODE_INVALID_ARGUMENT,
                         "a push can have at most %d scalars, not %zu", LIMIT_SCALARS,
                         offer->n_scalars);
    for (size_t i = 0; i < offer->n_scalars; i++) {
        if (!scalar_name_is_valid(offer->scalars[i].name))
            return error_set(error, CODE_INVALID_ARGUMENT,
                             "the name of a scalar is a text of 1 to %d bytes in UTF-8, without "
                             "control characters",
                             LIMIT_SCALAR_NAME);
    }
    return CODE_OK;
}

bool scalars_copy(struct push *push, const struct push_offer *offer)
{
    if (offer->n_scalars == 0)
        return true;
    push->scalars = calloc(offer->n_scalars, sizeof *push->scalars);
    if (push->scalars == NULL)
        return false;
    push->n_scalars = (uint32_t)offer->n_scalars;
    for (uint32_t i = 0; i < push->n_scalars; i++) {
        push->scalars[i].value = offer->scalars[i].value;
        memcpy(push->scalars[i].name, offer->scalars[i].name, strlen(offer->scalars[i].name));
    }
    return true;
}

/* -- Pushes -- */

void traces_note_offer(struct part *part, uint64_t now_ms)
{
    struct traces *traces = round_open(part)->traces;
    if (traces->has_offers)
        return;
    traces->has_offers = true;
    traces->offered_ms = now_ms;
    traces->skips_norms = now_ms < part->next_norms_ms;
    if (!traces->skips_norms)
        part->next_norms_ms = now_ms + NORMS_MS;
}

void traces_note_loss_terms(const struct part *part, const struct push_offer *offer)
{
    const struct round *open = round_open(part);
    uint32_t *terms = &open->traces->loss_terms;
    if (offer->round == open->number && (*terms == 0 || offer->loss_terms < *terms))
        *terms = offer->loss_terms;
}

void traces_note_non_finite(struct job *job, const struct non_finite_numbers *last)
{
    const uint64_t count = job->notes.non_finite.count;
    job->notes.non_finite = *last;
    job->notes.non_finite.count = count + 1;
}

void traces_note_number(const struct round *round, const char *name, double value, uint32_t worker,
                        uint64_t now_ms)
{
    if (isfinite(value))
        return;
    struct non_finite_numbers last = {.at_ms = now_ms, .round = round->number, .worker = worker};
    snprintf(last.name, sizeof last.name, "%s", name);
    traces_note_non_finite(round->part->job, &last);
    round->traces->has_non_finite = true;
}

void traces_close(const struct round *round)
{
    struct recent_rounds *recent = &round->part->recent;
    if (!round->traces->has_offers) /* it was restored */
        return;
    const uint64_t i = recent->n++ % RECENT_ROUNDS;
    recent->whole_ms[i] = left_of(round->closed_ms, round->opened_ms);
    recent->exchange_ms[i] = left_of(round->closed_ms, round->traces->offered_ms);
}

void traces_push(const struct round *round, struct push *push, uint64_t now_ms)
{
    struct traces *traces = round->traces;
    for (uint32_t i = 0; i < push->n_scalars; i++)
        traces_note_number(round, push->scalars[i].name, push->scalars[i].value, push->worker,
                           now_ms);
    push->place = traces_place(traces, push->part, push->worker);
    traces->pushed_ms = now_ms;
    if (push->place < TRACED_WORKERS) {
        struct worker_trace *trace = &traces->workers[push->place];
        if (push->final)
            trace->final_ms = push->arrived_ms != 0 ? push->arrived_ms : now_ms;
        if (push->n_scalars > 0 && allocate_scalars(trace))
            for (uint32_t i = 0; i < push->n_scalars; i++)
                add_scalar(trace, &push->scalars[i]);
    }
    free(push->scalars);
    push->scalars = NULL;
    push->n_scalars = 0;
}

void traces_repeat(const struct part *part, uint32_t worker)
{
    struct traces *traces = round_open(part)->traces;
    const uint32_t place = traces_place(traces, part, worker);
    if (place < TRACED_WORKERS)
        traces->workers[place].repeats++;
}

void traces_reset_squares(struct traces *traces)
{
    for (uint32_t i = 0; i < traces->n_workers; i++)
        atomic_store(&traces->workers[i].squares, 0);
}

void add_squares(_Atomic double *to, double squares)
{
    double before = atomic_load_explicit(to, memory_order_relaxed);
    while (!atomic_compare_exchange_weak(to, &before, before + squares))
        ;
}
