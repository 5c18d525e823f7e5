#include "pulled_job.h"

#include <inttypes.h>
#include <stdlib.h>
#include <string.h>

#include "command.h"
#include "job_parts.h"
#include "storage/arrays.h"
#include "weight_arrays.h"

/* A file with only one of the parts would look like a backup of the whole job. */
static enum exit_status refuse_parts(const char *job)
{
    print_failure(STATUS_USAGE,
                  "cannot export job '%s': it has parts. Export each with --part NAME:NUMBER", job);
    print_hint("`gradfoldctl status --parts %s` lists them", job);
    return STATUS_USAGE;
}

static enum exit_status check_has_no_parts(const struct command_line *line, gf_client *client,
                                           const gf_job *job)
{
    json_auto_t *parts = NULL;
    if (has_checkpoint_part(client, job))
        return print_failure(STATUS_FAILED,
                             "cannot export job '%s': NOT_FOUND: it is elastic, and has no "
                             "checkpoint yet",
                             job->name);
    const enum exit_status status = job_parts_read(line, client, "export job", job->name, &parts);
    size_t n_parts = 0; /* internal parts only coordinate the workers, so a backup needs none */
    for (size_t i = 0; i < json_array_size(parts); i++)
        n_parts += !json_is_true(json_object_get(json_array_get(parts, i), "internal"));
    if (status == STATUS_DONE && (n_parts > 1 || job->part[0] != '\0'))
        return refuse_parts(job->name);
    return status;
}

static enum exit_status check_has_values(const gf_job *job)
{
    if (!job->holds_weights && job->rounds[0].state == GF_ROUND_OPEN)
        return print_failure(STATUS_FAILED,
                             "cannot export job '%s': it has no sums yet, because no round has "
                             "closed",
                             job->name);
    return STATUS_DONE;
}

static enum exit_status read_given_names(struct pulled_job *pulled)
{
    json_error_t reason;
    if (pulled->job->given_names == NULL)
        return STATUS_DONE;
    pulled->given_names = json_loads(pulled->job->given_names, 0, &reason);
    if (pulled->given_names != NULL)
        return STATUS_DONE;
    return print_failure(STATUS_FAILED,
                         "cannot export job '%s' with --weights-only: the names that its creator "
                         "has given cannot be read: %s",
                         pulled->job->name, reason.text);
}

/* Which arrays the file will have. */
struct array_choice {
    const char *subtree;
    bool has_state;
};

/* Appends an array of a node and its gradient, unless the file will not have it. Returns false
 * without memory. */
static bool add_array(struct pulled_job *pulled, struct array_choice choice, uint32_t id,
                      enum array_kind kind)
{
    const gf_job *job = pulled->job;
    const gf_node *node = &job->nodes[id];
    const gf_optimizer *optimizer = optimizer_of_node(node, job->optimizer);
    struct short_text id_name;
    const char *name = tensor_name_of_node(node, id, &id_name);
    const char *given_name = json_string_value(json_object_get(pulled->given_names, name));
    if (given_name != NULL)
        name = given_name;
    const bool is_wanted = choice.has_state || kind == ARRAY_WEIGHTS || kind == ARRAY_IDS;
    if (!is_wanted || node->frozen || !weight_array_exists(node, optimizer, kind) ||
        name_in_subtree(name, choice.subtree) == NULL)
        return true;
    const gf_array weights = {.dtype = node->dtype,
                              .shape = node->capacity > 0 ? pulled->shapes[id] : node->shape,
                              .ndim = node->ndim};
    const size_t index = pulled->checkpoint.state.n_arrays++;
    gf_array *array = &pulled->arrays[index];
    *array = weight_array_like(&weights, optimizer, kind);
    array->name = weight_array_name(name, optimizer, kind);
    const uint64_t bytes = gf_dtype_bytes(array->dtype, elements_of_array(array));
    array->data = job->holds_weights ? NULL : malloc(bytes + 1);
    pulled->gradients[index] = (gf_gradient){
        .node = array_id(id, kind), .dtype = array->dtype, .data = array->data, .bytes = bytes};
    pulled->follows_ids[index] = weight_array_follows_ids(node, kind);
    return array->name != NULL && (array->data != NULL || job->holds_weights);
}

