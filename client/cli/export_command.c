/* gradfoldctl export writes a job as a safetensors file: the newest checkpoint of an elastic job,
 * and the weights or else the newest sums of any other job. */
#include <errno.h>
#include <inttypes.h>
#include <stdio.h>
#include <stdlib.h>

#include "command.h"
#include "gradfold/witnessed.h"
#include "interrupt.h"
#include "pulled_job.h"
#include "storage/checkpoint_file.h"

const struct command_option export_options[] = {
    {.name = "force",
     .letter = 'f',
     .kind = OPTION_SWITCH,
     .help = "replace an existing file, unless it has a later step or version"},
    {.name = "subtree",
     .value = "KEY",
     .kind = OPTION_TEXT,
     .help = "write only this part of the state, such as model"},
    {.name = "part",
     .value = "PART",
     .kind = OPTION_TEXT,
     .help = "of a job with parts, write this one: NAME or NAME:NUMBER"},
    {.name = "allow-older",
     .kind = OPTION_SWITCH,
     .help = "export even if the newest steps may be missing"},
    OPTION_SERVER,
    OPTION_TIMEOUT,
    OPTION_QUIET,
    OPTION_HELP,
};

static bool export_is_interrupted(void)
{
    return interrupt_wait(-1, 0) < 0;
}

/* After a total loss, an engine starts the workers again, and they begin at step 0. The next regular
 * export would then replace the only copy of the model. */
static enum exit_status check_file_is_not_later(struct storage *storage, const char *path,
                                                uint64_t step, enum file_content content)
{
    uint64_t file_step;
    enum file_content file_content;
    struct error error;
    if (!checkpoint_file_read_step(storage, path, &file_step, &file_content, &error))
        return print_failure(STATUS_FILE, "cannot replace '%s': its step cannot be read: %s", path,
                             error.message);
    if (file_step > step)
        return print_failure(STATUS_FILE,
                             "cannot replace '%s': it has %s %" PRIu64
                             ", and the job has only %s %" PRIu64 ". %s if you do not need it",
                             path, file_content_counter(file_content), file_step,
                             file_content_counter(content), step,
                             file_content == CONTENT_SUMS ? "Remove the file"
                                                          : "Import the file, or remove it");
    return STATUS_DONE;
}

/* Comes before the download of the state, which may take long. */
static enum exit_status check_name_is_usable(struct storage *storage, const char *path,
                                             bool replaces)
{
    uint8_t *content;
    uint64_t bytes;
    struct error error;
    const int failure = storage_read(storage, path, 0, &content, &bytes, &error);
    free(content);
    if (!replaces && (failure == 0 || failure == EISDIR))
        return print_failure(STATUS_FILE, "cannot write '%s': the file exists. --force replaces it",
                             path);
    if (failure != 0 && failure != ENOENT && storage_is_url(path))
        return print_failure(STATUS_FILE, "cannot write '%s': %s", path, error.message);
    return STATUS_DONE;
}

static void print_exported(const char *path, const char *job, uint64_t step,
                           enum file_content content)
{
    if (content == CONTENT_WEIGHTS)
        printf("%s has version %" PRIu64 " of the weights of job %s\n", path, step, job);
    else if (content == CONTENT_SUMS)
        printf("%s has the sums of round %" PRIu64 " of job %s\n", path, step, job);
    else
        printf("%s has the state of job %s after %" PRIu64 " step%s\n", path, job, step,
               text_plural(step));
}

/* metadata: as in checkpoint_file_options. */
static enum exit_status export_file(const struct command_line *line, struct storage *storage,
                                    const gf_checkpoint *checkpoint, enum file_content content,
                                    const char *const *metadata)
{
    const char *job = line->operands[0], *path = line->operands[1];
    const struct checkpoint_file_options options = {.content = content,
                                                    .subtree = command_line_text(line, "subtree"),
                                                    .metadata = metadata,
                                                    .replaces = command_line_on(line, "force"),
                                                    .is_cancelled = export_is_interrupted};
    struct error error;
    if (options.replaces) {
        const enum exit_status status =
            check_file_is_not_later(storage, path, checkpoint->step, content);
        if (status != STATUS_DONE)
            return status;
    }
    interrupt_catch(); /* so that Ctrl-C leaves no temporary file */
    if (!checkpoint_file_write(storage, path, checkpoint, &options, &error))
        return print_failure(export_is_interrupted() ? STATUS_INTERRUPTED : STATUS_FILE,
                             "cannot write '%s': %s", path, error.message);
    if (!command_line_on(line, "quiet"))
        print_exported(path, job, checkpoint->step, content);
    return STATUS_DONE;
}

/* A subtree is for other programs, which have no use for the witness. */
static enum exit_status export_checkpoint(const struct command_line *line, struct storage *storage,
                                          const gf_checkpoint *checkpoint)
{
    const char *const metadata[] = {WITNESS_KEY, gf_checkpoint_witness(checkpoint), NULL};
    const bool has_witness = metadata[1] != NULL && command_line_text(line, "subtree") == NULL;
    return export_file(line, storage, checkpoint, CONTENT_CHECKPOINT,
                       has_witness ? metadata : NULL);
}

/* Downloads the job. An elastic job sets *checkpoint, and any other job fills `pulled`. */
static enum exit_status download_job(const struct command_line *line, gf_client *client,
                                     gf_checkpoint **checkpoint, struct pulled_job *pulled)
{
    const char *job = line->operands[0], *subtree = command_line_text(line, "subtree");
    gf_error error;
    if (command_line_text(line, "part") != NULL)
        return pulled_job_read(pulled, line, client);
    /* An elastic job can be on any server of the list, and only this call searches them all. */
    const gf_code code = gf_checkpoint_read(
        client, job, subtree, command_line_on(line, "allow-older"), checkpoint, &error);
    if (code == GF_NOT_FOUND)
        return pulled_job_read(pulled, line, client);
    return print_call(code, &error, NULL, "export job", job);
}

enum exit_status export_command(const struct command_line *line)
{
    if (line->n_operands < 2)
        return print_failure(STATUS_USAGE, "FILE is missing: gradfoldctl export JOB FILE");
    const char *job = line->operands[0], *path = line->operands[1];
    gf_client *client = NULL;
    gf_checkpoint *checkpoint = NULL;
    struct pulled_job pulled = {.job = NULL};
    struct error reason;
    struct storage *storage = storage_open(
        path, &(struct storage_options){.is_cancelled = export_is_interrupted}, &reason);
    if (storage == NULL)
        return print_failure(STATUS_FILE, "cannot export job '%s': %s", job, reason.message);
    enum exit_status status = check_name_is_usable(storage, path, command_line_on(line, "force"));
    if (status == STATUS_DONE)
        status = command_connect(line, &client);
    if (status == STATUS_DONE)
        status = download_job(line, client, &checkpoint, &pulled);
    gf_close(client);
    if (status == STATUS_DONE && checkpoint != NULL)
        status = export_checkpoint(line, storage, checkpoint);
    else if (status == STATUS_DONE)
        status = export_file(line, storage, &pulled.checkpoint, pulled.content, pulled.metadata);
    pulled_job_free(&pulled);
    gf_checkpoint_free(checkpoint);
    storage_release(storage);
    return status;
}
