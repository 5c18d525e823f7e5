/* Memory that workers and the server share. The worker overwrites the tensors of a push with NaN as
 * soon as it has the verdict, and sometimes earlier. A view is held for some time; then it ends, or
 * its connection is lost. */
#pragma once

#include "sim.h"

/* One attempt to send a push, with its tensors scattered over shared memory. */
struct sharing {
    struct push_offer offer; /* the message's, with sources */
    struct source sources[MESSAGE_TERMS];
    struct mapping mapping; /* one reference is ours */
    unsigned char *memory;
    bool misplaced; /* one tensor lies beyond the end of its buffer, or in an unknown buffer */
    bool rubbish;   /* the tensors contain NaN now */
    unsigned moods; /* so often the tensors change before the reply */
    bool answered;
};

/* Lets the push of the request lie in shared memory. Some workers then change the tensors too
 * early, if the server must notice that. */
void shared_make(struct sim *sim, struct request *request);
void shared_free(struct request *request);

/* The server has answered, or has noticed that the connection is lost. The worker may use its
 * memory again. */
void shared_answered(struct request *request);
/* ITEM_RUBBISH. */
void shared_item(struct sim *sim, struct request *request);

/* The expected verdict, for the bytes that the server has copied. */
struct verdict_model shared_verdict(const struct request *request, struct verdict_model verdict,
                                    const struct push *push);

/* True if the push of the request may be accepted in place now. */
bool shared_in_place(const struct sim *sim, const struct request *request);

/* -- Views -- */

/* A view whose connection is lost. Its memory must never change, which is checked at the end. */
struct lost_view {
    struct lost_view *next;
    unsigned char *memory; /* mapped as the client has it */
    uint64_t bytes;
    const struct request *request;
    size_t n;
    struct gradient gradients[PLAN_NODES];
};

/* Ends the view, or returns the event that its connection is lost. */
enum event_kind shared_end_view(struct sim *sim, struct request *request);
/* Called when the core is freed. Checks that lost views did not change, and that no worker's memory
 * is referenced. */
void shared_check_end(struct sim *sim);
