/* Resumes a job from its checkpoint folder. See elastic/state/folder.h. */
#include <errno.h>
#include <stdlib.h>
#include <string.h>
#include <sys/param.h>
#include <unistd.h>

#include "base/settings.h"
#include "elastic/state/folder.h"
#include "elastic/state/user_state.h"
#include "link/report.h"
#include "storage/checkpoint_file.h"

#define CANNOT_KEEP_JOB "cannot keep job '%s' in the checkpoint folder: %s"

enum {
    /* A worker that starts at the same moment needs this time to put the marker into the directory
     * that it has just made, or to begin the run. */
    EMPTY_LISTINGS_MAX = 10,
    EMPTY_LISTING_PAUSE_MS = 500,
    FOREIGN_FILE_PAUSE_MS = 500
};

void folder_describe_spec(const struct loop_job *job, struct spec_metadata *to)
{
    const Gradfold__V1__ElasticSpec *spec = &job->spec;
    const char *const pairs[][2] = {{"microbatches", to->microbatches},
                                    {"reduction", (int)spec->reduction == GF_SUM ? "sum" : "mean"},
                                    {"rounding", rounding_name((enum rounding)spec->rounding)},
                                    {"settings", spec->settings},
                                    {"gradients_hash", to->gradients}};
    *to = (struct spec_metadata){.n = sizeof pairs / sizeof **pairs};
    memcpy(to->pairs, pairs, sizeof pairs);
    snprintf(to->microbatches, sizeof to->microbatches, "%" PRIu32, spec->microbatches);
    snprintf(to->gradients, sizeof to->gradients, "%016" PRIx64, spec->gradients_hash);
}

static bool list_folder(gf_loop *loop)
{
    struct job_folder *files = &loop->folder->files;
    const int failure = job_folder_list(files);
    struct error error;
    if (failure == 0)
        return true;
    job_folder_explain_listing(files, failure, &error);
    return loop_fail(&loop->job, GF_INVALID_ARGUMENT, "%s", error.message);
}

/* The caller frees the folder, also after a failure. */
static gf_code list_job_folder(struct job_folder *folder, const char *directory, const char *job,
                               const char *python, gf_error *error)
{
    struct error message = {.code = CODE_OK};
    int failure = job_folder_init(folder, directory, job, &(struct storage_options){python, NULL});
    if (failure != 0) {
        error_set(&message, CODE_INVALID_ARGUMENT, CANNOT_KEEP_JOB, job, folder->reason.message);
    } else {
        failure = job_folder_list(folder);
        job_folder_explain_listing(folder, failure, &message);
    }
    return failure == 0 ? GF_OK : report(error, GF_INVALID_ARGUMENT, "%s", message.message);
}

gf_code gf_checkpoint_find_run(const char *directory, const char *job, const char *python,
                               uint64_t *run, gf_error *error)
{
    struct job_folder folder;
    const gf_code code = list_job_folder(&folder, directory, job, python, error);
    *run = 0;
    for (size_t i = 0; i < folder.n_files && *run == 0; i++) {
        const struct folder_file *file = &folder.files[i];
        if (job_folder_tombstone(&folder, file->run) == NULL)
            *run = file->run;
    }
    job_folder_free(&folder);
    return code;
}

gf_code gf_checkpoint_is_run_deleted(const char *directory, const char *job, const char *python,
                                     uint64_t run, bool *is_deleted, gf_error *error)
{
    struct job_folder folder;
    const gf_code code = list_job_folder(&folder, directory, job, python, error);
    const struct folder_file *tombstone = job_folder_tombstone(&folder, run);
    *is_deleted = tombstone != NULL && tombstone->kind == FILE_DELETED;
    job_folder_free(&folder);
    return code;
}

static bool is_of_live_run(const gf_loop *loop, const struct folder_file *file)
{
    return job_folder_tombstone(&loop->folder->files, file->run) == NULL &&
           tombstone_list_find(&loop->job.tombstones, file->run) == RUN_LIVES;
}

