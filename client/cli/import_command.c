/* gradfoldctl import begins an elastic job, or a job with held weights, from a file of gradfoldctl
 * export. The whole file is checked before the job is made. */
#include <inttypes.h>
#include <stdlib.h>

#include "command.h"
#include "gradfold/witnessed.h"
#include "job_settings.h"
#include "pulled_job.h"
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
    if (file->kind == CONTENT_WEIGHTS)
        printf("job %s begins with version %" PRIu64 " of the weights in %s\n", job,
               checkpoint->step, path);
    else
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

/* nodes, tensors: room for each array of the state. */
static bool read_weights(json_t *settings, const gf_state *state, gf_node *nodes,
                         gf_tensor *tensors)
{
    if (json_array_size(json_object_get(settings, "nodes")) != state->n_arrays)
        return false;
    for (size_t id = 0; id < state->n_arrays; id++) {
        const gf_array *array = &state->arrays[id];
        nodes[id] = (gf_node){.dtype = array->dtype, .shape = array->shape, .ndim = array->ndim};
        tensors[id] = (gf_tensor){id, array->dtype, array->shape, array->ndim, array->data};
        if (!job_settings_read_node(settings, id, &nodes[id]))
            return false;
    }
    return true;
}

static enum exit_status create_new_job(gf_client *client, const gf_job_args *args)
{
    gf_job *job = NULL;
    gf_error error;
    gf_code code =
        gf_job_describe(client, args->name, args->part, GF_DEFAULT_TIMEOUT, NULL, &error);
    if (code == GF_NOT_FOUND)
        code = gf_job_create(client, args, &job, &error);
    const bool is_created = job != NULL && job->created; /* another creator may have been faster */
    gf_job_free(job);
    if (code == GF_OK && !is_created)
        return print_failure(STATUS_FAILED,
                             "cannot import job '%s': ALREADY_EXISTS: the job exists. Choose a "
                             "different name, or export and delete that job first",
                             args->name);
    return print_call(code, &error, NULL, "import job", args->name);
}

static enum exit_status import_weights(gf_client *client, const char *job, const char *path,
                                       const struct checkpoint_file *file)
{
    const gf_state *state = &file->checkpoint.state;
    const char *part_text = checkpoint_file_metadata(file, PART_KEY);
    json_auto_t *settings = json_loads(checkpoint_file_metadata(file, SETTINGS_KEY), 0, NULL);
    gf_node *nodes = calloc(state->n_arrays + 1, sizeof *nodes);
    gf_tensor *tensors = calloc(state->n_arrays + 1, sizeof *tensors);
    struct named_part named;
    gf_job_args args = {.size = sizeof args,
                        .name = job,
                        .part = part_text != NULL ? &named.part : NULL,
                        .nodes = nodes,
                        .n_nodes = state->n_arrays,
                        .holds_weights = true,
                        .initial = tensors,
                        .n_initial = state->n_arrays,
                        .initial_version = file->checkpoint.step};
    enum exit_status status;
    if (nodes == NULL || tensors == NULL)
        status = print_no_memory();
    else if (part_text != NULL && !named_part_read(&named, part_text))
        status = print_failure(STATUS_FILE,
                               "cannot read '%s': the metadata '" PART_KEY "' is wrong", path);
    else if (!job_settings_read_rules(settings, &args) ||
             !read_weights(settings, state, nodes, tensors))
        status = print_failure(STATUS_FILE,
                               "cannot read '%s': the metadata '" SETTINGS_KEY "' is missing or "
                               "wrong. If you edit an exported file, keep all its metadata",
                               path);
    else
        status = create_new_job(client, &args);
    free(nodes);
    free(tensors);
    return status;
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

enum exit_status import_command(const struct command_line *line)
{
    if (line->n_operands < 2)
        return print_failure(STATUS_USAGE, "FILE is missing: gradfoldctl import JOB FILE");
    const char *job = line->operands[0], *path = line->operands[1];
    struct checkpoint_file file;
    gf_client *client = NULL;
    struct error reason;
    enum exit_status status = STATUS_DONE;
    struct storage *storage = storage_open(path, &(struct storage_options){NULL, NULL}, &reason);
    if (storage == NULL)
        return print_failure(STATUS_FILE, "cannot import job '%s': %s", job, reason.message);
    if (!checkpoint_file_read(&file, storage, path, &reason))
        status = print_failure(STATUS_FILE, "cannot read '%s': %s", path, reason.message);
    else if (file.kind == CONTENT_SUMS)
        status = print_failure(STATUS_FILE,
                               "cannot import '%s': it has the sums of one round, from which no "
                               "job can continue. If they are a model, pass them to create_job() "
                               "as `initial`",
                               path);
    storage_release(storage);
    if (status == STATUS_DONE)
        status = command_connect(line, &client);
    if (status == STATUS_DONE && file.kind == CONTENT_WEIGHTS)
        status = import_weights(client, job, path, &file);
    else if (status == STATUS_DONE)
        status = import_checkpoint(client, job, &file);
    gf_close(client);
    if (status == STATUS_DONE && !command_line_on(line, "quiet"))
        print_imported(job, path, &file);
    checkpoint_file_free(&file);
    return status;
}
