/* PyTorch computes in the mapped file, so each tensor is aligned: the header is padded to 8 bytes,
 * and wide types come first. The header lists the tensors by offset, as fastsafetensors needs.
 * The arrays of a source must keep their order, so an F64 or I64 after an F32 may be aligned to only 4
 * bytes. */
#include <errno.h>
#include <inttypes.h>
#include <string.h>
#include <sys/param.h>

#define XXH_INLINE_ALL
#include <xxhash.h>

#include "storage/arrays.h"
#include "storage/stored_array.h"

enum {
    WRITE_BYTES = 1 << 20 /* small enough to stay in the cache between the hash and the write */
};

struct file_plan {
    const struct checkpoint_file_options *options;
    struct stored_array *stored;
    size_t n_stored;
    char *header;
    uint64_t data_bytes;
};

/* load_state_dict() refuses an extra tensor, so a file for other programs has none. */
static bool plan_has_checksum(const struct file_plan *plan)
{
    return plan->options->subtree == NULL && !plan->options->is_weights_only;
}

static bool select_arrays(struct file_plan *plan, const gf_state *state, struct error *error)
{
    const char *subtree = plan->options->subtree;
    json_t *leaves = python_leaves(state->tree_definition);
    plan->stored = calloc(state->n_arrays + 1, sizeof *plan->stored);
    bool is_ok = (plan->stored != NULL && leaves != NULL) || file_fail(error, "no memory");
    for (size_t i = 0; is_ok && i < state->n_arrays; i++) {
        const char *name = name_in_subtree(state->arrays[i].name, subtree);
        if (name != NULL)
            is_ok = stored_array_init(&plan->stored[plan->n_stored++], &state->arrays[i], name,
                                      leaves, error);
    }
    json_decref(leaves);
    if (is_ok && subtree != NULL && plan->n_stored == 0)
        return file_fail(error,
                         "no array has a name that begins with '%s.'. The first array is '%s'",
                         subtree, state->n_arrays > 0 ? state->arrays[0].name : "");
    return is_ok;
}

/* value: given away; NULL if it could not be made. */
static bool header_put(json_t *object, const char *key, json_t *value, struct error *error)
{
    const bool exists = json_object_get(object, key) != NULL;
    if (json_object_set_new(object, key, value) != 0)
        return file_fail(error, "'%.100s' is not UTF-8, or there is no memory for it", key);
    return !exists || file_fail(error, "the name '%.100s' occurs twice", key);
}

/* Returns the metadata "arrays". Call it while the arrays have the order of the state. */
static json_t *describe_arrays(const struct file_plan *plan)
{
    json_t *all = json_object();
    bool is_ok = true;
    for (size_t i = 0; is_ok && i < plan->n_stored; i++) {
        const gf_array *array = plan->stored[i].array;
        json_t *shape = shape_as_json(array);
        if (plan->options->takes_any_length != NULL && plan->options->takes_any_length[i])
            json_array_set_new(shape, 0, json_null());
        json_t *description =
            array->dtype != 0
                ? json_pack("{ss so}", "dtype", plan->stored[i].type->name, "shape", shape)
                : json_pack("{ss sI so}", "typestr", array->typestr, "item_bytes",
                            (json_int_t)array->item_bytes, "shape", shape);
        is_ok = json_object_set_new(all, array->name, description) == 0;
    }
    char *text = is_ok ? json_dumps(all, JSON_COMPACT) : NULL;
    json_t *string = json_string(text);
    free(text);
    json_decref(all);
    return string;
}

