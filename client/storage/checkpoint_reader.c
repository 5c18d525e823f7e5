/* Reads a checkpoint from a file that may be damaged, edited or hostile.
 *
 *   1. The tensors must fill the file without gaps or overlaps.
 *   2. The checksum must be right, if there is one.
 *   3. The metadata "arrays" describes the state, and the file must have just those arrays. Without
 *      that metadata, each tensor is an array. A first dimension of null stands for any length.
 *
 * Steps 1 and 3 need only the header, so a file that is read in pieces has step 2 at its end. */
#include <errno.h>
#include <string.h>
#include <sys/param.h>

#define XXH_INLINE_ALL
#include <xxhash.h>

#include "base/body_hash.h"
#include "base/stored_format.h"
#include "storage/stored_array.h"

struct tensor_range {
    uint64_t begin, end;
};

struct file_stream {
    XXH3_state_t hash; /* of all bytes before `position` */
    struct storage *storage;
    const char *path;
    struct storage_reader reader;
    uint64_t position;
    uint64_t data_begin;
};

struct file_reader {
    struct checkpoint_file *file;
    uint64_t data_bytes; /* after the header */
    json_t *unused;      /* the tensors that no array has taken yet */
    json_t *leaves;      /* from python_leaves() */
    struct error *error;
};

static const char *text_member(const json_t *object, const char *key)
{
    return json_string_value(json_object_get(object, key));
}

const char *checkpoint_file_metadata(const struct checkpoint_file *file, const char *key)
{
    return text_member(json_object_get(file->header, METADATA_KEY), key);
}

/* UINT64_MAX: the value is missing, negative or no integer. */
static uint64_t unsigned_value(const json_t *value)
{
    const bool is_valid = json_is_integer(value) && json_integer_value(value) >= 0;
    return is_valid ? (uint64_t)json_integer_value(value) : UINT64_MAX;
}

/* UINT64_MAX: the text is missing, or is no step. */
static uint64_t step_of_text(const char *text)
{
    json_auto_t *number = json_loads(text, JSON_DECODE_ANY, NULL);
    return unsigned_value(number);
}

static struct tensor_range range_of_tensor(const json_t *tensor)
{
    const json_t *offsets = json_object_get(tensor, "data_offsets");
    return (struct tensor_range){unsigned_value(json_array_get(offsets, 0)),
                                 unsigned_value(json_array_get(offsets, 1))};
}

static int compare_tensor_ranges(const void *left, const void *right)
{
    const struct tensor_range *a = left, *b = right;
    if (a->begin != b->begin)
        return a->begin < b->begin ? -1 : 1;
    return (a->end > b->end) - (a->end < b->end);
}

/* The offset of the first tensor. 0: the file is too short for its header. content: the first 8
 * bytes, if the file has so many. */
static uint64_t data_begin(const uint8_t *content, uint64_t file_bytes)
{
    uint64_t length = UINT64_MAX;
    if (file_bytes >= sizeof length)
        memcpy(&length, content, sizeof length);
    const bool fits = length <= FILE_HEADER_BYTES_MAX && length <= file_bytes - sizeof length;
    return fits ? sizeof length + length : 0;
}

static bool parse_file_header(struct file_reader *reader, uint64_t bytes)
{
    struct checkpoint_file *file = reader->file;
    const uint64_t begin = data_begin(file->content, bytes);
    json_error_t reason;
    if (begin == 0)
        return file_fail(reader->error, "the file is truncated, or is not a safetensors file");
    file->header = json_loadb((char *)file->content + sizeof begin, begin - sizeof begin,
                              JSON_REJECT_DUPLICATES, &reason);
    if (!json_is_object(file->header))
        return file_fail(reader->error, "the header is not a JSON object: %s",
                         file->header == NULL ? reason.text : "it is a list");
    reader->data_bytes = bytes - begin;
    reader->unused = json_copy(file->header);
    if (json_object_size(reader->unused) != json_object_size(file->header))
        return file_fail(reader->error, "no memory");
    json_object_del(reader->unused, METADATA_KEY);
    return true;
}

/* Comes before all other checks, which a sound file of a later format may fail. */
static bool check_file_format(struct checkpoint_file *file, struct error *error)
{
    const char *text = checkpoint_file_metadata(file, "gradfold_format");
    const unsigned long format = text != NULL ? strtoul(text, NULL, 10) : 1;
    file->is_later = stored_format_check(format, FILE_FORMAT, error) != CODE_OK;
    /* In a file of format 1, "version" and "round" can be the metadata of another program. */
    for (enum file_content kind = CONTENT_WEIGHTS; format > 1 && kind < CONTENT_COUNT; kind++)
        if (checkpoint_file_metadata(file, file_content_counter(kind)) != NULL)
            file->kind = kind;
    return !file->is_later;
}

