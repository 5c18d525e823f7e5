/* Moves checkpoints to and from servers.target. Only the blobs that the other side lacks travel. */
#pragma once

#include "elastic/job/loop_job.h"
#include "elastic/job/packed_state.h"

/* After ORDER_SAVE: lists the blobs, and pushes the missing ones. Also succeeds if the order has
 * lapsed meanwhile: the next claim tells what follows. */
bool checkpoint_save(struct loop_job *job, uint64_t step, const struct packed_state *state);

/* Gives the server a state that needs no vote, unless it has one already. want: WANT_BEGIN or
 * WANT_COPY. *head: describes the state, and is replaced by the server's checkpoint. */
bool checkpoint_put(struct loop_job *job, Gradfold__V1__Want want, const struct packed_state *state,
                    struct checkpoint_head *head);

/* Sends job.witness to a server, which keeps it if it has or expects that checkpoint. */
gf_code checkpoint_submit_witness(struct loop_job *job, struct link *link, gf_op **op);

/* Sets *head to the newest checkpoint, and job.witness if that is the state with this step and hash.
 * *is_due: another worker is computing the witness that the checkpoint lacks. */
bool checkpoint_ask_for_witness(struct loop_job *job, uint64_t step, uint64_t hash,
                                struct checkpoint_head *head, bool *is_due);

struct loaded_checkpoint {
    struct checkpoint_head head;
    struct state_witness witness;
    uint64_t steps_done; /* of the job, when the checkpoint was the newest */
    struct packed_state packed;
    const char *subtree;       /* set before the load: only its arrays get data. NULL: all */
    struct packed_state index; /* with a subtree: the first blobs, which `packed` borrows */
};

/* Reads the newest checkpoint, if there is one. own: a view whose blobs need not travel. */
bool checkpoint_load(struct loop_job *job, const struct packed_state *own,
                     struct loaded_checkpoint *to);
