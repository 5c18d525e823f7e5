/* A pull of spread weights is one request to each share, for the same nodes.
 *
 * Slices arrive in the caller's memory, and rows in memory of the pull, from which they are copied to
 * their places. If the caller wants a whole table, all that the shares give is copied from views. */
#pragma once

#include "lib/spread_job.h"

/* A table of which the caller wants some rows. */
struct asked_rows {
    bool exists;
    size_t n;
    uint8_t *owners; /* the share of each row */
    uint8_t *memory; /* has `owners`, and the ids and the rows of each share */
};

struct held_pull {
    gf_gradient *gradients; /* the caller's */
    size_t n_gradients;
    gf_view *view; /* the caller's result, owned until the caller takes it; NULL: none */
    bool has_whole_table;
    bool has_slices;
    gf_gradient *of_shares;   /* share by share, and in each like `gradients` */
    struct asked_rows *asked; /* for each gradient */
};

/* Sets requests[share], which are not submitted. The caller frees those that are set, and calls
 * held_pull_free(), also after an error. */
gf_code held_pull_init(struct held_pull *pull, gf_client *client, const struct spread_job *job,
                       const gf_pull_args *args, struct request *requests[static SERVERS_MAX],
                       gf_error *error);
void held_pull_free(struct held_pull *pull);

/* Call it when all requests have succeeded. Completes the caller's gradients. */
gf_code held_pull_finish(struct held_pull *pull, const struct spread_layout *layout,
                         gf_error *error);