bool folder_open(gf_loop *loop, const char *directory)
{
    struct loop_job *job = &loop->job;
    directory = directory != NULL ? directory : setting_text(SETTING_CHECKPOINT_DIR);
    if (directory == NULL || directory[0] == '\0')
        return true;
    loop->folder = calloc(1, sizeof *loop->folder);
    if (loop->folder == NULL)
        return loop_fail_for_memory(job);
    loop->folder->channel = -1;
    job->folder.exists = true;
    struct job_folder *files = &loop->folder->files;
    const struct storage_options options = {.python = loop->args.python};
    if (job_folder_init(files, directory, job->name, &options) != 0)
        return loop_fail(job, GF_INVALID_ARGUMENT, CANNOT_KEEP_JOB, job->name,
                         files->reason.message);
    loop_log(job, false, "reading the checkpoint folder '%s'", directory); /* a dead mount hangs */
    if (!list_folder(loop))
        return false;
    job->folder.may_have_run = loop->folder->files.n_files > 0;
    return true;
}

void folder_close(gf_loop *loop)
{
    if (loop->folder == NULL)
        return;
    if (loop->folder->channel >= 0)
        close(loop->folder->channel);
    storage_cancel(loop->folder->files.storage);
    job_folder_free(&loop->folder->files);
    free(loop->folder);
}

/* -- Tombstones -- */

/* Without them, a deleted job would return from the folder when its servers are replaced. */
static void store_tombstones(gf_loop *loop)
{
    struct job_folder *files = &loop->folder->files;
    int failure = 0;
    for (size_t i = 0; i < files->n_files && failure == 0; i++) {
        const uint64_t run = files->files[i].run;
        const enum run_fate fate = tombstone_list_find(&loop->job.tombstones, run);
        if (fate != RUN_LIVES && job_folder_tombstone(files, run) == NULL)
            failure = job_folder_add_tombstone(
                files, run, fate == RUN_DELETED ? FILE_DELETED : FILE_SUPERSEDED);
    }
    if (failure != 0)
        loop_log(&loop->job, true, "cannot note in '%s' that a training was deleted: %s",
                 files->path, files->reason.message);
}

void folder_store_own_tombstone(gf_loop *loop)
{
    if (loop->folder == NULL ||
        loop->folder->channel >= 0) /* the mount may hang this thread, too */
        return;
    if (tombstone_list_find(&loop->job.tombstones, loop->job.run) == RUN_LIVES)
        return;
    if (job_folder_list(&loop->folder->files) == 0)
        store_tombstones(loop);
}

/* -- Loading -- */

static uint64_t hex_metadata(const struct checkpoint_file *content, const char *key)
{
    const char *text = checkpoint_file_metadata(content, key);
    return text != NULL ? strtoull(text, NULL, 16) : 0;
}

/* Returns false, with empty `content`, if the file is skipped or the loop has failed. */
static bool read_whole_file(gf_loop *loop, const struct folder_file *file,
                            struct checkpoint_file *content)
{
    char path[PATH_MAX];
    struct error error = {.message = "it is incomplete, or a worker is still writing it"};
    job_folder_path(&loop->folder->files, file, path);
    bool is_read = false;
    if (file->is_complete)
        is_read = checkpoint_file_read(content, loop->folder->files.storage, path, &error);
    if (is_read) { /* an edited or renamed file must not pass for a checkpoint of the run */
        if (content->has_checksum && content->checkpoint.step == file->step &&
            hex_metadata(content, "run") == file->run)
            return true;
        error_set(&error, CODE_MALFORMED, "its content does not match its name");
    }
    if (content->is_later)
        loop_fail(&loop->job, GF_INVALID_ARGUMENT, "cannot read the checkpoint '%.300s': %s", path,
                  error.message);
    /* The file may be sound. To skip it would give up its steps because of a fault of the mount. */
    else if (content->read_errno != 0)
        loop_fail(&loop->job, GF_INVALID_ARGUMENT,
                  "cannot read the checkpoint '%.300s': %s. Try again, or remove the file to "
                  "resume from an older one",
                  path, error.message);
    else if (!loop->folder->has_warned)
        loop_log(&loop->job, true, "the checkpoint '%s' is skipped: %.*s%s", path,
                 (int)strcspn(error.message, "."), error.message,
                 file->kind == FILE_LAST ? ". A program had ended the job at that step" : "");
    loop->folder->has_skipped = true;
    checkpoint_file_free(content);
    *content = (struct checkpoint_file){.content = NULL};
    return false;
}