static bool check_tensor_ranges(struct file_reader *reader)
{
    struct tensor_range *ranges = calloc(json_object_size(reader->unused) + 1, sizeof *ranges);
    size_t n = 0, adjacent = 0;
    uint64_t end = 0;
    if (ranges == NULL)
        return file_fail(reader->error, "no memory");
    for (void *at = json_object_iter(reader->unused); at != NULL;
         at = json_object_iter_next(reader->unused, at))
        ranges[n++] = range_of_tensor(json_object_iter_value(at));
    qsort(ranges, n, sizeof *ranges, compare_tensor_ranges);
    while (adjacent < n && ranges[adjacent].begin == end && ranges[adjacent].end >= end)
        end = ranges[adjacent++].end;
    free(ranges);
    if (adjacent < n)
        return file_fail(reader->error, "the offsets of the tensors have a gap or an overlap");
    if (end > reader->data_bytes)
        return file_fail(reader->error, "the file is truncated");
    return end == reader->data_bytes ||
           file_fail(reader->error, "the file has bytes after its last tensor");
}

static bool refuse_checksum(struct error *error)
{
    return file_fail(error, "the checksum is wrong, so the file is damaged. If you have edited the "
                            "file, save it without the tensor '" CHECKSUM_TENSOR "'");
}

static bool take_checksum_tensor(struct file_reader *reader)
{
    const struct tensor_range range =
        range_of_tensor(json_object_get(reader->unused, CHECKSUM_TENSOR));
    if (json_object_del(reader->unused, CHECKSUM_TENSOR) != 0)
        return true;
    reader->file->has_checksum =
        range.end == reader->data_bytes && range.end - range.begin == sizeof(uint64_t);
    return reader->file->has_checksum || refuse_checksum(reader->error);
}

static bool parse_metadata(struct file_reader *reader)
{
    struct checkpoint_file *file = reader->file;
    const char *counter = file_content_counter(file->kind);
    const char *step = checkpoint_file_metadata(file, counter);
    const char *arrays = checkpoint_file_metadata(file, "arrays");
    if (checkpoint_file_metadata(file, "subtree") != NULL)
        return file_fail(reader->error,
                         "the file has only a part of a state. Export the job without --subtree");
    if (checkpoint_file_metadata(file, WEIGHTS_ONLY_KEY) != NULL)
        return file_fail(reader->error,
                         "the file has only a model's tensors. Export the job without "
                         "--weights-only, or pass the tensors to create_job() as `initial=`");
    if (step == NULL)
        return file_fail(reader->error,
                         "the metadata 'step' is missing, so the file is no export. To begin with "
                         "pretrained weights, load them and pass them to create_job() as "
                         "`initial=`. If you edit an exported file, keep all its metadata");
    file->checkpoint.step = step_of_text(step);
    if (file->checkpoint.step == UINT64_MAX)
        return file_fail(reader->error, "the metadata '%s' must be an integer of at least 0",
                         counter);
    file->checkpoint.state.tree_definition = checkpoint_file_metadata(file, "tree");
    if (arrays == NULL && file->checkpoint.state.tree_definition != NULL)
        return file_fail(reader->error, "the metadata 'arrays' is missing. If you edit an exported "
                                        "file, keep all its metadata");
    reader->leaves = python_leaves(file->checkpoint.state.tree_definition);
    if (reader->leaves == NULL)
        return file_fail(reader->error, "no memory");
    file->descriptions = arrays != NULL ? json_loads(arrays, JSON_REJECT_DUPLICATES, NULL)
                                        : json_copy(reader->unused);
    return json_is_object(file->descriptions) ||
           file_fail(reader->error, "the metadata 'arrays' is not a JSON object");
}

/* The first dimension of the array's tensor. 0: that is missing, which is reported later. */
static uint64_t length_of_tensor(const struct file_reader *reader, const char *name)
{
    struct stored_array stored;
    stored_array_init(&stored, &(gf_array){.name = name, .dtype = GF_F32}, name, NULL,
                      &(struct error){});
    const json_t *shape = json_object_get(json_object_get(reader->unused, stored.key), "shape");
    stored_array_free(&stored);
    return json_array_size(shape) > 0 ? unsigned_value(json_array_get(shape, 0)) : 0;
}

