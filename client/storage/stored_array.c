#include "storage/stored_array.h"

#include <inttypes.h>
#include <math.h>
#include <stdlib.h>
#include <string.h>

#include "base/checked.h"
#include "base/utf8.h"

static const struct tensor_type tensor_types[] = {
    {"F64", 8, GF_F64, "<f8", NULL},
    {"F32", 4, GF_F32, "<f4", NULL},
    {"F16", 2, GF_F16, "<f2", NULL},
    {"BF16", 2, GF_BF16, NULL, NULL},
    {"F8_E4M3", 1, 0, NULL, "float8_e4m3fn"},
    {"F8_E5M2", 1, 0, NULL, "float8_e5m2"},
    {"I64", 8, GF_I64, "<i8", NULL},
    {"I32", 4, GF_I32, "<i4", NULL},
    {"I16", 2, 0, "<i2", NULL},
    {"I8", 1, 0, "|i1", NULL},
    {"U64", 8, 0, "<u8", NULL},
    {"U32", 4, 0, "<u4", NULL},
    {"U16", 2, 0, "<u2", NULL},
    {"U8", 1, 0, "|u1", NULL},
    {"BOOL", 1, 0, "|b1", NULL},
    {NULL, 0, 0, NULL, NULL},
};

const char *file_content_counter(enum file_content content)
{
    static const char *const keys[CONTENT_COUNT] = {
        [CONTENT_CHECKPOINT] = "step", [CONTENT_WEIGHTS] = "version", [CONTENT_SUMS] = "round"};
    return keys[content];
}

static bool texts_match(const char *a, const char *b)
{
    return a != NULL && b != NULL && strcmp(a, b) == 0;
}

static const char *text_at(const json_t *list, size_t index)
{
    return json_string_value(json_array_get(list, index));
}

const struct tensor_type *tensor_type_named(const char *name)
{
    for (const struct tensor_type *type = tensor_types; type->name != NULL; type++)
        if (texts_match(type->name, name))
            return type;
    return NULL;
}

/* A container is [KIND, [[KEY, TREE], ...]]. Jansson limits the depth. */
static void collect_leaves(json_t *tree, json_t *leaves)
{
    const json_t *children = json_array_get(tree, 1);
    if (texts_match(text_at(tree, 0), "array") && text_at(tree, 1) != NULL)
        json_object_set(leaves, text_at(tree, 1), tree);
    for (size_t i = 0; i < json_array_size(children); i++)
        collect_leaves(json_array_get(json_array_get(children, i), 1), leaves);
}

#define HIGH_DIGITS    "89ab" /* the second digit of the first half of a surrogate pair */
#define LOW_DIGITS     "cdef"
#define JSON_STRUCTURE "[]{},:\" \t\r\n"

static bool is_surrogate(const char *escape, const char *digits)
{
    return strncmp(escape, "\\ud", 3) == 0 && escape[3] != '\0' &&
           strchr(digits, escape[3]) != NULL;
}

/* Python writes more than Jansson reads: NaN, integers of any size, NULs and lone surrogates. The
 * leaves need only lists and strings. So in this copy, each other value is 0, and the escapes of
 * those characters are plain text, as in the names of the arrays. NULL: no memory. */
static char *readable_copy(const char *in)
{
    char *copy = calloc(strlen(in) + 1, 2), *out = copy;
    for (bool is_in_string = false; copy != NULL && *in != '\0';) {
        size_t n = 1;
        if (!is_in_string && strchr(JSON_STRUCTURE, *in) == NULL) {
            in += strcspn(in, JSON_STRUCTURE);
            *out++ = '0';
            continue;
        }
        const bool is_high = is_surrogate(in, HIGH_DIGITS);
        if (is_high && strnlen(in, 6) == 6 && is_surrogate(in + 6, LOW_DIGITS))
            n = 8; /* up to the digits of the pair's second half */
        else if (is_high || is_surrogate(in, LOW_DIGITS) || strncmp(in, "\\u0000", 6) == 0)
            *out++ = '\\';
        else if (*in == '\\')
            n = strnlen(in, 2);
        else if (*in == '"')
            is_in_string = !is_in_string;
        out = mempcpy(out, in, n);
        in += n;
    }
    return copy;
}

json_t *python_leaves(const char *tree_definition)
{
    char *text = readable_copy(tree_definition != NULL ? tree_definition : "");
    if (text == NULL)
        return NULL;
    json_t *tree = json_loads(text, JSON_DISABLE_EOF_CHECK, NULL);
    free(text);
    json_t *leaves = json_object();
    collect_leaves(tree, leaves);
    json_decref(tree);
    return leaves;
}

static bool append_dimension(json_t *shape, uint64_t length)
{
    return length <= INT64_MAX &&
           json_array_append_new(shape, json_integer((json_int_t)length)) == 0;
}

json_t *shape_as_json(const gf_array *array)
{
    json_t *shape = json_array();
    for (size_t d = 0; d < array->ndim; d++) {
        if (!append_dimension(shape, array->shape[d])) {
            json_decref(shape);
            return NULL;
        }
    }
    return shape;
}