/* In the order of "Arrays" in docs/reference/protocol.md. Returns false without memory. */
static bool add_arrays(struct pulled_job *pulled, struct array_choice choice)
{
    static const struct {
        size_t n_kinds;
        enum array_kind kinds[4];
        bool follows_ids;
    } sections[] = {
        {1, {ARRAY_WEIGHTS}, false},
        {3, {ARRAY_FIRST_STATE, ARRAY_SECOND_STATE, ARRAY_STEPS}, false},
        {4, {ARRAY_WEIGHTS, ARRAY_IDS, ARRAY_FIRST_STATE, ARRAY_SECOND_STATE}, true},
    };
    bool is_ok = true;
    for (size_t s = 0; s < sizeof sections / sizeof *sections; s++)
        for (uint32_t id = 0; id < pulled->job->n_nodes; id++)
            for (size_t k = 0; k < sections[s].n_kinds && is_ok; k++) {
                const enum array_kind kind = sections[s].kinds[k];
                if (weight_array_follows_ids(&pulled->job->nodes[id], kind) ==
                    sections[s].follows_ids)
                    is_ok = add_array(pulled, choice, id, kind);
            }
    return is_ok;
}

static enum exit_status allocate_arrays(struct pulled_job *pulled, struct array_choice choice)
{
    const gf_job *job = pulled->job;
    const char *subtree = choice.subtree;
    gf_state *state = &pulled->checkpoint.state;
    const size_t n_max = job->n_nodes * ARRAY_KINDS + 1;
    state->arrays = pulled->arrays = calloc(n_max, sizeof *pulled->arrays);
    pulled->gradients = calloc(n_max, sizeof *pulled->gradients);
    pulled->follows_ids = calloc(n_max, sizeof *pulled->follows_ids);
    pulled->shapes = (uint64_t **)calloc(job->n_nodes + 1, sizeof *pulled->shapes);
    if (pulled->arrays == NULL || pulled->gradients == NULL || pulled->follows_ids == NULL ||
        pulled->shapes == NULL)
        return print_no_memory();
    for (size_t id = 0; id < job->n_nodes; id++) {
        const gf_node *node = &job->nodes[id];
        if (node->capacity == 0)
            continue;
        pulled->shapes[id] = calloc(node->ndim + 1, sizeof *node->shape);
        if (pulled->shapes[id] == NULL)
            return print_no_memory();
        for (size_t d = 1; d < node->ndim; d++)
            pulled->shapes[id][d] = node->shape[d];
    }
    if (!add_arrays(pulled, choice))
        return print_no_memory();
    if (state->n_arrays > 0)
        return STATUS_DONE;
    if (subtree != NULL)
        return print_failure(STATUS_FAILED,
                             "cannot export job '%s': no node has a name that begins with '%s.'",
                             job->name, subtree);
    return print_failure(STATUS_FAILED, "cannot export job '%s': it has no tensors", job->name);
}

/* safetensors has no type for blocks with a scale. */
static enum exit_status dequantize_blocks(gf_array *array)
{
    if (array->dtype != GF_I8_BLOCK && array->dtype != GF_I4_BLOCK)
        return STATUS_DONE;
    const uint64_t elements = elements_of_array(array);
    float *values = calloc(elements + 1, sizeof *values);
    if (values == NULL)
        return print_no_memory();
    gf_dequantize(array->dtype, array->data, elements, values);
    free(array->data);
    array->data = values;
    array->dtype = GF_F32;
    return STATUS_DONE;
}

/* One pull reads all arrays, so that they are of one round. */
static enum exit_status pull_sums(struct pulled_job *pulled, gf_client *client)
{
    const gf_job *job = pulled->job;
    const gf_pull_args args = {.size = sizeof args,
                               .job = job->name,
                               .part = pulled->part,
                               .job_id = job->id,
                               .round = GF_NEWEST_ROUND,
                               .gradients = pulled->gradients,
                               .n_gradients = pulled->checkpoint.state.n_arrays};
    gf_pull_result result = {.round = 0};
    gf_error error;
    const gf_code code = gf_pull(client, &args, &result, &error);
    enum exit_status status = print_call(code, &error, NULL, "export job", job->name);
    pulled->checkpoint.step = result.round;
    for (size_t i = 0; i < args.n_gradients && status == STATUS_DONE; i++)
        status = dequantize_blocks(&pulled->arrays[i]);
    return status;
}

/* Replaces an earlier value of the key. value NULL: the file lacks this key. */
static void add_metadata(struct pulled_job *pulled, const char *key, const char *value)
{
    const char **pair = pulled->metadata;
    if (value == NULL)
        return;
    while (*pair != NULL && strcmp(*pair, key) != 0)
        pair += 2;
    pair[0] = key;
    pair[1] = value;
}

static enum exit_status write_settings(struct pulled_job *pulled, const gf_job *job)
{
    json_auto_t *settings = job_settings_json(job);
    free(pulled->settings);
    pulled->settings = json_dumps(settings, JSON_COMPACT);
    add_metadata(pulled, SETTINGS_KEY, pulled->settings);
    return pulled->settings != NULL ? STATUS_DONE : print_no_memory();
}

