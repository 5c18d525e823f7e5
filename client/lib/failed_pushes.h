/* A call can fail although its push has counted, and programs then simply call again. So the handle
 * remembers each final push whose call has failed. The next push of that job and worker takes over
 * its identity if the library draws the sequence and the two are equal, or if both have the same
 * sequence. The server then sees a repetition.
 *
 * Several asynchronous pushes can fail together, and their retries can come in any order. A push
 * that repeats none of them shows that the program has moved on from those whose errors it has got.
 * From then on, only the sequence of such a push names it. Hold the lock for failed_pushes_*(). */
#pragma once

#include "lib/client.h"

/* Call it before the submission of a push of the program. */
void failed_pushes_match(gf_client *client, struct request *push);

/* The operation of the push has failed. Its tensors must still be valid. Returns a reference, or
 * NULL without memory.
 * is_silent: the program may never learn of the failure. Until it does, an equal push is new. */
struct failed_push *failed_pushes_add(gf_client *client, const struct request *push,
                                      bool is_silent);

/* Either ends the reference: the program has got the error, or has freed the operation without it.
 * NULL is allowed, and the handle may be closed. */
void failed_push_note_seen(struct failed_push *failed);
void failed_push_release(struct failed_push *failed);

void failed_pushes_free(gf_client *client);
