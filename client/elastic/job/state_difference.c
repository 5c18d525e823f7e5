#include "elastic/job/state_difference.h"

#include <math.h>
#include <stdio.h>
#include <stdlib.h>
#include <string.h>

#include "base/body_hash.h"
#include "base/shape.h"
#include "link/report.h"

static bool are_alike(const gf_array *a, const gf_array *b)
{
    if (b == NULL || a->dtype != b->dtype || !shape_equal(a->shape, a->ndim, b->shape, b->ndim))
        return false;
    return a->dtype != 0 || (a->item_bytes == b->item_bytes && !strcmp(a->typestr, b->typestr));
}

/* Reads two arrays that are alike. They belong to different states, so both copies stay valid. */
static bool read_both(const gf_array *a, const gf_array *b, const void **a_data,
                      const void **b_data)
{
    if (!array_read(a, a_data))
        return false;
    return array_read(b, b_data);
}

/* The largest difference of two elements, relative to the largest element. Negative: the arrays
 * have the same bytes. Infinite: there is no such number, or an array cannot be read. */
static double array_distance(const gf_array *a, const gf_array *b)
{
    uint64_t bytes = 0;
    double largest = 0, distance = 0;
    const void *a_data, *b_data;
    if (!are_alike(a, b) || !array_bytes(a, &bytes))
        return INFINITY;
    if (!read_both(a, b, &a_data, &b_data))
        return INFINITY;
    if (bytes == 0 || memcmp(a_data, b_data, bytes) == 0)
        return -1;
    if (a->dtype == 0)
        return INFINITY;
    for (uint64_t i = 0; i < bytes / dtype_size((enum dtype)a->dtype); i++) {
        const double x = dtype_value((enum dtype)a->dtype, a_data, i);
        const double y = dtype_value((enum dtype)b->dtype, b_data, i);
        const double size = fabs(x) > fabs(y) ? fabs(x) : fabs(y);
        if (isfinite(x) != isfinite(y))
            return INFINITY;
        largest = isfinite(x) && size > largest ? size : largest;
        distance = fabs(x - y) > distance ? fabs(x - y) : distance;
    }
    return largest > 0 ? distance / largest : 0;
}

/* Prefers a difference that can be measured, because it makes a better message. */
static bool tells_more(double distance, double before)
{
    if (before < 0)
        return true;
    return isfinite(distance) && (distance > before || !isfinite(before));
}

static bool has_equal_first_line(const char *a, const char *b)
{
    const size_t bytes = strcspn(a, "\n");
    return bytes == strcspn(b, "\n") && memcmp(a, b, bytes) == 0;
}

bool state_difference(const gf_state *a, const gf_state *b, char text[static DIFFERENCE_TEXT_MAX])
{
    const gf_state *larger = a->n_arrays >= b->n_arrays ? a : b, *other = larger == a ? b : a;
    const char *worst_name = NULL;
    double worst = -1;
    size_t n_different = 0;
    for (size_t i = 0; i < larger->n_arrays; i++) {
        const gf_array *array = &larger->arrays[i];
        const double distance = array_distance(array, state_find(other, array->name, i));
        n_different += distance >= 0;
        if (distance >= 0 && tells_more(distance, worst)) {
            worst = distance;
            worst_name = array->name;
        }
    }
    if (n_different == 0) {
        snprintf(text, DIFFERENCE_TEXT_MAX,
                 "the arrays are equal, but a text or the structure differs");
        return !has_equal_first_line(a->tree_definition ? a->tree_definition : "",
                                     b->tree_definition ? b->tree_definition : "");
    }
    char size[48] = "";
    if (isfinite(worst))
        snprintf(size, sizeof size, " by %.1e of its largest value", worst);
    if (n_different == 1)
        snprintf(text, DIFFERENCE_TEXT_MAX, "'%.80s' differs%s", worst_name, size);
    else
        snprintf(text, DIFFERENCE_TEXT_MAX, "%zu of %zu arrays differ, for example '%.80s'%s",
                 n_different, larger->n_arrays, worst_name, size);
    return true;
}

