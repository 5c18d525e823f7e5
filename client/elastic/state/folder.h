/* A worker's use of the checkpoint folder, which outlives all machines. docs/design/elastic.md has
 * the rules, and storage/checkpoint_folder.h the files. Without a folder, nothing happens.
 *
 * 1. A worker without a state loads the most recent whole file, if that is ahead of all servers.
 *    From then on it is like any worker whose servers have lost their disks.
 * 2. A worker writes a file after ORDER_WRITE, and for a result or a leave().
 * 3. If the listing before that write shows a result of other workers, as after a laptop has slept,
 *    the worker loads that instead. On a GPU, its own result would be a second model.
 *
 * What can go wrong:
 *   1  a file is incomplete or damaged     it is skipped, with a warning
 *   1  the folder or a file is unreadable  the worker ends, because it may have the only model
 *   1  the job's directory is empty        the worker ends, because a mount may hide the files
 *   1  the file has a different secret     a join command's worker waits until a server has a run
 *   2  the job's first file fails          the worker ends, while that loses nothing
 *   2  the folder is full                  older files are deleted, and the write is repeated
 *   2  a write fails or hangs              the worker warns, and takes no such order for a while */
#pragma once

#include "elastic/state/loop_state.h"

/* `gradfold worker` sets GRADFOLD_WORKER_SECRET_HASH to a hash of the job's secret, which each file
 * gets as metadata. GRADFOLD_WORKER_JOINED_RUN exists only under a join command, and has the run that
 * the machine has trained before, or 0. */
#define SECRET_HASH_KEY "secret_hash"

/* The metadata of a file that must be equal for all workers of a job. */
struct spec_metadata {
    const char *pairs[24]; /* key, value, key, value, NULL; has room for more */
    size_t n;
    char microbatches[12], gradients[20];
};

void folder_describe_spec(const struct loop_job *job, struct spec_metadata *metadata);

/* directory: NULL takes the environment's variable. Fails if the folder cannot be read. */
bool folder_open(gf_loop *loop, const char *directory);
void folder_close(gf_loop *loop);

/* Step 1, after job_join(). Sets *rejoins if the worker must check its servers again, because it
 * now has a state or knows more of the runs. */
bool folder_resume(gf_loop *loop, bool *rejoins);

/* Copies the tombstone of the worker's run to the folder, if the run has one. */
void folder_store_own_tombstone(gf_loop *loop);

/* Before the last turn, a worker that leaves waits only briefly, so that a server gets its state. */
enum write_turn {
    WRITE_ORDERED,       /* after ORDER_WRITE */
    WRITE_BEFORE_UPLOAD, /* of the worker's last state */
    WRITE_LAST
};

/* Step 2: writes the state of the worker's position, unless the folder has it. Returns false if the
 * folder still lacks it. That is a failure of the loop only for the job's first file. */
bool folder_write(gf_loop *loop, const gf_state *state, bool is_finish, enum write_turn turn);

/* Writes job.witness beside the worker's last file, if it is of that step. Sets no failure, unless
 * the wait is interrupted. */
void folder_add_witness(gf_loop *loop, enum write_turn turn);

/* Step 3. After folder_write() has found a result, load it before the next step or claim. A damaged
 * file is skipped, and the state then stays. */
bool folder_has_shown_result(const gf_loop *loop);
bool folder_load_result(gf_loop *loop);