static bool put_metadata(json_t *metadata, const struct file_plan *plan,
                         const gf_checkpoint *checkpoint, struct error *error)
{
    const char *tree = checkpoint->state.tree_definition, *subtree = plan->options->subtree;
    for (const char *const *pair = plan->options->metadata; pair != NULL && *pair != NULL;
         pair += 2)
        if (!header_put(metadata, pair[0], json_string(pair[1]), error))
            return false;
    const enum file_content content = plan->options->content;
    const int format = plan->options->has_optimizers ? FILE_FORMAT : FILE_FORMAT_OF_NODES;
    if (content != CONTENT_CHECKPOINT &&
        !header_put(metadata, "gradfold_format", json_sprintf("%d", format), error))
        return false;
    if (!header_put(metadata, file_content_counter(content),
                    json_sprintf("%" PRIu64, checkpoint->step), error))
        return false;
    if (subtree != NULL)
        return header_put(metadata, "subtree", json_string(subtree), error);
    if (plan->options->is_weights_only)
        return header_put(metadata, WEIGHTS_ONLY_KEY, json_string("true"), error);
    if (tree != NULL && tree[0] != '\0' && !header_put(metadata, "tree", json_string(tree), error))
        return false;
    return header_put(metadata, "arrays", describe_arrays(plan), error);
}

static int compare_widest_first(const void *left, const void *right)
{
    const struct stored_array *a = left, *b = right;
    if (a->type->bytes != b->type->bytes)
        return a->type->bytes > b->type->bytes ? -1 : 1;
    return (a->array > b->array) - (a->array < b->array);
}

/* shape: given away. Advances the offset. */
static json_t *tensor_entry(const char *dtype, json_t *shape, uint64_t bytes, uint64_t *offset)
{
    *offset += bytes;
    return json_pack("{ss so s[II]}", "dtype", dtype, "shape", shape, "data_offsets",
                     (json_int_t)(*offset - bytes), (json_int_t)*offset);
}

/* Also sorts the arrays into the order of the file. */
static bool plan_header(struct file_plan *plan, const gf_checkpoint *checkpoint,
                        struct error *error)
{
    json_t *header = json_object(), *metadata = json_object();
    uint64_t offset = 0;
    bool is_ok = header_put(header, METADATA_KEY, metadata, error) &&
                 put_metadata(metadata, plan, checkpoint, error);
    if (plan->options->source == NULL)
        qsort(plan->stored, plan->n_stored, sizeof *plan->stored, compare_widest_first);
    for (size_t i = 0; is_ok && i < plan->n_stored; i++) {
        const struct stored_array *stored = &plan->stored[i];
        json_t *entry = stored->is_number
                            ? stored_number_format(stored)
                            : tensor_entry(stored->type->name, json_incref(stored->shape),
                                           stored->bytes, &offset);
        is_ok = header_put(stored->is_number ? metadata : header, stored->key, entry, error);
    }
    if (is_ok && plan_has_checksum(plan)) {
        json_t *shape = json_pack("[i]", (int)sizeof(uint64_t));
        is_ok = header_put(header, CHECKSUM_TENSOR,
                           tensor_entry("U8", shape, sizeof(uint64_t), &offset), error);
    }
    if (is_ok && (plan->header = json_dumps(header, JSON_COMPACT)) == NULL)
        is_ok = file_fail(error, "no memory");
    json_decref(header);
    plan->data_bytes = offset;
    if (is_ok && strlen(plan->header) > FILE_HEADER_BYTES_MAX)
        return file_fail(
            error, "the names and the tree definition exceed the 100 MB that safetensors allows");
    return is_ok;
}

struct hashed_file {
    XXH3_state_t hash;
    const struct checkpoint_sink *sink;
    bool (*is_cancelled)(void);
};

static bool write_hashed(struct hashed_file *to, const void *data, uint64_t bytes)
{
    for (uint64_t at = 0; at < bytes; at += WRITE_BYTES) {
        const size_t n = MIN(bytes - at, WRITE_BYTES);
        if (to->is_cancelled != NULL && to->is_cancelled()) {
            errno = ECANCELED;
            return false;
        }
        XXH3_64bits_update(&to->hash, (const uint8_t *)data + at, n);
        if (!to->sink->write(to->sink->context, (const uint8_t *)data + at, n))
            return false;
    }
    return true;
}

