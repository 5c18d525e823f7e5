/* Creates or joins a spread job with held weights. The values of one creator count on all shares:
 *
 *   1. All creators ask for share 0. The one that makes it is the loader, and the others wait.
 *   2. The loader deletes the shares that a dead loader has left, makes new ones, and sends its
 *      tensors.
 *   3. It ends the loading of share 0 only when all others are stored. So the job exists whole, or
 *      share 0 vanishes with the loader's connection.
 *   4. Each creator then asks for all shares with its own spec, which may enlarge them. */
#pragma once

#include "gradfold/pieces.h"
#include "lib/client.h"

/* gf_job_create_reading() with `spread` and held weights. *job is set on success only. */
gf_code held_create(gf_client *client, const gf_job_args *args, const gf_initial_reader *reader,
                    gf_job **job, gf_error *error);
