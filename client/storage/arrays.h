/* What the elastic loop and the checkpoint files both need to know about a gf_array. */
#pragma once

#include <string.h>

#include "gradfold/elastic.h"

static inline bool array_is_on_device(const gf_array *array)
{
    return array->data == NULL && array->read != NULL;
}

/* Sets *data to the array's bytes on the host, which are valid until the next call for an array of
 * the same state. Returns false if a device cannot be read. */
static inline bool array_read(const gf_array *array, const void **data)
{
    *data = array->data;
    if (!array_is_on_device(array))
        return true;
    *data = array->read(array->context);
    return *data != NULL;
}

/* The rest of an array's name after the subtree and a dot. NULL: the array is outside of the subtree.
 * subtree: NULL for the whole state. */
static inline const char *name_in_subtree(const char *name, const char *subtree)
{
    if (subtree == NULL)
        return name;
    const size_t n = strlen(subtree);
    return strncmp(name, subtree, n) == 0 && name[n] == '.' ? name + n + 1 : NULL;
}
