/* Pushes and pulls of a backward worker. On a Unix socket, contributions lie in a buffer, and sums
 * are read in a view.
 *
 * All functions print an error and return false if they fail. */
#pragma once

#include <gradfold/gradfold.h>

#include "graph.h"

/* When a worker ends itself, relative to one of its pushes. */
enum moment {
    NEVER,
    BEFORE, /* nothing is sent yet */
    DURING, /* the server may have no part, some or all of the push */
    AFTER,  /* the verdict has arrived */
};

struct exchange {
    gf_client *client;
    gf_client *second; /* with `twice`: sends each push a second time */
    const char *job;   /* borrowed */
    uint32_t worker;
    bool shared; /* uses buffers and views */
    bool twice;
    enum moment moment; /* the moment at which the process ends itself */
    size_t fatal_push;  /* the push of that moment, from 1 */
    size_t pushed;      /* number of pushes so far */
};

/* Connects to the address. The caller sets the other members of `exchange` before. */
MUST_USE bool exchange_open(struct exchange *exchange, const char *address);
void exchange_close(struct exchange *exchange);

/* Creates the job of this tape, or finds it. Each node expects the contributions of one backward
 * pass. */
MUST_USE bool exchange_create_job(struct exchange *exchange, const struct tape *tape,
                                  uint32_t world_size);

/* Pushes all contributions as one push. Its sequence is the number of the push, so a repetition
 * counts once. Prints "push SEQUENCE ACCEPTED" or DUPLICATE. Checks that the server ignores only
 * contributions to frozen nodes, and that it accepts one of two equal pushes. */
MUST_USE bool exchange_push(struct exchange *exchange, const struct contributions *contributions,
                            const struct tape *tape, bool final);

/* Waits until node `id` is complete and copies its sum to `gradient`. Prints "pull STATE ID
 * CONTRIBUTIONS ELEMENT…". Checks the number of contributions. */
MUST_USE bool exchange_pull(const struct exchange *exchange, const struct tape *tape, size_t id,
                            void *gradient);