static bool write_arrays(struct hashed_file *to, const struct file_plan *plan)
{
    for (size_t i = 0; i < plan->n_stored; i++) {
        const struct stored_array *stored = &plan->stored[i];
        const void *data;
        if (stored->is_number)
            continue;
        if (!array_read(stored->array, &data)) {
            errno = ECANCELED;
            return false;
        }
        if (!write_hashed(to, data, stored->bytes))
            return false;
    }
    return true;
}

static bool write_from_source(struct hashed_file *to, const struct file_plan *plan)
{
    const struct checkpoint_source *source = plan->options->source;
    uint64_t left = plan->data_bytes - (plan_has_checksum(plan) ? sizeof(uint64_t) : 0);
    while (left > 0) {
        const void *data;
        size_t bytes;
        if (!source->next(source->context, &data, &bytes))
            return false;
        if (!write_hashed(to, data, bytes))
            return false;
        left -= bytes;
    }
    return true;
}

static bool write_planned(const struct checkpoint_sink *sink, const struct file_plan *plan)
{
    const uint64_t text_bytes = strlen(plan->header), header_bytes = (text_bytes + 7) / 8 * 8;
    struct hashed_file to = {.sink = sink, .is_cancelled = plan->options->is_cancelled};
    XXH3_64bits_reset(&to.hash);
    if (sink->begin != NULL &&
        !sink->begin(sink->context, sizeof header_bytes + header_bytes + plan->data_bytes))
        return false;
    if (!write_hashed(&to, &header_bytes, sizeof header_bytes) ||
        !write_hashed(&to, plan->header, text_bytes) ||
        !write_hashed(&to, "       ", header_bytes - text_bytes))
        return false;
    if (!(plan->options->source != NULL ? write_from_source : write_arrays)(&to, plan))
        return false;
    const uint64_t checksum = XXH3_64bits_digest(&to.hash);
    return !plan_has_checksum(plan) || sink->write(sink->context, &checksum, sizeof checksum);
}

static void file_plan_free(struct file_plan *plan)
{
    for (size_t i = 0; i < plan->n_stored; i++)
        stored_array_free(&plan->stored[i]);
    free(plan->stored);
    free(plan->header);
}

bool checkpoint_file_stream(const struct checkpoint_sink *sink, const gf_checkpoint *checkpoint,
                            const struct checkpoint_file_options *options, struct error *error)
{
    struct file_plan plan = {.options = options};
    const bool is_ok = select_arrays(&plan, &checkpoint->state, error) &&
                       plan_header(&plan, checkpoint, error) &&
                       (write_planned(sink, &plan) || file_fail(error, "%s", strerror(errno)));
    file_plan_free(&plan);
    return is_ok;
}

static bool write_to_stdio(void *file, const void *data, size_t bytes)
{
    return fwrite(data, 1, bytes, file) == bytes;
}

static bool fill_with_plan(FILE *file, const void *plan)
{
    return write_planned(&(struct checkpoint_sink){.write = write_to_stdio, .context = file}, plan);
}

static bool confirm_plan(const void *plan)
{
    const struct checkpoint_file_options *options = ((const struct file_plan *)plan)->options;
    return options->confirm == nullptr || options->confirm(options->context);
}

bool checkpoint_file_write(struct storage *storage, const char *path,
                           const gf_checkpoint *checkpoint,
                           const struct checkpoint_file_options *options, struct error *error)
{
    struct file_plan plan = {.options = options};
    bool is_ok =
        select_arrays(&plan, &checkpoint->state, error) && plan_header(&plan, checkpoint, error);
    const struct storage_content content = {.mode = options->replaces ? WRITE_REPLACING : WRITE_NEW,
                                            .bytes = plan.data_bytes,
                                            .fill = fill_with_plan,
                                            .context = &plan,
                                            .confirm = confirm_plan};
    if (is_ok)
        is_ok = storage_write(storage, path, &content, error) == 0;
    file_plan_free(&plan);
    return is_ok;
}
