/* The sums of one round: one buffer, with each node at its offset in the tape. The buffer stays
 * until its round is retired and all replies that read from it are sent. If slow readers keep
 * several, the next fold of their part borrows memory or waits for them.
 *
 * Large results are in segments, which clients can map, if core_config.uses_segments is set. A
 * part keeps its segments for later rounds as far as it has room, since clients have mapped them
 * already.
 *
 * A view shows a segment to a client for as long as the client wants. So the sums are pinned in
 * memory that nobody has reserved, and no round waits for a view. All views together may take a
 * quarter of the memory. A pull that cannot have a view is answered with a body. */
#pragma once

#include "core/core.h"
#include "memory/segment.h"

struct results {
    struct list link; /* entry in part.spare */
    struct part *part;
    struct segment *segment; /* where `data` lies; NULL: in a block of the pool */
    unsigned char *data;
    uint64_t bytes;
    struct node_sum *nodes;
    unsigned refs;
    unsigned views;
    bool retired;   /* the round is gone, and only replies still read the sums */
    bool view_lost; /* a view was lost: its client may read the segment forever */
};

/* For a round of the part. NULL: there is no memory now. */
struct results *results_new(struct core *core, struct part *part);

/* The same, filled with zeros. */
struct results *results_new_zeros(struct core *core, struct part *part);

/* Would new results of the part be in a segment? Tables are not: they need huge pages. */
bool results_are_shared(const struct core *core, const struct part *part);

/* Frees spare segments until the part has room for so many bytes. Returns false if it has not. */
bool results_make_room(struct core *core, struct part *part, uint64_t bytes);

/* Memory for the quantization error of the sums of a round. Only the next fold reads these
 * residuals, so a part needs two of them, however many rounds it retains. NULL: like
 * results_new(). */
struct results *results_new_residuals(struct core *core, struct part *part);

/* The restored sums or residuals of a round. Takes over the tensors of the record. NULL: no
 * memory. */
struct results *results_restore(struct core *core, struct part *part, const struct record *record);

/* NULL is allowed in both. */
void results_ref(struct results *results);
void results_unref(struct core *core, struct results *results);

/* The round is retired or deleted, and gives up its reference. NULL is allowed. */
void results_retire(struct core *core, struct results *results);

/* True if only replies keep the results, and a fold or a new job waits for their memory. */
bool results_are_overdue(const struct core *core, const struct results *results);

/* Returns false if the results are no segment, or if there is no memory for a view. NULL is
 * allowed. */
bool results_begin_view(struct core *core, struct results *results);

/* The view has ended, or is lost with its connection. */
void results_end_view(struct core *core, struct results *results, bool lost);

/* Frees the segments that the part keeps for later rounds. */
void results_free_spare(struct core *core, struct part *part);
