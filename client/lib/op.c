#include "lib/op.h"

#include <stdlib.h>

#include "lib/lent_ranges.h"
#include "lib/pull.h"
#include "link/clock.h"
#include "link/keep_alive.h"
#include "link/report.h"
#include "link/request_queue.h"

enum {
    INTERRUPT_CHECK_MS = 100,
    END_OF_HOLD_MS = 2000 /* a server that hangs delays a cancellation by so much */
};

/* What gf_interrupt_set_check() has set. It belongs to the thread and not to a handle: Python
 * handles signals only in its main thread, and other threads must not call into an interpreter
 * that is exiting. */
static _Thread_local struct {
    gf_interrupt_check check;
    bool is_interrupted; /* the check has returned true, which also ends later steps of a call */
} thread_interrupt;

struct gf_op *op_new(gf_client *client)
{
    struct gf_op *op = calloc(1, sizeof *op);
    if (op == NULL)
        return NULL;
    op->client = client;
    atomic_init(&op->complete, true); /* no request is in flight yet */
    return op;
}

static bool op_is_complete(const struct gf_op *op)
{
    return atomic_load_explicit(&op->complete, memory_order_acquire);
}

/* -- Submission and completion ----------------------------------------------------------------- */

void op_complete(struct gf_op *op)
{
    lent_ranges_release(op->client, op->lent);
    op->ended_ms = clock_now_ms();
    op->client->driver.news = true;
    atomic_store_explicit(&op->complete, true, memory_order_release);
}

static void op_part_ended(struct request *request)
{
    struct gf_op *op = request->owner;
    if (request == op->push && op->watcher != NULL)
        op->watcher->push_ended(op);
    if (request == op->push && request->outcome.code != GF_OK && op->pull != NULL)
        request_done(op->pull, &request->outcome);
    if (request == op->pull && request->outcome.code != GF_OK && op->push != NULL &&
        op->push->state != REQUEST_DONE)
        keep_alive_flush(op->push->link); /* nobody waits for the sums any more */
    if (request == op->push && --op->client->pushes_in_flight == 0)
        op->client->driver.news = true;
    if (--op->in_flight > 0)
        return;
    if (op->watcher != NULL)
        op->watcher->ended(op);
    if (op->spare != NULL) /* the watcher may have read it */
        spare_give_back(op->spare, op->push->outcome.code != GF_OK);
    op_complete(op);
}

static void op_submit_part(struct gf_op *op, struct request *request)
{
    if (request == NULL)
        return;
    request->ended = op_part_ended;
    request->owner = op;
    op->in_flight++;
    if (request == op->push)
        op->client->pushes_in_flight++;
    request_submit(request);
}

static gf_code op_submit(struct gf_op *op, bool background, gf_error *error)
{
    gf_client *client = op->client;
    pthread_mutex_lock(&client->lock);
    gf_code code = GF_OK;
    if (client->is_shut_down)
        code = report(error, GF_CLIENT_CANCELLED, "the handle was closed");
    else if (background)
        code = background_start(client, error);
    if (code == GF_OK && op->watcher != NULL)
        code = op->watcher->begin(op, background, error);
    if (code == GF_OK) {
        atomic_store_explicit(&op->complete, false, memory_order_relaxed);
        op_submit_part(op, op->push);
        op_submit_part(op, op->pull);
        op_submit_part(op, op->other);
        if (op->plan != NULL)
            op->plan->start(op);
    }
    if (code == GF_OK && background)
        event_loop_attend(client);
    pthread_mutex_unlock(&client->lock);
    return code;
}

gf_code op_submit_or_free(gf_op *made, gf_code code, bool background, gf_op **op, gf_error *error)
{
    if (code == GF_OK)
        code = op_submit(made, background, error);
    if (code != GF_OK && made != NULL) {
        pthread_mutex_lock(&made->client->lock);
        if (made->spare != NULL)
            spare_give_back(made->spare, false);
        lent_ranges_release(made->client, made->lent);
        pthread_mutex_unlock(&made->client->lock);
    }
    if (code != GF_OK) {
        gf_op_free(made);
        return code;
    }
    *op = made;
    return report_ok(error);
}

