/* The structure behind gf_loop. These files implement gradfold/elastic.h, each with one job:
 *
 *   loop.c          the order of the program's calls, as a state machine
 *   open.c          opening, releasing and closing a loop
 *   recovery.c      bringing the worker in step with its job: checkpoints, joins and failovers
 *   result.c        the end of a training
 *   gradient_stream.h   gradients that come in pieces
 *   finite.h        the refusal of NaNs and infinities
 *   folder.h        the checkpoint folder
 *   determinism.c   the determinism check
 *   witness.h       the check of a worker that has loaded a checkpoint
 *   comparison.h    the periodic check
 *   memory_estimate.h   the host memory that the job needs on this machine
 *   diagnostics.c   warnings about a worker's state and speed
 *   user_state.c    all reads and writes of the program's state */
#pragma once

#include <inttypes.h>

#include "elastic/job/device_state.h"
#include "elastic/job/neighbors.h"
#include "elastic/servers/checkpoints.h"
#include "elastic/state/comparison.h"
#include "elastic/step/metrics.h"
#include "elastic/step/recomputation.h"
#include "storage/checkpoint_folder.h"

/* Where the program is. loop.c has the table of the transitions. */
enum phase {
    PHASE_OPENED,        /* the program has not asked for a step yet */
    PHASE_BETWEEN_STEPS, /* within next_step() or finish(): only here is the state saved */
    PHASE_STEP_BEGUN,    /* the program has a step, and has not asked for a micro-batch */
    PHASE_COMPUTING,     /* the program has a micro-batch that it has not pushed */
    PHASE_PUSHED,
    PHASE_HAS_OUTCOME, /* the pass over the micro-batches has ended */
    PHASE_UPDATING,    /* the program has taken the mean */
    PHASE_PLAN_DONE,   /* next_step() has returned false; a larger plan may follow */
    PHASE_FINISHED,    /* the program has called finish() */
    PHASE_OVER,        /* next_step() has returned false after finish() */
    PHASE_LEFT,        /* next_step() has returned false after leave() */
    PHASES
};

enum check_stage {
    CHECK_OVER,
    CHECK_DUE,
    CHECK_FIRST_TIME,
    CHECK_SECOND_TIME
};

/* See elastic/state/determinism.h. */
struct determinism_check {
    enum check_stage microbatch, update;
    struct packed_state before;         /* the state before the repeated step */
    struct packed_state before_hashes;  /* of its arrays */
    struct packed_state reference;      /* hashes before the micro-batch, or after the update */
    struct packed_state first_gradient; /* of the repeated micro-batch */
    struct fingerprint first_sample;    /* of the repeated micro-batch, if it was finite */
    uint32_t first_weight;
    bool compares_gradients;  /* the host has memory for `first_gradient` */
    bool changes_state_early; /* the program changes its state before a step has its mean */
    bool has_contributed;     /* this worker has added a micro-batch, or has begun the run */
};

/* See elastic/state/witness.h. */
struct witness_check {
    bool is_on;
    bool is_due;    /* the worker has skipped steps by a load, and has not been checked since */
    bool may_check; /* false from a check until the worker's next gradient counts */
    /* The state with which the step `digest_step` has begun, if that may be a checkpoint. */
    struct state_digest digest;
    uint64_t digest_step;
    bool is_checking; /* loop.recomputation is of the witness */
    bool is_extra;    /* the program computes a micro-batch only to give a witness */
    bool is_last;     /* see gf_loop_begin_last_witness() */
    gf_op *sending;
};

/* See elastic/state/memory_estimate.h. */
struct memory_estimate {
    bool is_active; /* false: the job is too small to matter */
    uint64_t limit_bytes;
    bool is_limit_given; /* by GRADFOLD_HOST_MEMORY */
    bool is_container;   /* a control group sets the limit */
    struct neighbors neighbors;
    unsigned workers;       /* of the job under this limit, at the last count */
    uint64_t program_bytes; /* host memory of this worker without gradfold */
    uint64_t gpu_bytes;     /* what this worker takes of it through an integrated GPU */
    uint64_t state_bytes;   /* with the optimizer's moments */
    uint64_t updated_ms;
};

/* See elastic/state/gradient_stream.h. */
struct gradient_stream {
    bool is_open;      /* the current micro-batch has got a piece */
    bool only_samples; /* the micro-batch is not added, so only its fingerprint is taken */
    uint32_t weight;
    size_t n_begun;       /* one more than the gradient of the last piece */
    size_t slice;         /* that gets the next byte */
    uint32_t chunk;       /* of the last slice that was added */
    uint8_t *split_slice; /* the beginning of `slice`, from earlier pieces */
    uint64_t split_bytes;
    struct fingerprint fingerprint; /* of the slices that were added */
    uint8_t *gathered;              /* all gradients, at layout.offsets; NULL: slices are added */
    const void **arrays;            /* with `gathered`: the gradients that were given */
};

