/* The pieces of a push to a spread job.
 *
 * The whole push is checked before a piece is made. Each piece is a push that is not final, with
 * its wave as the sequence. It also adds the hash of the whole push to its stamp. So the pieces of
 * two different pushes conflict, and a round that mixes them has unequal stamps. */
#pragma once

#include "lib/spread_job.h"

/* The first numbers of a stamp have 16 bits of the hash each, so that their sums are exact. */
enum {
    STAMP_HAS_TENSORS = STAMP_NUMBERS - 1 /* the index of a number that is 1 or 0 */
};

struct spread_push {
    uint64_t round;
    uint32_t worker;
    uint32_t ignored;        /* tensors for frozen nodes */
    struct request **pieces; /* not submitted; the caller may take them, and leave NULL */
    uint8_t *copies;         /* of slices that are not sent from the caller's memory */
    double stamp[STAMP_NUMBERS];
};

/* The push must not move afterwards. Call spread_push_free() also after an error. */
gf_code spread_push_init(struct spread_push *push, gf_client *client, const struct spread_job *job,
                         const gf_push_args *args, gf_error *error);
void spread_push_free(struct spread_push *push, const struct spread_job *job);

/* Makes the final push to a share, which has no tensors, and counts only after all its pieces. The
 * lock may be held. */
gf_code spread_push_final(const struct spread_push *push, gf_client *client,
                          const struct spread_job *job, uint32_t share, struct request **request,
                          gf_error *error);

/* -- Also for lib/held_push.h -- */

/* Searches the tensor for NaNs, and adds it to *hash, unless that is NULL. */
enum code spread_scan_tensor(const gf_tensor *tensor, uint64_t elements, bool rejects_non_finite,
                             uint64_t *hash, struct error *why);

gf_code spread_refuse_tensor(const struct tape *model, const gf_push_args *args, uint64_t node,
                             const struct error *why, gf_error *error);

/* A slice of a quantized tensor has its own scales in front of its codes. */
static inline bool spread_needs_copy(const gf_push_args *args, const gf_tensor *tensor)
{
    return args->copy || dtype_has_scales((enum dtype)tensor->dtype);
}

/* Returns the data of a slice. If that needs a copy, makes it at *room, and moves *room behind it. */
const void *spread_slice_data(const struct tape *model, const gf_push_args *args,
                              const gf_tensor *tensor, struct cut cut, uint8_t **room);
