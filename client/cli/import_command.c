/* gradfoldctl import begins an elastic job from a file of gradfoldctl export. The whole file is
 * checked before the job is made. */
#include <inttypes.h>

#include "command.h"
#include "storage/checkpoint_file.h"

const struct command_option import_options[] = {
    OPTION_SERVER,
    OPTION_TIMEOUT,
    OPTION_QUIET,
    OPTION_HELP,
};

static void print_imported(const char *job, const char *path, const struct checkpoint_file *file)
{
    const gf_checkpoint *checkpoint = &file->checkpoint;
    printf("job %s begins with the state of %s after %" PRIu64 " step%s\n", job, path,
           checkpoint->step, text_plural(checkpoint->step));
    if (checkpoint_file_metadata(file, "run") != NULL)
        printf("This is a new training. It takes the settings of its first worker, not those of "
               "the file, and continues even if the file's job had ended.\n");
    if (!file->has_checksum)
        printf("The file has no checksum, so its values were not checked for damage.\n");
    if (checkpoint->state.tree_definition == NULL)
        printf("Only a program in C can resume this job: the file lacks the metadata 'tree'.\n");
}

enum exit_status import_command(const struct command_line *line)
{
    if (line->n_operands < 2)
        return print_failure(STATUS_USAGE, "FILE is missing: gradfoldctl import JOB FILE");
    const char *job = line->operands[0], *path = line->operands[1];
    struct checkpoint_file file;
    gf_client *client = NULL;
    gf_error error;
    struct error reason;
    enum exit_status status = STATUS_DONE;
    struct storage *storage = storage_open(path, &(struct storage_options){NULL, NULL}, &reason);
    if (storage == NULL)
        return print_failure(STATUS_FILE, "cannot import job '%s': %s", job, reason.message);
    if (!checkpoint_file_read(&file, storage, path, &reason))
        status = print_failure(STATUS_FILE, "cannot read '%s': %s", path, reason.message);
    storage_release(storage);
    if (status == STATUS_DONE)
        status = command_connect(line, &client);
    if (status == STATUS_DONE)
        status = print_call(gf_checkpoint_import(client, job, &file.checkpoint, &error), &error,
                            NULL, "import job", job);
    gf_close(client);
    if (status == STATUS_DONE && !command_line_on(line, "quiet"))
        print_imported(job, path, &file);
    checkpoint_file_free(&file);
    return status;
}
