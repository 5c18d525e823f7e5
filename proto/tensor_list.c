#include "proto/tensor_list.h"

#include <string.h>

bool tensor_list_has_shapes(const Gradfold__V1__TensorList *list)
{
    uint64_t n_dimensions = 0; /* no header has the 2^32 tensors that could overflow it */
    if (!tensor_list_fits(list, list->n_dtypes) || !tensor_list_fits(list, list->n_ndims))
        return false;
    for (size_t i = 0; i < list->n_nodes; i++)
        n_dimensions += TENSOR_LIST_AT(list, ndims, i);
    return n_dimensions == list->n_dimensions;
}

size_t tensor_list_bytes(size_t n_tensors, size_t n_dimensions)
{
    return n_tensors * (3 * sizeof(uint64_t) + 4 * sizeof(uint32_t)) +
           n_dimensions * sizeof(uint64_t);
}

void tensor_list_init(Gradfold__V1__TensorList *list, void *memory, size_t n_tensors,
                      size_t n_dimensions)
{
    gradfold__v1__tensor_list__init(list);
    list->n_nodes = list->n_dtypes = list->n_ndims = n_tensors;
    list->n_dimensions = n_dimensions;
    list->nodes = memory;
    list->buffers = list->nodes + n_tensors;
    list->offsets = list->buffers + n_tensors;
    list->dimensions = list->offsets + n_tensors;
    list->dtypes = (void *)(list->dimensions + n_dimensions);
    list->ndims = list->dtypes + n_tensors;
    list->contributions = list->ndims + n_tensors;
    list->weights = list->contributions + n_tensors;
}

/* All entries are equal if each one equals the next. */
static void shorten(const void *column, size_t entry_bytes, size_t *n)
{
    if (*n > 1 && memcmp(column, (const char *)column + entry_bytes, (*n - 1) * entry_bytes) == 0)
        *n = 1;
}

void tensor_list_shorten(Gradfold__V1__TensorList *list)
{
    shorten(list->dtypes, sizeof *list->dtypes, &list->n_dtypes);
    shorten(list->ndims, sizeof *list->ndims, &list->n_ndims);
    shorten(list->contributions, sizeof *list->contributions, &list->n_contributions);
    shorten(list->weights, sizeof *list->weights, &list->n_weights);
    shorten(list->buffers, sizeof *list->buffers, &list->n_buffers);
}