/* NULL: the common readers of safetensors have no type for an item of this array. */
static const struct tensor_type *type_of_item(const gf_array *array, const char *python_name)
{
    for (const struct tensor_type *type = tensor_types; type->name != NULL; type++) {
        if (array->dtype != 0 && type->dtype == array->dtype)
            return type;
        if (array->dtype == 0 && type->bytes == array->item_bytes &&
            (texts_match(type->python_name, python_name) ||
             texts_match(type->typestr, array->typestr)))
            return type;
    }
    return NULL;
}

static const struct tensor_type *type_of_item_parts(const gf_array *array)
{
    if (texts_match(array->typestr, "<c8") && array->item_bytes == 2 * sizeof(float))
        return tensor_type_named("F32");
    if (texts_match(array->typestr, "<c16") && array->item_bytes == 2 * sizeof(double))
        return tensor_type_named("F64");
    return tensor_type_named("U8");
}

/* Is the name `reserved`, followed by any number of "_"? Such a name gets one more "_". */
static bool needs_escape(const char *name, const char *reserved)
{
    const size_t n = strlen(reserved);
    return strncmp(name, reserved, n) == 0 && name[n + strspn(name + n, "_")] == '\0';
}

bool stored_array_init(struct stored_array *stored, const gf_array *array, const char *name,
                       const json_t *leaves, struct error *error)
{
    const json_t *leaf = json_object_get(leaves, array->name);
    *stored = (struct stored_array){.array = array,
                                    .type = type_of_item(array, text_at(leaf, 3)),
                                    .shape = shape_as_json(array)};
    if (!utf8_is_text(name, strlen(name)))
        return file_fail(error, "the name of an array is not UTF-8");
    bool is_valid = stored->shape != NULL;
    if (stored->type != NULL) {
        stored->bytes = stored->type->bytes;
        stored->is_number = texts_match(text_at(leaf, 2), "number") && array->ndim == 0 &&
                            (array->dtype == GF_F64 || array->dtype == GF_I64 ||
                             texts_match(stored->type->name, "BOOL"));
    } else {
        stored->type = type_of_item_parts(array);
        stored->bytes = array->item_bytes;
        is_valid = array->dtype == 0 && array->typestr != NULL &&
                   append_dimension(stored->shape, array->item_bytes / stored->type->bytes);
    }
    for (size_t d = 0; is_valid && d < array->ndim; d++)
        is_valid = checked_mul(stored->bytes, array->shape[d], &stored->bytes);
    if (!is_valid)
        return file_fail(error, "the array '%.100s' has an invalid type or shape", name);
    const bool is_reserved =
        needs_escape(name, METADATA_KEY) || needs_escape(name, CHECKSUM_TENSOR);
    char *key;
    if (asprintf(&key, "%s%s%s", stored->is_number ? "number." : "", name, is_reserved ? "_" : "") <
        0)
        return file_fail(error, "no memory");
    stored->key = key;
    return true;
}

void stored_array_free(struct stored_array *stored)
{
    free(stored->key);
    json_decref(stored->shape);
}

json_t *stored_number_format(const struct stored_array *stored)
{
    uint64_t bits = 0;
    double real;
    memcpy(&bits, stored->array->data, stored->bytes);
    memcpy(&real, &bits, sizeof real);
    if (stored->type->dtype == GF_I64)
        return json_sprintf("%" PRId64, (int64_t)bits);
    if (stored->type->dtype != GF_F64)
        return json_string(bits != 0 ? "true" : "false");
    if (!isfinite(real))
        return json_sprintf("0x%016" PRIx64, bits);
    json_t *number = json_real(real); /* unlike printf(), Jansson writes a point in each locale */
    char text[32];
    const size_t n = json_dumpb(number, text, sizeof text, JSON_ENCODE_ANY);
    json_decref(number);
    return n > 0 && n <= sizeof text ? json_stringn(text, n) : NULL;
}

bool stored_number_parse(const struct stored_array *stored, const char *text, uint64_t *bits)
{
    const gf_dtype dtype = stored->type->dtype;
    if (dtype == GF_F64 && strncmp(text, "0x", 2) == 0) {
        char *end;
        *bits = strtoull(text, &end, 16);
        return *end == '\0' && strlen(text + 2) == 2 * sizeof *bits;
    }
    json_t *number = json_loads(text, JSON_DECODE_ANY, NULL);
    bool is_valid;
    if (dtype == GF_F64) {
        is_valid = json_is_number(number);
        memcpy(bits, &(double){json_number_value(number)}, sizeof *bits);
    } else if (dtype == GF_I64) {
        is_valid = json_is_integer(number);
        *bits = (uint64_t)json_integer_value(number);
    } else {
        is_valid = json_is_boolean(number);
        *bits = json_is_true(number);
    }
    json_decref(number);
    return is_valid;
}
