/* Reads and writes the columns of a TensorList. */
#pragma once

#include <stdbool.h>
#include <stddef.h>
#include <stdint.h>

#include "gradfold.pb-c.h"

/* The entry of tensor i in a column that has one for each tensor, or one for all. */
#define TENSOR_LIST_AT(list, column, i) ((list)->column[(list)->n_##column == 1 ? 0 : (i)])

/* Is a column with n entries valid in this list? */
static inline bool tensor_list_fits(const Gradfold__V1__TensorList *list, size_t n)
{
    return n == list->n_nodes || n == 1;
}

/* Do the columns `dtypes`, `ndims` and `dimensions` have the right numbers of entries? */
bool tensor_list_has_shapes(const Gradfold__V1__TensorList *list);

/* Bytes that tensor_list_init() needs. */
size_t tensor_list_bytes(size_t n_tensors, size_t n_dimensions);

/* Makes a list with these columns for the caller to fill: `nodes`, `dtypes`, `ndims` and
 * `dimensions`. All other columns are empty, but have room for n_tensors entries. */
void tensor_list_init(Gradfold__V1__TensorList *list, void *memory, size_t n_tensors,
                      size_t n_dimensions);

/* Leaves one entry in each column whose entries are all equal. */
void tensor_list_shorten(Gradfold__V1__TensorList *list);
