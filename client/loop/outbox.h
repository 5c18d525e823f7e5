/* Copies of a worker's gradients, until the server has answered their pushes. */
#pragma once

#include "loop/claims.h"
#include "loop/loop_job.h"
#include "loop/packed_state.h"

enum {
    OUTBOX_PARCELS = 2 /* one travels while the next is filled */
};

/* Room for all gradients, and for a loss as the last array. The arrays are the nodes of the job. */
struct gradients {
    gf_array *arrays; /* their names and shapes are borrowed */
    size_t n;
    uint8_t *data;
    uint64_t bytes;
};

/* like: valid arrays, which must outlive the gradients. Returns false without memory. */
bool gradients_init(struct gradients *gradients, const gf_state *like);
void gradients_free(struct gradients *gradients);

struct outbox_parcel {
    struct gradients gradients;
    gf_op *op; /* NULL: the parcel is not in flight */
    uint64_t step;
    uint32_t index;
    uint32_t weight;
    bool has_loss;
    uint64_t sent_ms;
};

struct outbox {
    struct outbox_parcel parcels[OUTBOX_PARCELS];
    struct outbox_parcel *unsent; /* NULL: none */
    gf_tensor *tensors;           /* room for those of one push */
    struct recent_times travel;   /* from the submission of a push to its answer */
};

/* Returns false without memory. Call outbox_free() in any case. */
bool outbox_init(struct outbox *outbox, const gf_state *like);
void outbox_free(struct outbox *outbox);

/* Copies the arguments of gf_loop_push(). Waits if all parcels are in flight. No parcel may be
 * unsent. */
bool outbox_fill(struct loop_job *job, struct outbox *outbox, const void *const *gradients,
                 const double *loss);

/* Submits the unsent parcel, if there is one. */
bool outbox_send(struct loop_job *job, struct outbox *outbox);

/* Looks at the answers that have come. waits: for all that are missing. */
bool outbox_collect(struct loop_job *job, struct outbox *outbox, bool waits);
