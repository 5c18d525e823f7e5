#include "link/request_queue.h"

#include <inttypes.h>
#include <stdlib.h>

#include "link/clock.h"
#include "link/report.h"

static struct request *request_in(struct list *entry)
{
    return list_entry(entry, struct request, entry);
}

void request_begin(struct link *link, struct request *request, uint32_t timeout_ms)
{
    list_init(&request->entry);
    list_init(&request->open);
    request->link = link;
    request->id = atomic_fetch_add(&link->last_id, 1) + 1;
    request->begun_ms = request->renewed_ms = clock_now_ms();
    request->deadline_ms = clock_after(request->begun_ms, timeout_ms);
}

/* Inserts a request in the order of submission, but behind a request that is partly sent. The
 * search begins at the end. It is short, because most requests are new. */
static void request_enqueue(struct link *link, struct request *request)
{
    struct list *after = link->queue.prev;
    while (after != &link->queue && request_in(after)->order > request->order &&
           request_in(after)->state != REQUEST_SENDING)
        after = after->prev;
    list_append(after->next, &request->entry);
}

/* Resets a request of which no part was sent. */
static void request_rewind(struct request *request)
{
    request->state = REQUEST_QUEUED;
    request->sent = (struct iov_cursor){0};
    request->sent_bytes = 0;
    request->answered = false;
    free(request->into);
    request->into = NULL;
    request->n_into = 0;
}

void request_submit(struct request *request)
{
    struct link *link = request->link;
    request->order = ++link->last_order;
    request->state = REQUEST_QUEUED;
    request_enqueue(link, request);
    list_append(request->kind->answer_has_body ? &link->open_pulls : &link->open_others,
                &request->open);
    if (request->blocks_series)
        list_append(&link->blockers, &request->blocker);
    key_tree_insert(&link->requests, &request->by_id, request->id);
    if (request->deadline_ms != NEVER)
        heap_insert(&link->deadlines, &request->deadline, request->deadline_ms);
}

bool request_is_blocked(const struct request *request)
{
    if (request->series == 0 || request->state != REQUEST_QUEUED)
        return false;
    list_each (entry, &request->link->blockers) {
        const struct request *blocker = list_entry(entry, struct request, blocker);
        if (blocker->order >= request->order)
            return false;
        if (blocker->series == request->series)
            return true;
    }
    return false;
}

/* -- Notes ------------------------------------------------------------------------------------- */

static void request_note(struct request *request, enum request_state state)
{
    struct link *link = request->link;
    if (link->body.request == request)
        /* the rest of the answer is not written to the caller's memory */
        link->body.request = NULL;
    request->state = state;
    list_remove(&request->entry);
    list_append(&link->noted, &request->entry);
}

void request_done(struct request *request, const gf_error *outcome)
{
    if (request->state == REQUEST_DONE)
        return;
    if (request->state == REQUEST_SENDING)
        link_drop(request->link);
    report_copy(&request->outcome, outcome);
    list_remove(&request->open);
    if (request->blocks_series)
        list_remove(&request->blocker);
    request_note(request, REQUEST_DONE);
}

void request_again(struct request *request)
{
    if (request->state != REQUEST_DONE)
        request_note(request, REQUEST_AGAIN);
}

void link_broke(struct link *link, const gf_error *reason)
{
    if (link->fate == LINK_BROKE)
        return;
    link->fate = LINK_BROKE;
    link->reason = *reason;
}

void link_drop(struct link *link)
{
    if (link->fate == LINK_CONTINUES)
        link->fate = LINK_DROPPED;
}

/* -- Acting on them ---------------------------------------------------------------------------- */

void requests_finalize(struct link *link)
{
    struct list *first;
    while ((first = list_first(&link->noted)) != NULL) {
        struct request *request = request_in(first);
        list_remove(&request->entry);
        if (request->state == REQUEST_AGAIN) {
            request_rewind(request);
            request_enqueue(link, request);
            continue;
        }
        key_tree_remove(&request->by_id);
        heap_remove(&link->deadlines, &request->deadline);
        trace_request(request, "ends with %s after %" PRIu64 " ms",
                      gf_code_name(request->outcome.code), clock_now_ms() - request->begun_ms);
        request->ended(request);
    }
}

enum {
    STALL_REASON_MS = 10000 /* longer than the time between heartbeats, or between retries */
};

