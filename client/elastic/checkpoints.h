/* The checkpoints of an elastic job. Only those blobs travel that the other side lacks. */
#pragma once

#include "elastic/uploads.h"

struct checkpoint_head {
    bool exists;
    uint64_t step;
    uint64_t hash;
    bool is_finish; /* gf_loop_finish() has saved it */
};

/* message: NULL if there is no checkpoint. */
struct checkpoint_head checkpoint_head_of(const Gradfold__V1__CheckpointHead *message);

/* After ORDER_SAVE: lists the blobs, and begins to push the missing ones. The state is borrowed
 * until that upload is over. Sets *is_listed, unless the server has told another worker meanwhile. */
bool checkpoint_save(struct loop_job *job, struct uploads *uploads, uint64_t step,
                     const struct packed_state *state, bool *is_listed);

struct loaded_checkpoint {
    struct checkpoint_head head;
    uint64_t run;
    uint64_t steps_done; /* of the job, when the checkpoint was the newest */
    struct packed_state packed;
};

/* Reads the newest checkpoint, if there is one. own: a state whose blobs need not travel. */
bool checkpoint_load(struct loop_job *job, const struct packed_state *own,
                     struct loaded_checkpoint *to);

/* Asks the coordinator for all but the blobs. Free *op after every code. Sets no failure. */
gf_code checkpoint_ask_coordinator(struct loop_job *job, gf_op **op, gf_error *error);

/* How far the job is on its coordinator. */
struct job_progress {
    struct checkpoint_head head;
    uint64_t steps_done;
    uint64_t placement; /* its id; 0: there is none */
};

bool checkpoint_ask(struct loop_job *job, struct job_progress *progress);

struct reseed {
    uint64_t run;
    uint64_t step;
    uint64_t replaces;      /* a placement that must end; 0: none */
    uint64_t planned_steps; /* 0: the next claims tell them */
    bool is_finish;
};

/* Recovers the run with this state, unless the job has got as far meanwhile. */
bool checkpoint_reseed(struct loop_job *job, struct uploads *uploads, struct reseed reseed,
                       const struct packed_state *state);

/* The bytes of the state in blobs that have one of these names. */
uint64_t checkpoint_common_bytes(const struct packed_state *state, const struct blob_name *names,
                                 size_t n);