/* A file with only the weights names its training, too, so that no other one replaces it. */
static enum exit_status record_settings(struct pulled_job *pulled, const char *part,
                                        bool is_weights_only)
{
    const gf_job *job = pulled->job;
    pulled->content = job->holds_weights ? CONTENT_WEIGHTS : CONTENT_SUMS;
    if (job->holds_weights) {
        pulled->training = training_text(job->training);
        add_metadata(pulled, TRAINING_KEY, pulled->training.text);
    }
    if (is_weights_only)
        return STATUS_DONE;
    const enum exit_status status = write_settings(pulled, job);
    add_metadata(pulled, PART_KEY, part);
    add_metadata(pulled, GIVEN_NAMES_KEY, job->given_names);
    return status;
}

enum exit_status pulled_job_resize(struct pulled_job *pulled, const uint64_t *stored_rows,
                                   const gf_job *now)
{
    for (size_t i = 0; i < pulled->checkpoint.state.n_arrays; i++) {
        const uint32_t id = array_node(pulled->gradients[i].node);
        const gf_array *array = &pulled->arrays[i];
        if (!pulled->follows_ids[i])
            continue;
        pulled->shapes[id][0] = stored_rows[id];
        pulled->gradients[i].bytes = gf_dtype_bytes(array->dtype, elements_of_array(array));
    }
    return pulled->settings != NULL ? write_settings(pulled, now) : STATUS_DONE;
}

void pulled_job_note_versions(struct pulled_job *pulled, const uint64_t *versions)
{
    const uint32_t n = pulled->job->n_servers;
    size_t at = 0;
    for (uint32_t i = 0; i < n; i++)
        at +=
            (size_t)snprintf(pulled->versions + at, sizeof pulled->versions - at, "%c%" PRIu64 "%s",
                             i == 0 ? '[' : ',', versions[i], i + 1 == n ? "]" : "");
    add_metadata(pulled, VERSIONS_KEY, pulled->versions);
}

enum exit_status pulled_job_read(struct pulled_job *pulled, const struct command_line *line,
                                 gf_client *client)
{
    const char *name = line->operands[0], *part_text = command_line_text(line, "part");
    const char *subtree = command_line_text(line, "subtree");
    const bool is_weights_only = command_line_on(line, "weights-only");
    gf_error error;
    if (part_text != NULL && !named_part_read(&pulled->named, part_text))
        return print_failure(STATUS_USAGE, "cannot use --part '%s': write NAME or NAME:NUMBER",
                             part_text);
    const gf_part *part = pulled->part = part_text != NULL ? &pulled->named.part : NULL;
    const gf_code code =
        gf_job_describe(client, name, part, GF_DEFAULT_TIMEOUT, &pulled->job, &error);
    if (code == GF_NOT_FOUND && part == NULL && job_has_named_parts(line, name))
        return refuse_parts(name);
    enum exit_status status = print_call(code, &error, NULL, "export job", name);
    if (status == STATUS_DONE && is_weights_only && !pulled->job->holds_weights)
        return print_failure(STATUS_USAGE,
                             "cannot export job '%s' with --weights-only: it holds no weights. For "
                             "the model of an elastic job, use --subtree",
                             name);
    if (status == STATUS_DONE && part == NULL)
        status = check_has_no_parts(line, client, pulled->job);
    if (status == STATUS_DONE)
        status = check_has_values(pulled->job);
    if (status == STATUS_DONE && is_weights_only)
        status = read_given_names(pulled);
    if (status == STATUS_DONE)
        status = allocate_arrays(
            pulled, (struct array_choice){subtree, subtree == NULL && !is_weights_only});
    if (status == STATUS_DONE && !pulled->job->holds_weights)
        status = pull_sums(pulled, client);
    if (status == STATUS_DONE)
        status = record_settings(pulled, part_text, is_weights_only);
    return status;
}

void pulled_job_free(struct pulled_job *pulled)
{
    for (size_t i = 0; i < pulled->checkpoint.state.n_arrays; i++) {
        free(pulled->arrays[i].data);
        free((void *)(uintptr_t)pulled->arrays[i].name);
    }
    for (size_t id = 0; pulled->shapes != NULL && id < pulled->job->n_nodes; id++)
        free(pulled->shapes[id]);
    free((void *)pulled->shapes);
    free(pulled->arrays);
    free(pulled->gradients);
    free(pulled->follows_ids);
    json_decref(pulled->given_names);
    free(pulled->settings);
    gf_job_free(pulled->job);
}