/* Sets the array's type and shape. stored_array_init() checks their values. */
static bool parse_description(const struct file_reader *reader, gf_array *array,
                              const json_t *description)
{
    struct error *error = reader->error;
    const struct tensor_type *type = tensor_type_named(text_member(description, "dtype"));
    const json_t *dimensions = json_object_get(description, "shape");
    array->dtype = type != NULL ? type->dtype : 0;
    array->typestr = type != NULL ? type->typestr : text_member(description, "typestr");
    array->item_bytes =
        type != NULL ? type->bytes : unsigned_value(json_object_get(description, "item_bytes"));
    array->ndim = json_array_size(dimensions);
    if (!json_is_array(dimensions) || array->ndim > FILE_DIMENSIONS_MAX)
        return file_fail(error, "the array '%.100s' has an invalid shape", array->name);
    uint64_t *shape = calloc(array->ndim + 1, sizeof *shape);
    if (shape == NULL)
        return file_fail(error, "no memory");
    for (size_t d = 0; d < array->ndim; d++)
        shape[d] = unsigned_value(json_array_get(dimensions, d));
    if (json_is_null(json_array_get(dimensions, 0)))
        shape[0] = length_of_tensor(reader, array->name);
    array->shape = shape;
    return true;
}

static bool take_stored_number(struct file_reader *reader, const struct stored_array *stored,
                               size_t index)
{
    struct checkpoint_file *file = reader->file;
    const char *text = checkpoint_file_metadata(file, stored->key);
    file->arrays[index].data = &file->numbers[index];
    if (text == NULL || !stored_number_parse(stored, text, &file->numbers[index]))
        return file_fail(reader->error, "the metadata '%.100s' must be a number of the type %s",
                         stored->key, stored->type->name);
    return true;
}

static bool take_stored_tensor(struct file_reader *reader, const struct stored_array *stored,
                               size_t index)
{
    const json_t *tensor = json_object_get(reader->unused, stored->key);
    const struct tensor_range range = range_of_tensor(tensor);
    if (tensor == NULL)
        return file_fail(reader->error, "the tensor '%.100s' is missing", stored->key);
    if (tensor_type_named(text_member(tensor, "dtype")) != stored->type)
        return file_fail(reader->error, "the tensor '%.100s' must keep its type %s", stored->key,
                         stored->type->name);
    if (!json_equal(json_object_get(tensor, "shape"), stored->shape))
        return file_fail(reader->error, "the tensor '%.100s' must keep its shape", stored->key);
    if (range.end - range.begin != stored->bytes)
        return file_fail(reader->error, "the size of the tensor '%.100s' does not fit its shape",
                         stored->key);
    reader->file->offsets[index] = range.begin;
    json_object_del(reader->unused, stored->key);
    return true;
}

static bool take_with_leaves(struct file_reader *reader, size_t index, const json_t *leaves)
{
    const gf_array *array = &reader->file->arrays[index];
    struct stored_array stored = {0};
    bool is_ok = stored_array_init(&stored, array, array->name, leaves, reader->error);
    if (is_ok)
        is_ok = stored.is_number ? take_stored_number(reader, &stored, index)
                                 : take_stored_tensor(reader, &stored, index);
    stored_array_free(&stored);
    return is_ok;
}

/* Up to 0.18.0, a tree that Jansson refused gave a file with float8 as U8, and numbers as tensors. */
static bool take_stored_array(struct file_reader *reader, size_t index)
{
    struct file_reader trial = *reader;
    trial.error = &(struct error){0};
    if (take_with_leaves(&trial, index, NULL))
        return true;
    return take_with_leaves(reader, index, reader->leaves);
}

static bool take_stored_arrays(struct file_reader *reader)
{
    struct checkpoint_file *file = reader->file;
    gf_state *state = &file->checkpoint.state;
    const size_t n = json_object_size(file->descriptions);
    state->arrays = file->arrays = calloc(n + 1, sizeof *file->arrays);
    file->numbers = calloc(n + 1, sizeof *file->numbers);
    file->offsets = calloc(n + 1, sizeof *file->offsets);
    if (file->arrays == NULL || file->numbers == NULL || file->offsets == NULL)
        return file_fail(reader->error, "no memory");
    for (void *at = json_object_iter(file->descriptions); at != NULL;
         at = json_object_iter_next(file->descriptions, at)) {
        const size_t index = state->n_arrays++;
        gf_array *array = &file->arrays[index];
        array->name = json_object_iter_key(at);
        if (!parse_description(reader, array, json_object_iter_value(at)))
            return false;
        if (!take_stored_array(reader, index))
            return false;
    }
    const char *extra = json_object_iter_key(json_object_iter(reader->unused));
    return extra == NULL ||
           file_fail(reader->error, "the tensor '%.100s' is not part of the exported state", extra);
}