void link_note_stall_reason(struct link *link, const char *reason)
{
    if (reason == NULL)
        report_ok(&link->stall_reason.said);
    else
        report(&link->stall_reason.said, GF_UNAVAILABLE, "%s: %.300s", link->text, reason);
    link->stall_reason.epoch = link->epoch;
    link->stall_reason.until_ms = clock_now_ms() + STALL_REASON_MS;
}

const char *link_stall_reason(const struct link *link, uint64_t now_ms)
{
    const bool holds = link->stall_reason.said.code != GF_OK &&
                       link->stall_reason.epoch == link->epoch &&
                       now_ms < link->stall_reason.until_ms;
    return holds ? link->stall_reason.said.message : "";
}

static void request_expire(struct link *link, struct request *request, uint64_t now_ms)
{
    gf_error connecting;
    routes_explain(&link->routes, &connecting);
    const gf_error *last_error = link->last_error.code != GF_OK ? &link->last_error : &connecting;
    const char *progress = request->state == REQUEST_SENDING    ? "sent only in part"
                           : request->state == REQUEST_AWAITING ? "no answer"
                           : link->state == LINK_READY          ? "not sent"
                                                                : "no connection";
    const char *stall_reason = link_stall_reason(link, now_ms);
    const char *reason = last_error->code != GF_OK ? last_error->message
                         : stall_reason[0] != '\0' ? stall_reason
                         : link->n_siblings > 1    ? link->text
                                                   : "";
    const struct request_kind *kind = request->kind;
    const char *failure = kind->failure != NULL ? kind->failure : kind->what;
    gf_error outcome;
    if (request->answered)
        outcome = request->outcome;
    else
        report(&outcome, GF_DEADLINE_EXCEEDED, "%s: %s within %" PRIu64 " ms%s%.400s%s", failure,
               progress, now_ms - request->begun_ms, reason[0] != '\0' ? " (" : "", reason,
               reason[0] != '\0' ? ")" : "");
    request_done(request, &outcome);
}

static void renew_all(struct link *link, struct list *open, uint64_t now_ms)
{
    list_each (entry, open) {
        struct request *request = list_entry(entry, struct request, open);
        if (!heap_contains(&request->deadline))
            continue;
        heap_remove(&link->deadlines, &request->deadline);
        request->deadline_ms += now_ms - request->renewed_ms;
        request->renewed_ms = now_ms;
        heap_insert(&link->deadlines, &request->deadline, request->deadline_ms);
    }
}

void requests_renew(struct link *link)
{
    const uint64_t now_ms = clock_now_ms();
    renew_all(link, &link->open_pulls, now_ms);
    renew_all(link, &link->open_others, now_ms);
}

void requests_expire(struct link *link, uint64_t now_ms)
{
    struct heap_node *first;
    while ((first = heap_first(&link->deadlines)) != NULL && first->key <= now_ms) {
        heap_remove(&link->deadlines, first);
        request_expire(link, list_entry(first, struct request, deadline), now_ms);
    }
}

static void request_return(struct request *request)
{
    gf_error lost;
    bool answered = request->answered;
    if (request->state == REQUEST_SENDING)
        /* Leave the state SENDING, so that request_done() does not drop the next connection. */
        request->state = REQUEST_QUEUED;
    if (answered) { /* a refusal is final, however much of the body was sent */
        request_done(request, &request->outcome);
    } else if (request->kind->of_connection) {
        report(&lost, GF_CLIENT_UNREACHABLE, "the connection was lost");
        request_done(request, &lost);
    } else if (request->state == REQUEST_AWAITING || request->sent_bytes > 0) {
        if (!request->kind->answer_has_body)
            request->skip = UINT64_MAX; /* the server may have the whole body */
        request_again(request);
    }
}

void requests_return(struct link *link)
{
    list_each (entry, &link->awaiting)
        request_return(request_in(entry));
    list_each (entry, &link->queue)
        request_return(request_in(entry));
}

/* -- Finding and failing ----------------------------------------------------------------------- */

struct request *request_find(const struct link *link, uint64_t id)
{
    struct key_node *node = key_tree_find(&link->requests, id);
    if (node == NULL)
        return NULL;
    struct request *request = list_entry(node, struct request, by_id);
    const bool is_expected = request->state == REQUEST_AWAITING ||
                             (request->state == REQUEST_SENDING && !request->answered);
    return is_expected ? request : NULL;
}

void requests_fail(struct link *link, bool only_sent, const gf_error *outcome)
{
    list_each (entry, &link->awaiting)
        request_done(request_in(entry), outcome);
    list_each (entry, &link->queue)
        if (!only_sent || request_in(entry)->state == REQUEST_SENDING)
            request_done(request_in(entry), outcome);
}