/* Fails if the file's settings differ from the job's. The error names the first difference. */
static bool check_file_spec(gf_loop *loop, const struct checkpoint_file *content)
{
    struct spec_metadata own;
    loop_adopt_settings(&loop->job, checkpoint_file_metadata(content, "settings"));
    if (loop_has_failed(loop))
        return false;
    folder_describe_spec(&loop->job, &own);
    for (const char *const *pair = own.pairs; *pair != NULL; pair += 2) {
        const char *saved = checkpoint_file_metadata(content, pair[0]), *wanted = pair[1];
        saved = saved != NULL ? saved : "";
        if (strcmp(saved, wanted) == 0)
            continue;
        for (size_t n; n = strcspn(saved, "\n") + 1, strncmp(saved, wanted, n) == 0; saved += n)
            wanted += n;
        return loop_fail(&loop->job, GF_ALREADY_EXISTS,
                         "cannot resume job '%s' from '%s': it has the %s '%.*s', not "
                         "'%.*s'. " LOOP_OTHER_JOB_ADVICE,
                         loop->job.name, loop->folder->files.path, pair[0],
                         (int)MIN(strcspn(saved, "\n"), 100), saved,
                         (int)MIN(strcspn(wanted, "\n"), 100), wanted);
    }
    return true;
}

static bool load_file(gf_loop *loop, const struct folder_file *file,
                      const struct checkpoint_file *content)
{
    struct loop_job *job = &loop->job;
    struct packed_state *view = &loop->fetched.packed;
    char path[PATH_MAX];
    gf_error error;
    if (!check_file_spec(loop, content))
        return false;
    if (packed_state_view(view, &content->checkpoint.state, &error) != GF_OK)
        return loop_fail_with(job, &error);
    job->id = job->run = file->run;
    loop->fetched.steps_done = file->step;
    loop->fetched.head =
        (struct checkpoint_head){.exists = true,
                                 .position = {file->step, hex_metadata(content, "lineage")},
                                 .hash = view->hash,
                                 .non_finite = view->non_finite,
                                 .is_finish = file->kind == FILE_LAST,
                                 .is_result = file->kind == FILE_LAST};
    char *witness = job_folder_read_witness(&loop->folder->files, file);
    state_witness_set(&loop->fetched.witness, file->step, view->hash, witness);
    free(witness);
    loop->folder->own = *file;
    loop->folder->lacks_witness = false;
    loop_log(job, false, "loading the checkpoint '%s'",
             job_folder_path(&loop->folder->files, file, path));
    return user_state_take_fetched(loop);
}

bool folder_has_shown_result(const gf_loop *loop)
{
    return loop->folder != NULL && loop->folder->result.is_complete;
}

bool folder_load_result(gf_loop *loop)
{
    const struct folder_file file = loop->folder->result;
    struct checkpoint_file content = {.content = NULL};
    loop->folder->result.is_complete = false;
    loop_log(&loop->job, false,
             "other workers have finished job '%s', so this one loads their result",
             loop->job.name);
    if (read_whole_file(loop, &file, &content))
        load_file(loop, &file, &content);
    else
        loop->folder->has_damaged_result = true;
    checkpoint_file_free(&content);
    return !loop_has_failed(loop);
}

/* A file that is not ahead is not read, because the servers are the faster source. */
static bool is_ahead_of_servers(const struct loop_job *job, const struct folder_file *file)
{
    server_each (server, job->servers) {
        const struct checkpoint_head *head = &server->report.checkpoint;
        const bool has_run = server_is_usable(job, server) && server->report.run == file->run;
        const bool has_step = file->kind != FILE_LAST && head->position.step >= file->step;
        if (!has_run || !head->exists)
            continue;
        if (head->is_finish || has_step)
            return false;
    }
    return true;
}

