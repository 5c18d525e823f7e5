/* The checkpoints of an elastic job, on its server.
 *
 * A checkpoint is a round with one push, in a part that retains one round. So the server decides
 * which of two checkpoints counts, and replaces the old one only by a whole new one.
 *
 * 1. A writer reads the head of the newest checkpoint. If that has an earlier step, the writer
 *    pushes to the next round. If another writer was first, it begins again. So steps only rise.
 * 2. A part has a fixed size. For a state that has outgrown it, the writer creates a larger part.
 *    Writers always take the largest part, and delete smaller ones once it has the newest step. */
#pragma once

#include "loop/loop_job.h"
#include "loop/packed_state.h"

struct checkpoint_head {
    uint64_t format; /* 0: there is no checkpoint */
    uint64_t step;
    uint64_t bytes; /* of the packed state */
    uint64_t hash;
    uint64_t is_finish; /* 1: gf_loop_finish() has saved it */
};

/* A checkpoint on its way to the server. */
struct checkpoint_save {
    struct checkpoint_head head;
    struct packed_state *state; /* borrowed; NULL: no save is under way */
    gf_op *op;                  /* NULL: the server has this step already */
    bool has_smaller_parts;
    bool was_accepted; /* the last save that has ended counts */
};

bool checkpoint_part_is_named(const char *part);

bool checkpoint_read_head(struct loop_job *job, struct checkpoint_head *head);

/* Reads the newest checkpoint. If there is none, head->format is 0. */
bool checkpoint_load(struct loop_job *job, struct checkpoint_head *head,
                     struct packed_state *state);

bool checkpoint_save_begin(struct loop_job *job, struct checkpoint_save *save, uint64_t step,
                           bool is_finish, struct packed_state *state);

/* Gives another worker the time that a checkpoint of this size usually needs, and no more. If all
 * workers sent theirs at once, the server would need memory for all. */
bool checkpoint_let_other_save(struct loop_job *job, uint64_t step, uint64_t bytes);

/* Waits until the server has a checkpoint of this step or of a later one. Does nothing if no save
 * is under way. */
bool checkpoint_save_end(struct loop_job *job, struct checkpoint_save *save);
