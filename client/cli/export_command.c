/* gradfoldctl export writes the newest checkpoint of an elastic job as a safetensors file. */
#include <errno.h>
#include <inttypes.h>
#include <stdio.h>
#include <stdlib.h>

#include "command.h"
#include "interrupt.h"
#include "storage/checkpoint_file.h"

const struct command_option export_options[] = {
    {.name = "force",
     .letter = 'f',
     .kind = OPTION_SWITCH,
     .help = "replace an existing file, unless it contains a later step"},
    {.name = "subtree",
     .value = "KEY",
     .kind = OPTION_TEXT,
     .help = "write only this part of the state, such as model"},
    {.name = "allow-older",
     .kind = OPTION_SWITCH,
     .help = "export even if a newer checkpoint may exist"},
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
                                                uint64_t step)
{
    uint64_t file_step;
    struct error error;
    if (!checkpoint_file_read_step(storage, path, &file_step, &error))
        return print_failure(STATUS_FILE, "cannot replace '%s': its step cannot be read: %s", path,
                             error.message);
    if (file_step > step)
        return print_failure(STATUS_FILE,
                             "cannot replace '%s': it has step %" PRIu64
                             ", and the job has only step %" PRIu64
                             ". Import the file, or remove it if you do not need it",
                             path, file_step, step);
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

static enum exit_status export_file(struct storage *storage, const gf_checkpoint *checkpoint,
                                    const char *path, const struct command_line *line)
{
    const struct checkpoint_file_options options = {.subtree = command_line_text(line, "subtree"),
                                                    .replaces = command_line_on(line, "force"),
                                                    .is_cancelled = export_is_interrupted};
    struct error error;
    interrupt_catch(); /* so that Ctrl-C leaves no temporary file */
    if (checkpoint_file_write(storage, path, checkpoint, &options, &error))
        return STATUS_DONE;
    return print_failure(export_is_interrupted() ? STATUS_INTERRUPTED : STATUS_FILE,
                         "cannot write '%s': %s", path, error.message);
}

enum exit_status export_command(const struct command_line *line)
{
    if (line->n_operands < 2)
        return print_failure(STATUS_USAGE, "FILE is missing: gradfoldctl export JOB FILE");
    const char *job = line->operands[0], *path = line->operands[1];
    const bool replaces = command_line_on(line, "force");
    gf_client *client = NULL;
    gf_checkpoint *checkpoint = NULL;
    gf_error error;
    struct error reason;
    struct storage *storage = storage_open(
        path, &(struct storage_options){.is_cancelled = export_is_interrupted}, &reason);
    if (storage == NULL)
        return print_failure(STATUS_FILE, "cannot export job '%s': %s", job, reason.message);
    enum exit_status status = check_name_is_usable(storage, path, replaces);
    if (status == STATUS_DONE)
        status = command_connect(line, &client);
    if (status == STATUS_DONE)
        status = print_call(gf_checkpoint_read(client, job, command_line_text(line, "subtree"),
                                               command_line_on(line, "allow-older"), &checkpoint,
                                               &error),
                            &error, NULL, "export job", job);
    gf_close(client);
    if (status == STATUS_DONE && replaces)
        status = check_file_is_not_later(storage, path, checkpoint->step);
    if (status == STATUS_DONE)
        status = export_file(storage, checkpoint, path, line);
    if (status == STATUS_DONE && !command_line_on(line, "quiet"))
        printf("%s has the state of job %s after %" PRIu64 " step%s\n", path, job, checkpoint->step,
               text_plural(checkpoint->step));
    gf_checkpoint_free(checkpoint);
    storage_release(storage);
    return status;
}
