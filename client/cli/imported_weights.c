#include "imported_weights.h"

#include <inttypes.h>
#include <stdlib.h>
#include <sys/param.h>

#include "base/shape.h"
#include "changed_settings.h"
#include "gradfold/pieces.h"
#include "job_settings.h"
#include "pulled_job.h"
#include "weight_arrays.h"

/* A tensor of the file. */
struct imported_array {
    uint32_t node;
    enum array_kind kind;
    const gf_array *array;
    uint64_t offset, bytes;
};

struct imported_job {
    const char *path;
    struct checkpoint_file *file;
    gf_job_args args;
    struct imported_array *arrays; /* in the end, one for each of args.initial */
    size_t n_arrays;

    /* The memory that `args` points to. */
    struct named_part named;
    gf_optimizer optimizer;
    gf_node *nodes;
    gf_optimizer *optimizers; /* for each node, like the next two */
    gf_uniform *inits;
    uint64_t **shapes; /* of the tables with raw ids */
    gf_tensor *tensors;
};

/* -- Reading the values -- */

struct weights_reader {
    struct checkpoint_file *file;
    const struct imported_array *arrays; /* the file's other tensors are skipped */
    size_t n_begun;
    uint64_t left;      /* the bytes of the last begun array that are not read yet */
    struct error error; /* CODE_OK: the file has not failed */
};

static bool weights_on_begin(void *context)
{
    struct weights_reader *reader = context;
    reader->n_begun = 0;
    reader->left = 0;
    return checkpoint_file_rewind(reader->file, &reader->error);
}

static bool weights_on_read(void *context, void *data, size_t bytes)
{
    struct weights_reader *reader = context;
    for (size_t done = 0; done < bytes;) {
        if (reader->left == 0) {
            const struct imported_array *next = &reader->arrays[reader->n_begun++];
            reader->left = next->bytes;
            if (!checkpoint_file_skip_to(reader->file, next->offset, &reader->error))
                return false;
        }
        const size_t n = MIN(bytes - done, reader->left);
        if (!checkpoint_file_take(reader->file, (uint8_t *)data + done, n, &reader->error))
            return false;
        reader->left -= n;
        done += n;
    }
    return true;
}

static bool weights_on_end(void *context)
{
    struct weights_reader *reader = context;
    return checkpoint_file_finish(reader->file, &reader->error);
}

