/* gradfoldctl import begins an elastic job, or a job with held weights, from a file of gradfoldctl
 * export. The whole file is checked before the job is made. */
#include <inttypes.h>

#include "changed_settings.h"
#include "command.h"
#include "gradfold/witnessed.h"
#include "imported_weights.h"
#include "storage/checkpoint_file.h"

const struct command_option import_options[] = {
    {.name = "world-size",
     .value = "N",
     .kind = OPTION_COUNT,
     .min = 1,
     .max = UINT32_MAX,
     .help = "change the number of workers. A job that waits for all\n"
             "its workers still does so, unless --quorum is given"},
    {.name = "quorum",
     .value = "N",
     .kind = OPTION_COUNT,
     .min = 1,
     .max = UINT32_MAX,
     .help = "change the number of workers that a round needs"},
    {.name = "spread",
     .kind = OPTION_SWITCH,
     .help = "divide held weights among all servers of the list. This is\n"
             "the default for the file of a spread job"},
    {.name = "set",
     .value = "CHANGE",
     .kind = OPTION_TEXT,
     .help = "change a setting of the job's optimizer, as in lr=0.01, or\n"
             "of a node's own, as in user:lr=0.01 or 'layers.*:eps=1e-6'.\n"
             "Can be repeated. The names are lr, weight_decay, momentum,\n"
             "beta1, beta2, eps and initial_accumulator_value"},
    OPTION_SERVER,
    OPTION_TIMEOUT,
    OPTION_QUIET,
    OPTION_HELP,
};

static void print_imported(const char *job, const char *path, const struct checkpoint_file *file)
{
    const gf_checkpoint *checkpoint = &file->checkpoint;
    if (file->kind == CONTENT_CHECKPOINT)
        printf("job %s begins with the state of %s after %" PRIu64 " step%s\n", job, path,
               checkpoint->step, text_plural(checkpoint->step));
    if (checkpoint_file_metadata(file, "run") != NULL)
        printf("This is a new training. It takes the settings of its first worker, not those of "
               "the file, and continues even if the file's job had ended.\n");
    if (!file->has_checksum)
        printf("The file has no checksum, so its values were not checked for damage.\n");
    if (file->kind == CONTENT_CHECKPOINT && checkpoint->state.tree_definition == NULL)
        printf("Only a program in C can resume this job: the file lacks the metadata 'tree'.\n");
}

static enum exit_status import_checkpoint(gf_client *client, const char *job,
                                          const struct checkpoint_file *file)
{
    const char *witness = checkpoint_file_metadata(file, WITNESS_KEY);
    gf_error error;
    const gf_code code =
        gf_checkpoint_import_witnessed(client, job, &file->checkpoint, witness, &error);
    return print_call(code, &error, NULL, "import job", job);
}

/* Held weights stay in the file, and are read while they are sent. */
static enum exit_status open_file(struct checkpoint_file *file, struct storage *storage,
                                  const char *path)
{
    struct error reason;
    bool is_read = checkpoint_file_open(file, storage, path, &reason);
    if (is_read && file->kind == CONTENT_CHECKPOINT)
        is_read = checkpoint_file_load(file, &reason);
    if (!is_read)
        return print_failure(STATUS_FILE, "cannot read '%s': %s", path, reason.message);
    if (file->kind == CONTENT_SUMS)
        return print_failure(STATUS_FILE,
                             "cannot import '%s': it has the sums of one round, from which no "
                             "job can continue. If they are a model, pass them to create_job() "
                             "as `initial`",
                             path);
    return STATUS_DONE;
}

enum exit_status import_command(const struct command_line *line)
{
    if (line->n_operands < 2)
        return print_failure(STATUS_USAGE, "FILE is missing: gradfoldctl import JOB FILE");
    const char *job = line->operands[0], *path = line->operands[1];
    struct checkpoint_file file;
    gf_client *client = NULL;
    struct error reason;
    struct storage *storage = storage_open(path, &(struct storage_options){NULL, NULL}, &reason);
    if (storage == NULL)
        return print_failure(STATUS_FILE, "cannot import job '%s': %s", job, reason.message);
    enum exit_status status = open_file(&file, storage, path);
    if (status == STATUS_DONE && file.kind != CONTENT_WEIGHTS && changed_settings_are_given(line))
        status =
            print_failure(STATUS_USAGE,
                          "cannot import '%s' with --world-size, --quorum or --set: it is the "
                          "checkpoint of an elastic job, whose first worker gives the settings",
                          path);
    if (status == STATUS_DONE && file.kind != CONTENT_WEIGHTS && command_line_on(line, "spread"))
        status = print_failure(STATUS_USAGE,
                               "cannot import '%s' with --spread: it is the checkpoint of an "
                               "elastic job, which chooses its servers itself",
                               path);
    if (status == STATUS_DONE)
        status = command_connect(line, &client);
    if (status == STATUS_DONE && file.kind == CONTENT_WEIGHTS)
        status = import_weights(line, client, &file);
    else if (status == STATUS_DONE)
        status = import_checkpoint(client, job, &file);
    gf_close(client);
    if (status == STATUS_DONE && !command_line_on(line, "quiet"))
        print_imported(job, path, &file);
    checkpoint_file_free(&file);
    storage_release(storage);
    return status;
}