gf_code op_start(gf_client *client, struct request *request, struct gf_op **op, gf_error *error)
{
    *op = op_new(client);
    if (*op == NULL) {
        request_free(request);
        return report(error, GF_CLIENT_NO_MEMORY, "no memory for an operation");
    }
    (*op)->other = request;
    return op_submit(*op, false, error);
}

/* If several requests of an operation fail, the first one in this order decides its outcome. */
static gf_code op_outcome(const struct gf_op *op, gf_error *error)
{
    const struct request *parts[] = {op->push, op->pull, op->other};
    if (op->plan != NULL)
        return op->plan->outcome(op, error);
    for (size_t i = 0; i < 3; i++) {
        if (parts[i] == NULL || parts[i]->outcome.code == GF_OK)
            continue;
        const gf_code code = report_copy(error, &parts[i]->outcome);
        if (op->pull != NULL && pull_has_written(op->pull))
            pull_report_written(error);
        return code;
    }
    return report_ok(error);
}

static bool pushes_have_ended(const void *client)
{
    return ((const gf_client *)client)->pushes_in_flight == 0;
}

static bool pushes_flush(gf_client *client, uint64_t until_ms)
{
    link_each (link, client)
        if (client->pushes_in_flight > 0)
            keep_alive_flush(link);
    return event_loop_until(client, pushes_have_ended, client, until_ms);
}

static void pushes_end_hold(gf_client *client)
{
    pushes_flush(client, clock_now_ms() + END_OF_HOLD_MS);
    event_loop_quiesce(client);
}

static bool is_held_in_buffers(const struct request *request)
{
    return request->state == REQUEST_AWAITING && request->kind->is_held_in_buffers != NULL &&
           request->kind->is_held_in_buffers(request);
}

void ops_release_buffers(gf_client *client)
{
    bool is_held = false;
    link_each (link, client)
        list_each (entry, &link->awaiting)
            is_held |= is_held_in_buffers(list_entry(entry, struct request, entry));
    if (is_held)
        pushes_end_hold(client);
}

static void op_cancel(gf_client *client, struct gf_op *op)
{
    if (op->push != NULL && is_held_in_buffers(op->push))
        pushes_end_hold(client);
    struct request *parts[] = {op->push, op->pull, op->other};
    gf_error cancelled;
    report(&cancelled, GF_CLIENT_CANCELLED, "the operation was cancelled");
    if (op->plan != NULL && !op_is_complete(op))
        op->plan->cancel(op, &cancelled);
    for (size_t i = 0; i < 3; i++)
        if (parts[i] != NULL)
            request_done(parts[i], &cancelled);
    link_each (link, client)
        requests_finalize(link);
}

void op_withdraw(struct gf_op *op)
{
    gf_client *client = op->client;
    if (op_is_complete(op))
        return;
    pthread_mutex_lock(&client->lock);
    event_loop_quiesce(client);
    if (op->push != NULL && op->push->state == REQUEST_QUEUED)
        op_cancel(client, op);
    pthread_mutex_unlock(&client->lock);
}

void gf_op_free(gf_op *op)
{
    if (op == NULL)
        return;
    gf_client *client = op->client;
    if (!op_is_complete(op)) {
        pthread_mutex_lock(&client->lock);
        event_loop_quiesce(client);
        op_cancel(client, op);
        event_loop_ended(client);
        pthread_mutex_unlock(&client->lock);
    }
    if (op->watcher != NULL)
        op->watcher->free(op);
    if (op->plan != NULL)
        op->plan->free(op);
    request_free(op->push);
    request_free(op->pull);
    request_free(op->other);
    free(op->lent);
    free(op);
}

/* -- Waiting ----------------------------------------------------------------------------------- */

struct choice {
    gf_op *const *ops;
    size_t n;
};

static size_t choice_first(const struct choice *choice)
{
    for (size_t i = 0; i < choice->n; i++)
        if (choice->ops[i] != NULL && op_is_complete(choice->ops[i]))
            return i;
    return choice->n;
}

static bool choice_ready(const void *choice)
{
    const struct choice *c = choice;
    return choice_first(c) < c->n;
}

gf_interrupt_check gf_interrupt_set_check(gf_interrupt_check check)
{
    const gf_interrupt_check before = thread_interrupt.check;
    thread_interrupt.check = check;
    thread_interrupt.is_interrupted = false;
    return before;
}