/* file->content begins with the header. bytes: of the whole file. */
static bool check_header(struct checkpoint_file *file, uint64_t bytes, struct error *error)
{
    struct file_reader reader = {.file = file, .error = error};
    const bool is_ok = parse_file_header(&reader, bytes) && check_file_format(file, error) &&
                       check_tensor_ranges(&reader) && take_checksum_tensor(&reader) &&
                       parse_metadata(&reader) && take_stored_arrays(&reader);
    json_decref(reader.unused);
    json_decref(reader.leaves);
    return is_ok;
}

/* -- Whole files -- */

/* The Python numbers have their data already. */
static void point_arrays_into(struct checkpoint_file *file, uint8_t *data)
{
    for (size_t i = 0; i < file->checkpoint.state.n_arrays; i++)
        if (file->arrays[i].data == NULL)
            file->arrays[i].data = data + file->offsets[i];
}

bool checkpoint_file_parse(struct checkpoint_file *file, uint8_t *content, uint64_t bytes,
                           struct error *error)
{
    *file = (struct checkpoint_file){.content = content};
    const bool has_valid_header = check_header(file, bytes, error);
    if (file->has_checksum) { /* damage is the better explanation of a wrong header, too */
        uint64_t checksum;
        memcpy(&checksum, content + bytes - sizeof checksum, sizeof checksum);
        if (checksum != xxh3(content, bytes - sizeof checksum, 0))
            return refuse_checksum(error);
    }
    if (has_valid_header)
        point_arrays_into(file, content + data_begin(content, bytes));
    return has_valid_header;
}

bool checkpoint_file_read(struct checkpoint_file *file, struct storage *storage, const char *path,
                          struct error *error)
{
    uint8_t *content;
    uint64_t bytes;
    *file = (struct checkpoint_file){0};
    file->read_errno = storage_read(storage, path, UINT64_MAX, &content, &bytes, error);
    if (file->read_errno != 0)
        return false;
    return checkpoint_file_parse(file, content, bytes, error);
}

/* -- Files in pieces -- */

bool checkpoint_file_take(struct checkpoint_file *file, void *data, uint64_t bytes,
                          struct error *error)
{
    struct file_stream *stream = file->stream;
    uint64_t got;
    file->read_errno = storage_reader_read(&stream->reader, data, bytes, &got, error);
    if (file->read_errno != 0)
        return false;
    XXH3_64bits_update(&stream->hash, data, got);
    stream->position += got;
    return got == bytes || file_fail(error, "the file is truncated");
}

/* Opens the file, and reads up to its first tensor. *header: from malloc(), the caller's. */
static bool stream_begin(struct checkpoint_file *file, uint8_t **header, struct error *error)
{
    struct file_stream *stream = file->stream;
    uint8_t length[sizeof(uint64_t)];
    storage_reader_close(&stream->reader);
    XXH3_64bits_reset(&stream->hash);
    stream->position = 0;
    file->read_errno =
        storage_reader_open(&stream->reader, stream->storage, stream->path, UINT64_MAX, error);
    if (file->read_errno != 0)
        return false;
    if (!checkpoint_file_take(file, length, MIN(sizeof length, stream->reader.bytes), error))
        return false;
    const uint64_t begin = MAX(data_begin(length, stream->reader.bytes), sizeof length);
    *header = malloc(begin);
    if (*header == NULL)
        return file_fail(error, "no memory");
    memcpy(*header, length, stream->position);
    return checkpoint_file_take(file, *header + sizeof length, begin - sizeof length, error);
}

bool checkpoint_file_open(struct checkpoint_file *file, struct storage *storage, const char *path,
                          struct error *error)
{
    struct file_stream *stream = aligned_alloc(alignof(struct file_stream), sizeof *stream);
    *file = (struct checkpoint_file){.stream = stream};
    if (stream == NULL)
        return file_fail(error, "no memory");
    *stream = (struct file_stream){.storage = storage, .path = path};
    if (!stream_begin(file, &file->content, error))
        return false;
    stream->data_begin = stream->position;
    if (check_header(file, stream->reader.bytes, error))
        return true;
    checkpoint_file_finish(file, error); /* damage is the better explanation */
    return false;
}

