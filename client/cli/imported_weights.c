#include "imported_weights.h"

#include <stdlib.h>

#include "gradfold/pieces.h"
#include "job_settings.h"
#include "pulled_job.h"

/* -- Reading the values -- */

struct weights_reader {
    struct checkpoint_file *file;
    struct error error; /* CODE_OK: the file has not failed */
};

static bool weights_on_begin(void *context)
{
    struct weights_reader *reader = context;
    return checkpoint_file_rewind(reader->file, &reader->error);
}

static bool weights_on_read(void *context, void *data, size_t bytes)
{
    struct weights_reader *reader = context;
    return checkpoint_file_take(reader->file, data, bytes, &reader->error);
}

static bool weights_on_end(void *context)
{
    struct weights_reader *reader = context;
    return checkpoint_file_finish(reader->file, &reader->error);
}

static enum exit_status create_new_job(gf_client *client, const gf_job_args *args, const char *path,
                                       struct checkpoint_file *file)
{
    struct weights_reader reader = {.file = file};
    const gf_initial_reader initial = {weights_on_begin, weights_on_read, weights_on_end, &reader};
    gf_job *job = nullptr;
    gf_error error;
    gf_code code =
        gf_job_describe(client, args->name, args->part, GF_DEFAULT_TIMEOUT, nullptr, &error);
    if (code == GF_NOT_FOUND)
        code = gf_job_create_reading(client, args, &initial, &job, &error);
    const bool is_created =
        job != nullptr && job->created; /* another creator may have been faster */
    gf_job_free(job);
    if (code == GF_NON_FINITE || code == GF_INVALID_ARGUMENT) /* damage may be the cause */
        checkpoint_file_finish(file, &reader.error);
    if (reader.error.code != CODE_OK)
        return print_failure(STATUS_FILE, "cannot read '%s': %s", path, reader.error.message);
    if (code == GF_OK && !is_created)
        return print_failure(STATUS_FAILED,
                             "cannot import job '%s': ALREADY_EXISTS: the job exists. Choose a "
                             "different name, or export and delete that job first",
                             args->name);
    return print_call(code, &error, nullptr, "import job", args->name);
}

/* -- Reading the nodes -- */

static enum exit_status refuse_metadata(const char *path, const char *key)
{
    return print_failure(STATUS_FILE,
                         "cannot read '%s': the metadata '%s' is missing or wrong. If you edit an "
                         "exported file, keep all its metadata",
                         path, key);
}

/* Returns an object with the index of each tensor by its name. NULL: there is no memory. */
static json_t *tensors_by_name(const gf_state *state)
{
    json_auto_t *indices = json_object();
    for (size_t i = 0; i < state->n_arrays; i++) {
        const bool is_number = state->arrays[i].data != nullptr;
        if (!is_number &&
            json_object_set_new(indices, state->arrays[i].name, json_integer((json_int_t)i)) != 0)
            return nullptr;
    }
    return json_incref(indices);
}

static int compare_offsets_of_nodes(const void *left, const void *right, void *node_offsets)
{
    const uint64_t *offsets = node_offsets;
    const uint64_t a = offsets[((const gf_tensor *)left)->node];
    const uint64_t b = offsets[((const gf_tensor *)right)->node];
    return (a > b) - (a < b);
}

/* Gives each node of the settings the tensor of its name, and sorts the tensors like the file. */
static enum exit_status match_nodes(json_t *settings, const char *path,
                                    const struct checkpoint_file *file, gf_node *nodes,
                                    gf_tensor *tensors, uint64_t *offsets)
{
    const size_t n_nodes = job_settings_count_nodes(settings);
    json_auto_t *unmatched = tensors_by_name(&file->checkpoint.state);
    if (unmatched == nullptr)
        return print_no_memory();
    for (size_t id = 0; id < n_nodes; id++) {
        gf_node *node = &nodes[id];
        struct short_text id_name;
        if (!job_settings_read_node(settings, id, node))
            return refuse_metadata(path, SETTINGS_KEY);
        const char *name = tensor_name_of_node(node, id, &id_name);
        const json_t *index = json_object_get(unmatched, name);
        if (index == nullptr)
            return print_failure(STATUS_FILE, "cannot read '%s': the tensor '%.255s' is missing",
                                 path, name);
        const gf_array *array = &file->checkpoint.state.arrays[json_integer_value(index)];
        offsets[id] = file->offsets[json_integer_value(index)];
        json_object_del(unmatched, name);
        node->dtype = array->dtype;
        node->shape = array->shape;
        node->ndim = array->ndim;
        tensors[id] = (gf_tensor){id, array->dtype, array->shape, array->ndim, nullptr};
    }
    const char *extra = json_object_iter_key(json_object_iter(unmatched));
    if (extra != nullptr)
        return print_failure(STATUS_FILE,
                             "cannot read '%s': the tensor '%.255s' is no node of the exported job",
                             path, extra);
    qsort_r(tensors, n_nodes, sizeof *tensors, compare_offsets_of_nodes, offsets);
    return STATUS_DONE;
}

/* Returns the key of a metadata that is wrong, or NULL. */
static const char *read_job_args(const struct checkpoint_file *file, json_t *settings,
                                 struct named_part *named, gf_job_args *args)
{
    const char *part = checkpoint_file_metadata(file, PART_KEY);
    const char *training = checkpoint_file_metadata(file, TRAINING_KEY);
    if (!job_settings_read_rules(settings, args))
        return SETTINGS_KEY;
    if (part != nullptr && !named_part_read(named, part))
        return PART_KEY;
    if (training != nullptr && !training_read(&args->training, training))
        return TRAINING_KEY;
    args->part = part != nullptr ? &named->part : nullptr;
    args->given_names = checkpoint_file_metadata(file, GIVEN_NAMES_KEY);
    return nullptr;
}

enum exit_status import_weights(gf_client *client, const char *job, const char *path,
                                struct checkpoint_file *file)
{
    json_auto_t *settings = json_loads(checkpoint_file_metadata(file, SETTINGS_KEY), 0, nullptr);
    const size_t n_nodes = job_settings_count_nodes(settings);
    gf_node *nodes = calloc(n_nodes + 1, sizeof *nodes);
    gf_tensor *tensors = calloc(n_nodes + 1, sizeof *tensors);
    uint64_t *offsets = calloc(n_nodes + 1, sizeof *offsets);
    struct named_part named;
    gf_job_args args = {.size = sizeof args,
                        .name = job,
                        .nodes = nodes,
                        .n_nodes = n_nodes,
                        .holds_weights = true,
                        .initial = tensors,
                        .n_initial = n_nodes,
                        .initial_version = file->checkpoint.step};
    const char *wrong_key = read_job_args(file, settings, &named, &args);
    enum exit_status status;
    if (nodes == nullptr || tensors == nullptr || offsets == nullptr)
        status = print_no_memory();
    else if (wrong_key != nullptr)
        status = refuse_metadata(path, wrong_key);
    else
        status = match_nodes(settings, path, file, nodes, tensors, offsets);
    if (status == STATUS_DONE)
        status = create_new_job(client, &args, path, file);
    free(nodes);
    free(tensors);
    free(offsets);
    return status;
}