static void note_first_file(gf_loop *loop, const struct folder_file *file)
{
    loop->job.folder.step = loop->folder->first_step = file->step;
    loop->job.folder.written = file->modified;
}

/* A join command may be that of a deleted job, whose former members could fetch a later training
 * from this machine's server. A member's word proves nothing, because they can pose as members. */
static bool has_foreign_secret(const gf_loop *loop, const struct folder_file *file,
                               const struct checkpoint_file *content)
{
    const char *joined_run = setting_text(SETTING_WORKER_JOINED_RUN);
    if (joined_run == NULL || loop->job.run != 0 || file->run == strtoull(joined_run, NULL, 16))
        return false;
    const char *own = setting_text(SETTING_WORKER_SECRET_HASH);
    const char *saved = checkpoint_file_metadata(content, SECRET_HASH_KEY);
    return own == NULL || saved == NULL || strcmp(own, saved) != 0;
}

static void note_foreign_file(gf_loop *loop, const struct folder_file *file)
{
    if (loop->folder->foreign.run != file->run)
        loop_log(
            &loop->job, false,
            "the checkpoint in '%s' was not saved under the secret of this join command, so "
            "this worker waits until the first machine has loaded it. If that machine is lost, "
            "run its command here, without --server",
            loop->folder->files.path);
    loop->folder->foreign = *file;
}

/* Saves a waiting worker from reading the same file again. */
static bool is_known_as_foreign(const gf_loop *loop, const struct folder_file *file)
{
    const struct folder_file *foreign = &loop->folder->foreign;
    return loop->job.run == 0 && file->run == foreign->run && file->step == foreign->step &&
           file->nonce == foreign->nonce;
}

/* Goes through all files, because a second run must not go unnoticed. Returns false if the most
 * recent one has a foreign secret. */
static bool load_most_recent(gf_loop *loop)
{
    struct loop_job *job = &loop->job;
    const struct job_folder *files = &loop->folder->files;
    bool has_file_of_run = false;
    for (size_t i = 0; i < files->n_files && !loop_has_failed(loop); i++) {
        const struct folder_file *file = &files->files[i];
        struct checkpoint_file content = {.content = NULL};
        if (!is_of_live_run(loop, file) || (has_file_of_run && file->run == job->run))
            continue;
        if (is_known_as_foreign(loop, file))
            return false;
        const bool is_needed = is_ahead_of_servers(job, file);
        bool is_whole = file->is_complete;
        if (is_needed)
            is_whole = read_whole_file(loop, file, &content);
        if (!is_whole)
            continue;
        if (is_needed && has_foreign_secret(loop, file, &content)) {
            checkpoint_file_free(&content);
            note_foreign_file(loop, file);
            loop->folder->has_warned = loop->folder->has_skipped;
            return false;
        }
        if (job->run != 0 && file->run != job->run)
            loop_fail(
                job, GF_CONFLICT,
                "cannot use job '%s': two trainings have this name, run %016" PRIx64
                " %s, and run %016" PRIx64 " with %" PRIu64
                " steps in '%s'. Move the files of the unwanted run elsewhere, or export it and "
                "delete it from its server",
                job->name, job->run, job->has_state ? "in the checkpoint folder" : "on the servers",
                file->run, file->step, files->path);
        else if (is_needed)
            load_file(loop, file, &content);
        checkpoint_file_free(&content);
        note_first_file(loop, file);
        has_file_of_run = true;
    }
    loop->folder->has_warned = loop->folder->has_skipped;
    return true;
}

/* No file was whole. Only a run that has not come beyond its first step may be given up. */
static void check_nothing_is_lost(gf_loop *loop)
{
    const struct job_folder *files = &loop->folder->files;
    for (size_t i = 0; i < files->n_files; i++)
        if (is_of_live_run(loop, &files->files[i]) &&
            files->files[i].step > loop->args.first_step + 1)
            loop_fail(&loop->job, GF_INVALID_ARGUMENT,
                      "cannot resume job '%s': no checkpoint in '%.300s' is whole. Wait until an "
                      "upload has finished, or remove that directory to start a new training",
                      loop->job.name, files->path);
}