/* The check runs without the lock, and while this thread is not the driver. So the check may use
 * the handle, and other threads continue however long the check takes. */
static void interrupt_ask(gf_client *client)
{
    const gf_interrupt_check check = gf_interrupt_set_check(NULL);
    pthread_mutex_unlock(&client->lock);
    const bool is_interrupted = check();
    pthread_mutex_lock(&client->lock);
    thread_interrupt.check = check;
    thread_interrupt.is_interrupted = is_interrupted;
}

static void choice_cancel(gf_client *client, const struct choice *choice)
{
    event_loop_quiesce(client);
    for (size_t i = 0; i < choice->n; i++)
        if (choice->ops[i] != NULL && !op_is_complete(choice->ops[i]))
            op_cancel(client, choice->ops[i]);
    event_loop_ended(client);
}

/* All waits for operations go through this function. An interrupt completes the operations, so a
 * caller needs no code for it. */
static size_t choice_wait(gf_client *client, const struct choice *choice, uint64_t until_ms)
{
    pthread_mutex_lock(&client->lock);
    while (!thread_interrupt.is_interrupted) {
        const uint64_t check_ms =
            thread_interrupt.check != NULL ? clock_now_ms() + INTERRUPT_CHECK_MS : NEVER;
        const bool is_last = until_ms <= check_ms;
        if (event_loop_until(client, choice_ready, choice, is_last ? until_ms : check_ms) ||
            is_last)
            break;
        interrupt_ask(client);
    }
    if (thread_interrupt.is_interrupted)
        choice_cancel(client, choice);
    size_t index = choice_first(choice);
    pthread_mutex_unlock(&client->lock);
    return index;
}

bool op_pause(gf_client *client, uint32_t ms)
{
    choice_wait(client, &(struct choice){NULL, 0}, clock_now_ms() + ms);
    return !thread_interrupt.is_interrupted;
}

gf_code gf_op_wait(gf_op *op, gf_error *error)
{
    if (!op_is_complete(op))
        choice_wait(op->client, &(struct choice){&op, 1}, NEVER);
    if (op->watcher != NULL)
        op->watcher->outcome_read(op);
    return op_outcome(op, error);
}

gf_code op_wait_uninterrupted(gf_op *op)
{
    pthread_mutex_lock(&op->client->lock);
    event_loop_until(op->client, choice_ready, &(struct choice){&op, 1}, NEVER);
    pthread_mutex_unlock(&op->client->lock);
    return op_outcome(op, NULL);
}

gf_code gf_op_wait_any_for(gf_op *const *ops, size_t n, uint32_t timeout_ms, size_t *index,
                           gf_error *error)
{
    struct choice choice = {ops, n};
    gf_client *client = NULL;
    size_t there = 0;
    if (ops == NULL && n > 0)
        return report(error, GF_INVALID_ARGUMENT, "cannot wait for operations: ops is NULL");
    for (size_t i = 0; i < n; i++) {
        if (ops[i] == NULL)
            continue;
        if (there++ > 0 && ops[i]->client != client)
            return report(error, GF_INVALID_ARGUMENT, "the operations belong to different handles");
        client = ops[i]->client;
    }
    if (there == 0)
        return report(error, GF_INVALID_ARGUMENT, "no operation to wait for");
    uint64_t until_ms = clock_after(clock_now_ms(), timeout_ms);
    size_t done = choice_first(&choice);
    if (done == n) /* an operation is in flight, so the handle is not closed */
        done = choice_wait(client, &choice, until_ms);
    if (done == n)
        return report(error, GF_DEADLINE_EXCEEDED, "no operation is complete");
    *index = done;
    return report_ok(error);
}

gf_code gf_op_wait_any(gf_op *const *ops, size_t n, size_t *index, gf_error *error)
{
    return gf_op_wait_any_for(ops, n, GF_NO_TIMEOUT, index, error);
}

bool gf_flush(gf_client *client, uint32_t timeout_ms)
{
    const uint64_t until_ms = clock_after(clock_now_ms(), timeout_ms);
    pthread_mutex_lock(&client->lock);
    const bool have_ended = pushes_flush(client, until_ms);
    pthread_mutex_unlock(&client->lock);
    return have_ended;
}

bool gf_op_test(gf_op *op)
{
    return op_is_complete(op);
}
