/* What a handle remembers of the program's pushes, so that later calls mean what it expects:
 *
 *   - A final push names the worker's earlier asynchronous pushes of its round whose outcome the
 *     program has not seen. The server refuses the final push unless they have counted.
 *   - A pull names the handle's last push to a numbered round. The server then knows which round a
 *     pull without a number means, and which worker has returned after a restart. With held
 *     weights, a push to the open round counts too, as soon as its answer has named the round.
 *   - A push to held weights reports the last version that the handle has pulled.
 *   - A push repeats one whose call has failed: see lib/failed_pushes.h.
 *
 * The elastic loop and the collectives have their own rules, and do not use this file. */
#pragma once

#include "lib/op.h"

/* For each push and pull that the program makes. */
extern const struct op_watcher own_pushes_watcher;

/* A push to a numbered round has ended with this code. */
void own_rounds_note_ended(struct own_rounds *own, struct own_round push, gf_code code);

/* Frees what the handle remembers. */
void own_pushes_free(gf_client *client);