/* -- A folder without checkpoints -- */

static bool has_live_file(const gf_loop *loop)
{
    const struct job_folder *files = &loop->folder->files;
    for (size_t i = 0; i < files->n_files; i++)
        if (is_of_live_run(loop, &files->files[i]))
            return true;
    return false;
}

static bool fail_to_write(gf_loop *loop)
{
    return loop_fail(&loop->job, GF_INVALID_ARGUMENT,
                     "cannot write to the checkpoint folder '%.300s': %s. Check its permissions "
                     "and its free space",
                     loop->folder->files.path, loop->folder->files.reason.message);
}

/* gradfold never leaves the directory of a job empty. So the mount may hide the checkpoints, and a
 * new training would be a second run, for which each later worker is refused. */
static bool doubt_empty_listing(gf_loop *loop)
{
    if (++loop->folder->empty_listings < EMPTY_LISTINGS_MAX)
        return loop_pause(&loop->job, EMPTY_LISTING_PAUSE_MS);
    return loop_fail(&loop->job, GF_INVALID_ARGUMENT,
                     "cannot begin job '%s': its checkpoint folder '%.200s' exists, but shows no "
                     "file. A mount may hide the checkpoints, so mount it again. If the directory "
                     "is really empty, remove it",
                     loop->job.name, loop->folder->files.path);
}

/* Checks a listing that has no checkpoint, and marks the folder as one that awaits its first file.
 * Sets *rejoins if the listing is still in doubt. */
static bool prepare_first_file(gf_loop *loop, bool *rejoins)
{
    struct loop_folder *folder = loop->folder;
    struct job_folder *files = &folder->files;
    int failure = 0;
    if (folder->empty_listings == 0)
        failure = job_folder_refresh(files);
    if (failure != 0)
        return fail_to_write(loop);
    if (files->is_empty && loop->job.run == 0) {
        *rejoins = true;
        return doubt_empty_listing(loop);
    }
    folder->is_prepared = true;
    /* In a listing that may be wrong, the marker would let the next worker begin a second run. */
    if (files->is_empty || files->has_marker || has_live_file(loop))
        return true;
    failure = job_folder_add_marker(files);
    if (failure != 0)
        return fail_to_write(loop);
    return true;
}

bool folder_resume(gf_loop *loop, bool *rejoins)
{
    struct loop_job *job = &loop->job;
    *rejoins = false;
    if (loop->folder == NULL || job->has_state) /* a worker with a state needs no file */
        return true;
    if (!list_folder(loop))
        return false;
    if (!loop->folder->is_prepared && !has_live_file(loop)) {
        if (!prepare_first_file(loop, rejoins))
            return false;
        if (*rejoins)
            return true;
    }
    store_tombstones(loop);
    const struct folder_file *tombstone = job_folder_tombstone(&loop->folder->files, job->run);
    if (tombstone != NULL) { /* the servers have missed the deletion, and must hear of it first */
        tombstone_list_add(&job->tombstones, job->run,
                           tombstone->kind == FILE_DELETED ? RUN_DELETED : RUN_SUPERSEDED);
        *rejoins = true;
        return true;
    }
    job->folder.step = 0;
    if (!load_most_recent(loop)) { /* to go on would begin a second run beside the folder's */
        *rejoins = true;
        return loop_pause(job, FOREIGN_FILE_PAUSE_MS);
    }
    if (job->run == 0 && !job->folder.may_have_run)
        check_nothing_is_lost(loop);
    /* After a load, the run must be registered. If the files gave no run, the join has not yet
     * waited for all servers, which a new run needs. */
    *rejoins = job->has_state || (job->run == 0 && job->folder.may_have_run);
    job->folder.may_have_run = false;
    return !loop_has_failed(loop);
}