/* See elastic/state/folder.h. */
struct loop_folder {
    struct job_folder files;
    struct folder_file own;     /* the last file that this worker has written or loaded */
    struct folder_file result;  /* of other workers, if `is_complete`; it is not loaded yet */
    struct folder_file foreign; /* the last file that was refused for its secret; run 0: none */
    uint64_t first_step; /* of the newest file at the worker's start, which it never deletes */
    bool lacks_witness;  /* the worker has written `own`, and no witness beside it yet */
    bool has_skipped;    /* a file was damaged, so a file's name proves nothing */
    bool
        has_damaged_result; /* `result` could not be loaded, so the worker finishes the job itself */
    bool has_warned;        /* of the skipped files */
    bool is_prepared;       /* a listing without checkpoints was checked, and is believed */
    unsigned empty_listings; /* in a row, of a job directory that exists */
    int channel;             /* to the thread of a write that has not ended; -1: there is none */
    bool has_tried;          /* the worker has begun a write before */
    bool has_failed;         /* in its last write */
    bool has_hung;           /* that write has had its whole time */
    uint32_t pause_ms;       /* after the last failed write */
};

struct gf_loop {
    struct loop_job job;
    gf_loop_args args;     /* without the name and the gradients; owns `settings` */
    gf_client *own_client; /* job.given, if the program has given no client; else NULL */
    enum phase phase;
    uint64_t updates; /* optimizer steps that this worker has made */

    /* The current step. */
    struct step work;
    bool is_replay;        /* see gf_loop_is_replay() */
    bool has_taken_zeros;  /* the last mean that the program has taken was of a lost step */
    bool has_undone_zeros; /* see user_state_undo_zeros() */
    uint32_t index;        /* of the last micro-batch that the program has got */
    uint64_t
        computing_from_us;   /* when the program got that micro-batch, or returned from its push */
    uint64_t before_push_us; /* the program's time for that micro-batch until its push began */
    uint64_t adding_from_us; /* the step's time of computing when the push began */
    bool
        pushes_in_background; /* the program computes the next micro-batch during this one's push */
    bool has_begun_early;     /* the program has begun this micro-batch during the last push */
    uint32_t improvable_steps; /* steps in a row that a setting would have shortened */
    const void **pushed;       /* room for the arrays of a micro-batch */
    struct gradient_stream stream;
    struct metrics metrics;

    /* Recovery. */
    bool is_joined;    /* the worker has a coordinator, and nothing has failed since */
    uint32_t retry_ms; /* the pause before the next attempt to join; 0 after each step */
    /* The checkpoint that equals the state. It does not exist once a step has changed the state. */
    struct checkpoint_head loaded;
    struct loaded_checkpoint fetched; /* replaces the state before the next step */
    struct device_state device_state; /* supervises what the last get_state() has given */
    uint64_t state_bytes;
    uint64_t hash_us;        /* how long the last hash of the state has taken */
    uint64_t own_saved_step; /* the last step whose checkpoint this worker has uploaded */
    uint64_t non_finite;     /* NaNs and infinities in the state, at the last count */
    uint64_t finished_hash;  /* of the state when gf_loop_finish() returned */

    struct loop_folder *folder; /* NULL: the worker has no checkpoint folder */
    struct determinism_check check;
    struct comparison comparison;
    struct witness_check witness;
    struct recomputation recomputation; /* for one of the last two */
    struct arithmetic arithmetic;
    struct fingerprint sample; /* of the micro-batch that is pushed, if a check needs it */
    uint64_t joined_step;      /* of the checkpoint with which the worker has begun */
    struct memory_estimate memory;
    uint64_t behind_since_ms;   /* when the worker found itself behind the job; 0: it is not */
    uint64_t behind_since_step; /* steps that the job had done then */
};

static inline bool loop_has_failed(const gf_loop *loop)
{
    return loop->job.failure.code != GF_OK;
}

/* Is the current micro-batch only for a witness or a comparison, so that it is not added? */
static inline bool loop_discards_microbatch(const gf_loop *loop)
{
    return loop->recomputation.is_active || loop->witness.is_extra;
}

/* Fails with a mistake of the program. */
static inline bool loop_fail_in_step(gf_loop *loop, const char *what)
{
    return loop_fail(&loop->job, GF_INVALID_ARGUMENT, "step %" PRIu64 ": %s",
                     loop->job.position.step, what);
}