struct array_hash {
    uint64_t type, shape, bytes, data;
};

static struct array_hash array_hash_of(const gf_array *a, const void *data)
{
    struct array_hash hash = {.type = (uint64_t)a->dtype};
    if (a->dtype == 0)
        hash.type = body_hash(a->typestr, 0, strlen(a->typestr));
    if (a->ndim > 0)
        hash.shape = body_hash(a->shape, 0, a->ndim * sizeof *a->shape);
    if (array_bytes(a, &hash.bytes) && hash.bytes > 0)
        hash.data = body_hash(data, 0, hash.bytes);
    return hash;
}

gf_code state_hash_arrays(struct packed_state *hashes, const gf_state *state, gf_error *error)
{
    const size_t n = state->n_arrays;
    gf_code code = state_check(state, error);
    if (code != GF_OK)
        return code;
    gf_array *arrays = calloc(n + 1, sizeof *arrays);
    struct array_hash *values = calloc(n + 1, sizeof *values);
    const bool has_memory = arrays != NULL && values != NULL;
    if (!has_memory)
        code = report(error, GF_CLIENT_NO_MEMORY, "no memory for the hashes of the state");
    for (size_t i = 0; has_memory && i < n; i++) {
        const void *data;
        if (!array_read(&state->arrays[i], &data)) {
            code = report_unreadable(&state->arrays[i], error);
            break;
        }
        values[i] = array_hash_of(&state->arrays[i], data);
        arrays[i] = (gf_array){.name = state->arrays[i].name,
                               .typestr = "hash",
                               .item_bytes = sizeof *values,
                               .data = &values[i]};
    }
    if (code == GF_OK)
        code = packed_state_copy(hashes, &(gf_state){arrays, n, state->tree_definition}, error);
    free(arrays);
    free(values);
    return code;
}

/* 0: the arrays are not alike, or have no numbers. */
static uint64_t elements_to_compare(const gf_array *a, const gf_array *b, enum dtype *dtype)
{
    return are_alike(a, b) ? array_numbers(a, dtype) : 0;
}

double state_distance(const gf_state *a, const gf_state *b)
{
    double squares_a = 0, squares_b = 0, apart = 0;
    if (a->n_arrays != b->n_arrays)
        return INFINITY;
    for (size_t k = 0; k < a->n_arrays; k++) {
        const gf_array *own = &a->arrays[k], *other = state_find(b, own->name, k);
        enum dtype dtype = DTYPE_F32;
        const uint64_t elements = elements_to_compare(own, other, &dtype);
        const void *own_data, *other_data;
        const double distance = array_distance(own, other);
        const bool is_integer = !dtype_is_float(dtype);
        if (isinf(distance) || (is_integer && distance >= 0))
            return INFINITY;
        if (is_integer) /* a large counter or checksum would hide all differences */
            continue;
        if (!read_both(own, other, &own_data, &other_data))
            return INFINITY;
        for (uint64_t i = 0; i < elements; i++) {
            const double x = dtype_value(dtype, own_data, i);
            const double y = dtype_value(dtype, other_data, i);
            if (!isfinite(x))
                continue;
            squares_a += x * x;
            squares_b += y * y;
            apart += (x - y) * (x - y);
        }
    }
    return apart == 0 ? 0 : isfinite(apart) ? sqrt(apart / fmax(squares_a, squares_b)) : INFINITY;
}

const char *state_non_finite_array(const gf_state *other, const gf_state *own)
{
    for (size_t k = 0; k < other->n_arrays; k++) {
        const gf_array *a = &other->arrays[k], *b = state_find(own, a->name, k);
        enum dtype dtype = DTYPE_F32;
        const uint64_t elements = elements_to_compare(a, b, &dtype);
        const void *a_data, *b_data;
        if (elements == 0)
            continue;
        if (!read_both(a, b, &a_data, &b_data))
            return NULL;
        for (uint64_t i = 0; i < elements; i++)
            if (!isfinite(dtype_value(dtype, a_data, i)) && isfinite(dtype_value(dtype, b_data, i)))
                return a->name;
    }
    return NULL;
}
