/* How a file stores an array of a state. The writer follows these rules, and the reader checks each
 * tensor against them. */
#pragma once

#include <jansson.h>

#include "storage/checkpoint_file.h"

#define METADATA_KEY          "__metadata__"
#define WEIGHTS_ONLY_KEY      "weights_only"
#define file_fail(error, ...) (error_set(error, CODE_INVALID_ARGUMENT, __VA_ARGS__), false)

enum {
    /* A file gets the lowest format that has all it needs. A checkpoint has format 1, and lacks the
     * metadata "gradfold_format". */
    FILE_FORMAT_OF_NODES = 2, /* weights and sums */
    FILE_FORMAT = 3,          /* weights of a job with an optimizer, raw ids or `init` */
    FILE_HEADER_BYTES_MAX = 100 * 1000 * 1000, /* the limit of the safetensors package */
    FILE_DIMENSIONS_MAX = 64
};

struct tensor_type {
    const char *name; /* such as "F32" */
    size_t bytes;
    gf_dtype dtype;          /* 0: the library has none */
    const char *typestr;     /* as in gf_array; NULL: NumPy has none */
    const char *python_name; /* of a float8, whose bits a Python state has as uint8 */
};

struct stored_array {
    const gf_array *array;
    bool is_number; /* a Python number is metadata, because one F64 makes MLX refuse a file */
    char *key;      /* the name of the tensor, or the key in the metadata */
    const struct tensor_type *type;
    json_t *shape; /* has one more dimension if an item is a pair of floats, or raw bytes */
    uint64_t bytes;
};

/* NULL: unknown. name: may be NULL. */
const struct tensor_type *tensor_type_named(const char *name);

/* Returns an object with the leaf ["array", NAME, LIBRARY, DTYPE] for each name in a tree
 * definition of state_trees.py. It is empty for any other text, and for NULL. NULL: no memory. */
json_t *python_leaves(const char *tree_definition);

/* NULL: there is no memory, or a dimension is too large. */
json_t *shape_as_json(const gf_array *array);

/* name: the array's name, or its end for a subtree. Call stored_array_free() after both results. */
bool stored_array_init(struct stored_array *stored, const gf_array *array, const char *name,
                       const json_t *leaves, struct error *error);
void stored_array_free(struct stored_array *stored);

/* Convert between a Python number and a JSON string, without loss. */
json_t *stored_number_format(const struct stored_array *stored);
bool stored_number_parse(const struct stored_array *stored, const char *text, uint64_t *bits);
