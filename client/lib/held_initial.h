/* Divides the initial weights of a spread job among its shares, piece by piece. Each share must know
 * its number of rows at its creation, so a reader is read twice if there are raw ids. */
#pragma once

#include "lib/loading.h"
#include "lib/spread_job.h"

struct held_initial {
    const struct loading *loading;
    const struct spread_layout *layout;
    uint8_t **owners;      /* for each node with initial ids: the share of each row */
    uint64_t *stored_rows; /* share by share, and in each node by node */
};

/* The tensors have passed initial_check(). Call held_initial_free() also after an error. */
gf_code held_initial_init(struct held_initial *initial, const struct loading *loading,
                          const struct spread_layout *layout, gf_error *error);
void held_initial_free(struct held_initial *initial);

/* Sends all tensors to the shares with these ids, and waits for the answers. */
gf_code held_initial_send(const struct held_initial *initial, const uint64_t *ids, gf_error *error);

/* Sends a push without tensors, and waits for the answer. Unless it ends the loading of the share, it
 * only shows that the loader is alive. */
gf_code held_initial_report(const struct held_initial *initial, uint32_t share, uint64_t id,
                            bool ends, gf_error *error);