bool checkpoint_file_skip_to(struct checkpoint_file *file, uint64_t offset, struct error *error)
{
    struct file_stream *stream = file->stream;
    uint8_t skipped[1 << 16];
    const uint64_t end = stream->data_begin + offset;
    while (stream->position < end)
        if (!checkpoint_file_take(file, skipped, MIN(end - stream->position, sizeof skipped),
                                  error))
            return false;
    return true;
}

bool checkpoint_file_finish(struct checkpoint_file *file, struct error *error)
{
    struct file_stream *stream = file->stream;
    uint64_t stored;
    if (!file->has_checksum)
        return true;
    if (!checkpoint_file_skip_to(file, stream->reader.bytes - sizeof stored - stream->data_begin,
                                 error))
        return false;
    const uint64_t checksum = XXH3_64bits_digest(&stream->hash);
    if (!checkpoint_file_take(file, &stored, sizeof stored, error))
        return false;
    return stored == checksum || refuse_checksum(error);
}

bool checkpoint_file_rewind(struct checkpoint_file *file, struct error *error)
{
    struct file_stream *stream = file->stream;
    const uint64_t file_bytes = stream->reader.bytes;
    uint8_t *header = NULL;
    if (stream->position == stream->data_begin)
        return true;
    bool is_ok = stream_begin(file, &header, error);
    const bool is_same = is_ok && stream->reader.bytes == file_bytes &&
                         stream->position == stream->data_begin &&
                         memcmp(header, file->content, stream->data_begin) == 0;
    if (is_ok && !is_same)
        is_ok = file_fail(error, "the file was replaced while it was read");
    free(header);
    return is_ok;
}

bool checkpoint_file_load(struct checkpoint_file *file, struct error *error)
{
    const uint64_t begin = file->stream->data_begin, bytes = file->stream->reader.bytes;
    const uint64_t end = bytes - (file->has_checksum ? sizeof(uint64_t) : 0);
    uint8_t *content = realloc(file->content, bytes);
    if (content == NULL)
        return file_fail(error, "no memory");
    file->content = content;
    point_arrays_into(file, content + begin);
    if (!checkpoint_file_take(file, content + begin, end - begin, error))
        return false;
    return checkpoint_file_finish(file, error);
}

/* -- Headers alone -- */

/* Returns 0 or an errno. *header stays NULL if the file has none. */
static int read_file_header(struct storage *storage, const char *path, json_t **header,
                            struct error *error)
{
    uint64_t length = UINT64_MAX, bytes;
    uint8_t *content;
    int failure = storage_read(storage, path, sizeof length, &content, &bytes, error);
    if (failure == 0 && bytes == sizeof length)
        memcpy(&length, content, sizeof length);
    free(content);
    if (length > FILE_HEADER_BYTES_MAX)
        return failure;
    failure = storage_read(storage, path, sizeof length + length, &content, &bytes, error);
    if (failure == 0 && bytes > sizeof length)
        *header = json_loadb((char *)content + sizeof length, bytes - sizeof length, 0, NULL);
    free(content);
    return failure;
}

bool checkpoint_file_summarize(struct storage *storage, const char *path,
                               struct checkpoint_summary *summary, struct error *error)
{
    struct checkpoint_file file = {.header = NULL};
    const int failure = read_file_header(storage, path, &file.header, error);
    const bool has_known_format = check_file_format(&file, error);
    const uint64_t step =
        step_of_text(checkpoint_file_metadata(&file, file_content_counter(file.kind)));
    const char *training = checkpoint_file_metadata(&file, TRAINING_KEY);
    *summary = (struct checkpoint_summary){};
    if (step != UINT64_MAX)
        *summary = (struct checkpoint_summary){
            .is_export = true,
            .is_partial = checkpoint_file_metadata(&file, "subtree") != NULL ||
                          checkpoint_file_metadata(&file, WEIGHTS_ONLY_KEY) != NULL,
            .content = file.kind,
            .step = step};
    if (summary->is_export && file.kind == CONTENT_WEIGHTS && training != NULL)
        snprintf(summary->training, sizeof summary->training, "%s", training);
    json_decref(file.header);
    return has_known_format && (failure == 0 || failure == ENOENT);
}

void checkpoint_file_free(struct checkpoint_file *file)
{
    for (size_t i = 0; i < file->checkpoint.state.n_arrays; i++)
        free((void *)(uintptr_t)file->arrays[i].shape);
    free(file->arrays);
    free(file->numbers);
    free(file->offsets);
    if (file->stream != NULL)
        storage_reader_close(&file->stream->reader);
    free(file->stream);
    free(file->content);
    json_decref(file->descriptions);
    json_decref(file->header);
}
