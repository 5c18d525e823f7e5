#include "weight_arrays.h"

#include <stdio.h>

/* NULL: the optimizer has no such state. */
static const char *state_name(const gf_optimizer *optimizer, enum array_kind kind)
{
    if (optimizer == nullptr)
        return nullptr;
    const struct optimizer settings = {.kind = (enum optimizer_kind)optimizer->kind,
                                       .numbers[NUMBER_MOMENTUM] = optimizer->momentum};
    return optimizer_state_name(&settings, kind);
}

bool weight_array_exists(const gf_node *node, const gf_optimizer *optimizer, enum array_kind kind)
{
    if (kind == ARRAY_IDS)
        return node->capacity > 0;
    return kind == ARRAY_WEIGHTS || state_name(optimizer, kind) != nullptr;
}

char *weight_array_name(const char *node_name, const gf_optimizer *optimizer, enum array_kind kind)
{
    const char *state = state_name(optimizer, kind);
    char *name;
    const int length = state != nullptr
                           ? asprintf(&name, "%s/%s", node_name, state)
                           : asprintf(&name, "%s%s", node_name, kind == ARRAY_IDS ? ".ids" : "");
    return length >= 0 ? name : nullptr;
}

gf_array weight_array_like(const gf_array *weights, const gf_optimizer *optimizer,
                           enum array_kind kind)
{
    if (kind == ARRAY_STEPS)
        return (gf_array){.dtype = GF_I64};
    gf_array array = {.dtype = kind == ARRAY_IDS ? GF_I64 : weights->dtype,
                      .shape = weights->shape,
                      .ndim = weights->ndim};
    const bool has_one_per_row = kind == ARRAY_IDS || (kind != ARRAY_WEIGHTS && optimizer->rowwise);
    if (has_one_per_row && array.ndim > 1)
        array.ndim = 1;
    return array;
}

uint64_t elements_of_array(const gf_array *array)
{
    uint64_t elements = 1;
    for (size_t i = 0; i < array->ndim; i++)
        elements *= array->shape[i];
    return elements;
}
