/* What happened in the jobs, for the dashboard and for notebooks.
 *
 * 1. When a round closes, its times, gradients and scalars are written down as JSON. So are refused
 *    pushes and missing workers. Of jobs with many short rounds, only some rounds are kept.
 * 2. The entries of a deleted job stay until a new job takes its name, or all entries together
 *    exceed 16 MiB. If that is not enough, the rounds of the largest jobs are thinned.
 * 3. With a state directory, a thread writes new entries to a file once a second, and a restarted
 *    server reads them again. Nothing but the dashboard depends on it.
 *
 * While the server runs, all functions but history_open() and history_free() need the core's mutex. */
#pragma once

#include <uv.h>

#include "admin/text.h"
#include "base/must.h"
#include "core/watch.h"

struct history;

/* Returns NULL without memory. */
struct history *history_new(const struct core *core);

/* Writes the last entries to the file. NULL is allowed. */
void history_free(struct history *history);

/* Refuses files of a later format, to which history_open() must not add. */
enum code history_check_format(const char *folder, struct error *error);

/* Reads the files of an earlier server, and adds new entries to them. The first ones tell that the
 * jobs of the core were restored. Call it before other threads use the core. mutex: of the core */
void history_open(struct history *history, const char *folder, uv_mutex_t *mutex, uint64_t now_ms);

/* A client has created the part. If that begins a new job, its name gets an empty history. */
void history_note_creation(struct history *history, const struct part *part);

/* Adds a closed round, if it belongs to the main part of its job. Internal parts have no
 * history. */
void history_add_round(struct history *history, const struct round *round);

/* Adds an event in the open round of the part. detail: may contain text from clients. */
void history_add_event(struct history *history, const struct part *part, const char *event,
                       const char *detail);

/* Call it once a second, and before the server ends. Notes which jobs wait or have finished, and
 * adds the last round of those that pause. now_ms: on the core's clock */
void history_review(struct history *history, uint64_t now_ms, bool is_last);

/* Writes a JSON object with the rounds and events of the job. after: only entries with a larger id.
 * An answer can end before the newest entry: then `more` is true, and the reader continues after
 * the id `last`. Returns false if the job has no entries at all. */
bool history_write(const struct history *history, const char *job, uint64_t after,
                   struct text *out);
