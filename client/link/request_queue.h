/* The requests of a link, from submission to their end.
 *
 *   1. request_begin() gives a new request its id and its deadline.
 *   2. request_submit() queues the request. From now on it ends exactly once.
 *   3. The sender and the receiver note its outcome with request_done().
 *   4. requests_finalize() removes the request from its list and calls request->ended(). */
#pragma once

#include "link/link.h"

/* Needs no lock. */
void request_begin(struct link *link, struct request *request, uint32_t timeout_ms);

void request_submit(struct request *request);

/* Must the request wait for the answer to an earlier one? See request.series. */
bool request_is_blocked(const struct request *request);

/* -- Notes ---------------------------------------------------------------------------------------
 *
 * A note removes its request from link.queue or link.awaiting, and changes no other request. So a
 * function can note the current request while it goes through one of these lists. */

/* Notes the outcome of a request, and copies it. Later outcomes are ignored. If a part of the
 * request was sent, the connection is dropped, because the rest cannot be sent any more. */
void request_done(struct request *request, const gf_error *outcome);

/* Notes that the request must be sent again. */
void request_again(struct request *request);

/* The connection cannot be used any more. The first reason is kept; it is copied. */
void link_broke(struct link *link, const gf_error *reason);

/* Marks a healthy connection to be closed by the client. */
void link_drop(struct link *link);

/* -- Acting on them ---------------------------------------------------------------------------- */

/* Ends requests that are DONE, and queues requests that are marked AGAIN. Any thread may call this
 * function with the lock, while no thread reads or writes. */
void requests_finalize(struct link *link);

/* Keeps the server's reason for making requests wait. NULL: it has none any more. */
void link_note_stall_reason(struct link *link, const char *reason);

/* The reason of link_note_stall_reason(), or "" if there is none or it is out of date. */
const char *link_stall_reason(const struct link *link, uint64_t now_ms);

/* What the server makes the requests wait for has advanced, so their timeouts begin anew. */
void requests_renew(struct link *link);

/* Notes requests whose deadline has passed. */
void requests_expire(struct link *link, uint64_t now_ms);

/* Call it when the connection is lost. Notes which requests are sent again, and which end. */
void requests_return(struct link *link);

/* -- Finding and failing ----------------------------------------------------------------------- */

/* The request with this id, if it waits for an answer. NULL: there is none. */
struct request *request_find(const struct link *link, uint64_t id);

/* Fails all requests. only_sent: only those of which a part was sent. */
void requests_fail(struct link *link, bool only_sent, const gf_error *outcome);
