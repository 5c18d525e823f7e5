/* The requests of a pull from a spread job.
 *
 * The sums of slices arrive in the caller's memory. They count only if the stamps of all pieces
 * are equal, so each pull also gets those. A stamp is complete when its round is closed. */
#pragma once

#include "lib/spread_job.h"

struct spread_pull {
    uint64_t round; /* GF_NEWEST_ROUND: the servers choose; the caller may set it later */
    bool no_wait;
    gf_gradient *gradients; /* the caller's */
    size_t n_gradients;
    gf_view *view; /* owned until the caller takes it; NULL: none */
    /* The wanted slices, share by share, and in each share wave by wave. */
    gf_gradient *slices;
    uint32_t *wholes;      /* for each of them, the index in `gradients` */
    uint32_t *wave_begins; /* for each wave of each share, and then the number of all */
    gf_gradient *stamps;   /* in the same order */
    double (*stamp_sums)[STAMP_NUMBERS];
};

/* Call spread_pull_free() also after an error. */
gf_code spread_pull_init(struct spread_pull *pull, const struct spread_job *job,
                         const gf_pull_args *args, gf_error *error);
void spread_pull_free(struct spread_pull *pull);

/* The arguments for the wanted slices of some waves of a share. They may have no gradients. */
gf_pull_args spread_pull_slices(const struct spread_pull *pull, const struct spread_job *job,
                                uint32_t share, uint32_t wave, uint32_t n_waves);

gf_pull_args spread_pull_stamps(const struct spread_pull *pull, const struct spread_job *job,
                                uint32_t share);

/* Call it when all stamps have arrived. GF_ROUND_LOST: they differ. GF_OUT_OF_RANGE: no mean. */
gf_code spread_pull_judge(const struct spread_pull *pull, const struct spread_job *job,
                          gf_error *error);

/* Call it when all slices have arrived, too. Completes the caller's gradients. */
void spread_pull_finish(const struct spread_pull *pull, const struct spread_job *job);
