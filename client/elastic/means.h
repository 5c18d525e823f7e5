/* The means of a step. They are pulled from the step's beginning on, so each chunk comes as soon as
 * the server has it. */
#pragma once

#include "elastic/placement.h"

struct means {
    const struct layout *layout;
    uint8_t *data;       /* all arrays, at layout.offsets */
    gf_gradient *slices; /* where each slice is received, and what it is made of */
    gf_op **pulls;       /* one for each chunk; NULL: it is not being pulled */
};

/* Returns false without memory. Call means_free() in any case. */
bool means_init(struct means *means, const struct layout *layout);
void means_free(struct means *means);

bool means_pull(struct loop_job *job, struct means *means, uint64_t step);

/* Waits for all chunks of a step that is done. */
bool means_wait(struct loop_job *job, struct means *means);

void means_cancel(struct means *means);

static inline const void *means_array(const struct means *means, size_t array)
{
    return means->data + means->layout->offsets[array];
}

/* What the sum of the array was divided by. 0: no micro-batch has given it. */
uint32_t means_weight(const struct means *means, size_t array);

/* Has a micro-batch with a weight above 0 given the array? */
static inline bool means_has_array(const struct means *means, size_t array)
{
    return means_weight(means, array) > 0;
}