static enum exit_status create_new_job(gf_client *client, const struct imported_job *imported)
{
    const gf_job_args *args = &imported->args;
    struct weights_reader reader = {.file = imported->file, .arrays = imported->arrays};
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
        checkpoint_file_finish(reader.file, &reader.error);
    if (reader.error.code != CODE_OK)
        return print_failure(STATUS_FILE, "cannot read '%s': %s", imported->path,
                             reader.error.message);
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

/* Moves the tensor of a node's array from `unmatched` to job->arrays. */
static enum exit_status match_array(struct imported_job *job, json_t *unmatched, uint32_t id,
                                    enum array_kind kind)
{
    const gf_optimizer *optimizer = optimizer_of_node(&job->nodes[id], job->args.optimizer);
    struct short_text id_name;
    char *name =
        weight_array_name(tensor_name_of_node(&job->nodes[id], id, &id_name), optimizer, kind);
    if (name == nullptr)
        return print_no_memory();
    const json_t *index = json_object_get(unmatched, name);
    enum exit_status status = STATUS_DONE;
    if (index != nullptr) {
        const gf_array *array = &job->file->checkpoint.state.arrays[json_integer_value(index)];
        job->arrays[job->n_arrays++] =
            (struct imported_array){id, kind, array, job->file->offsets[json_integer_value(index)],
                                    gf_dtype_bytes(array->dtype, elements_of_array(array))};
        json_object_del(unmatched, name);
    } else {
        status = print_failure(STATUS_FILE, "cannot read '%s': the tensor '%.300s' is missing",
                               job->path, name);
    }
    free(name);
    return status;
}

static enum exit_status check_fits_weights(const struct imported_job *job,
                                           const struct imported_array *imported,
                                           const gf_array *weights)
{
    char given[SHAPE_TEXT_MAX], needed[SHAPE_TEXT_MAX];
    const gf_array *array = imported->array;
    const gf_node *node = &job->nodes[imported->node];
    const gf_array like =
        weight_array_like(weights, optimizer_of_node(node, job->args.optimizer), imported->kind);
    if (array->dtype == like.dtype && shape_equal(array->shape, array->ndim, like.shape, like.ndim))
        return STATUS_DONE;
    return print_failure(
        STATUS_FILE, "cannot read '%s': the tensor '%.300s' is %s %s, but '%.255s' needs %s %s%s",
        job->path, array->name, gf_dtype_name(array->dtype),
        shape_text(given, array->shape, array->ndim), weights->name, gf_dtype_name(like.dtype),
        shape_text(needed, like.shape, like.ndim),
        weight_array_follows_ids(node, imported->kind)
            ? ". Keep the same rows in the table, its ids and its optimizer's state"
            : "");
}

/* Finds the tensors of a node, which takes its dtype and its shape from its weights. */
static enum exit_status match_node(struct imported_job *job, json_t *unmatched, uint32_t id)
{
    gf_node *node = &job->nodes[id];
    enum exit_status status = match_array(job, unmatched, id, ARRAY_WEIGHTS);
    if (status != STATUS_DONE)
        return status;
    const gf_array *weights = job->arrays[job->n_arrays - 1].array;
    node->dtype = weights->dtype;
    node->shape = weights->shape;
    node->ndim = weights->ndim;
    if (node->capacity > 0) {
        node->shape = job->shapes[id] = calloc(node->ndim + 1, sizeof *node->shape);
        if (node->shape == nullptr)
            return print_no_memory();
        for (size_t d = 1; d < node->ndim; d++)
            job->shapes[id][d] = weights->shape[d];
    }
    for (enum array_kind kind = ARRAY_WEIGHTS + 1; kind < ARRAY_KINDS; kind++) {
        if (!weight_array_exists(node, optimizer_of_node(node, job->args.optimizer), kind))
            continue;
        status = match_array(job, unmatched, id, kind);
        if (status == STATUS_DONE)
            status = check_fits_weights(job, &job->arrays[job->n_arrays - 1], weights);
        if (status != STATUS_DONE)
            return status;
    }
    return STATUS_DONE;
}

static enum exit_status match_nodes(struct imported_job *job, json_t *settings)
{
    json_auto_t *unmatched = tensors_by_name(&job->file->checkpoint.state);
    if (unmatched == nullptr)
        return print_no_memory();
    for (uint32_t id = 0; id < job->args.n_nodes; id++) {
        if (!job_settings_read_node(settings, id, &job->nodes[id], &job->optimizers[id],
                                    &job->inits[id]))
            return refuse_metadata(job->path, SETTINGS_KEY);
        const enum exit_status status = match_node(job, unmatched, id);
        if (status != STATUS_DONE)
            return status;
    }
    const char *extra = json_object_iter_key(json_object_iter(unmatched));
    if (extra != nullptr)
        return print_failure(
            STATUS_FILE, "cannot read '%s': the tensor '%.255s' is not a node of the exported job",
            job->path, extra);
    return STATUS_DONE;
}

static int compare_offsets(const void *left, const void *right)
{
    const struct imported_array *a = left, *b = right;
    return (a->offset > b->offset) - (a->offset < b->offset);
}

/* Lists the tensors in the order of the file. If --set has taken SGD's momentum away, its buffer is
 * left out. If it has added momentum, the server begins the buffer at zero, like PyTorch. */
static void list_initial_tensors(struct imported_job *job)
{
    qsort(job->arrays, job->n_arrays, sizeof *job->arrays, compare_offsets);
    for (size_t i = 0; i < job->n_arrays; i++) {
        const struct imported_array imported = job->arrays[i];
        const gf_node *node = &job->nodes[imported.node];
        const gf_array *array = imported.array;
        if (!weight_array_exists(node, optimizer_of_node(node, job->args.optimizer), imported.kind))
            continue;
        /* The library takes ids under their node, as in a push. */
        const uint32_t id =
            imported.kind == ARRAY_IDS ? imported.node : array_id(imported.node, imported.kind);
        job->arrays[job->args.n_initial] = imported;
        job->tensors[job->args.n_initial++] =
            (gf_tensor){id, array->dtype, array->shape, array->ndim, nullptr};
    }
    job->n_arrays = job->args.n_initial;
}

static enum exit_status read_job_args(struct imported_job *job, json_t *settings)
{
    gf_job_args *args = &job->args;
    const char *part = checkpoint_file_metadata(job->file, PART_KEY);
    const char *training = checkpoint_file_metadata(job->file, TRAINING_KEY);
    if (!job_settings_read_rules(settings, args, &job->optimizer))
        return refuse_metadata(job->path, SETTINGS_KEY);
    if (part != nullptr && !named_part_read(&job->named, part))
        return refuse_metadata(job->path, PART_KEY);
    if (training != nullptr && !training_read(&args->training, training))
        return refuse_metadata(job->path, TRAINING_KEY);
    args->part = part != nullptr ? &job->named.part : nullptr;
    args->given_names = checkpoint_file_metadata(job->file, GIVEN_NAMES_KEY);
    return STATUS_DONE;
}

/* Call imported_job_free() after each result. */
static enum exit_status imported_job_allocate(struct imported_job *job)
{
    const size_t n_nodes = job->args.n_nodes + 1;
    const size_t n_arrays = job->file->checkpoint.state.n_arrays + 1;
    job->args.nodes = job->nodes = calloc(n_nodes, sizeof *job->nodes);
    job->optimizers = calloc(n_nodes, sizeof *job->optimizers);
    job->inits = calloc(n_nodes, sizeof *job->inits);
    job->shapes = (uint64_t **)calloc(n_nodes, sizeof *job->shapes);
    job->arrays = calloc(n_arrays, sizeof *job->arrays);
    job->args.initial = job->tensors = calloc(n_arrays, sizeof *job->tensors);
    const bool has_all = job->nodes != nullptr && job->optimizers != nullptr &&
                         job->inits != nullptr && job->shapes != nullptr &&
                         job->arrays != nullptr && job->tensors != nullptr;
    return has_all ? STATUS_DONE : print_no_memory();
}

static void imported_job_free(struct imported_job *job)
{
    for (size_t id = 0; job->shapes != nullptr && id < job->args.n_nodes; id++)
        free(job->shapes[id]);
    free((void *)job->shapes);
    free(job->nodes);
    free(job->optimizers);
    free(job->inits);
    free(job->arrays);
    free(job->tensors);
}

static void print_imported_weights(const struct command_line *line, const struct imported_job *job)
{
    const gf_job_args *args = &job->args;
    printf("job %s begins with version %" PRIu64 " of the weights in %s\n", args->name,
           args->initial_version, job->path);
    if (args->spread)
        printf("It is spread over all servers of the list, so its workers need spread=True.\n");
    if (command_line_number(line, "world-size") > 0)
        printf("It has %" PRIu32 " worker%s, and a quorum of %" PRIu32 ".\n", args->world_size,
               text_plural(args->world_size), args->quorum);
}

enum exit_status import_weights(const struct command_line *line, gf_client *client,
                                struct checkpoint_file *file)
{
    json_auto_t *settings = json_loads(checkpoint_file_metadata(file, SETTINGS_KEY), 0, nullptr);
    struct imported_job job = {
        .path = line->operands[1],
        .file = file,
        .args = {.size = sizeof job.args,
                 .name = line->operands[0],
                 .n_nodes = job_settings_count_nodes(settings),
                 .holds_weights = true,
                 .spread = command_line_on(line, "spread") ||
                           checkpoint_file_metadata(file, VERSIONS_KEY) != nullptr,
                 .initial_version = file->checkpoint.step}};
    enum exit_status status = imported_job_allocate(&job);
    if (status == STATUS_DONE)
        status = read_job_args(&job, settings);
    if (status == STATUS_DONE)
        status = match_nodes(&job, settings);
    if (status == STATUS_DONE)
        status = changed_settings_apply(line, &job.args, &job.optimizer, job.optimizers);
    if (status == STATUS_DONE) {
        list_initial_tensors(&job);
        status = create_new_job(client, &job);
    }
    if (status == STATUS_DONE && !command_line_on(line, "quiet"))
        print_imported_weights(line, &job);
    imported_job_free(&job);
    return status;
}
