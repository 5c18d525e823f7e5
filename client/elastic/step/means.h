/* The means of a step. They are pulled from the step's beginning on, so each chunk comes as soon as
 * the server has it. Those of the gradients land in the program's memory, if it has offered some. */
#pragma once

#include "elastic/servers/placement.h"

struct means {
    const struct layout *layout;
    uint8_t **arrays; /* where the mean of each array lies in this step */
    void **offered;   /* the program's memory for each gradient, from the next step on */
    bool has_offer;
    uint8_t *own; /* all gradients, at layout.offsets; NULL: they are in the program's memory */
    uint8_t *auxiliary;  /* all other arrays */
    bool is_pulled;      /* in this step */
    gf_gradient *slices; /* where each slice is received, and what it is made of */
    gf_op **pulls;       /* one for each chunk; NULL: it is not being pulled */
};

/* Returns false without memory. Call means_free() in any case. */
bool means_init(struct means *means, const struct layout *layout);
void means_free(struct means *means);

/* gradients: see gf_loop_set_mean_memory() */
void means_offer_memory(struct means *means, void *const *gradients);

/* Cancels all pulls, and chooses the memory for a step. */
bool means_begin_step(struct loop_job *job, struct means *means);

/* Moves the means out of the program's memory, which may change them. */
bool means_keep_copy(struct loop_job *job, struct means *means);

/* Does nothing if they are pulled already. */
bool means_pull(struct loop_job *job, struct means *means, uint64_t step);

/* Waits for all chunks of a step that is done. waited_ms: zeros, which become the wait for each shard
 * server */
bool means_wait(struct loop_job *job, struct means *means, uint64_t waited_ms[static SERVERS_MAX]);

void means_cancel(struct means *means);

static inline const void *means_array(const struct means *means, size_t array)
{
    return means->arrays[array];
}

/* What the sum of the array was divided by. 0: no micro-batch has given it. */
uint32_t means_weight(const struct means *means, size_t array);

/* Has a micro-batch with a weight above 0 given the array? */
static inline bool means_has_array(const struct means *means, size_t array)
{
    return means_weight(means, array) > 0;
}
