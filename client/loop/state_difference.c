#include "loop/state_difference.h"

#include <math.h>
#include <stdio.h>
#include <string.h>

#include "base/shape.h"
#include "loop/packed_state.h"

static bool are_alike(const gf_array *a, const gf_array *b)
{
    return b != NULL && a->dtype == b->dtype && shape_equal(a->shape, a->ndim, b->shape, b->ndim) &&
           (a->dtype != 0 || (a->item_bytes == b->item_bytes && !strcmp(a->typestr, b->typestr)));
}

/* The largest difference of two elements, relative to the largest element. Negative: the arrays
 * have the same bytes. Infinite: there is no such number. */
static double array_distance(const gf_array *a, const gf_array *b)
{
    uint64_t bytes = 0;
    double largest = 0, distance = 0;
    if (!are_alike(a, b) || !array_bytes(a, &bytes))
        return INFINITY;
    if (bytes == 0 || memcmp(a->data, b->data, bytes) == 0)
        return -1;
    if (a->dtype == 0)
        return INFINITY;
    for (uint64_t i = 0; i < bytes / dtype_size((enum dtype)a->dtype); i++) {
        const double x = dtype_value((enum dtype)a->dtype, a->data, i);
        const double y = dtype_value((enum dtype)b->dtype, b->data, i);
        const double size = fabs(x) > fabs(y) ? fabs(x) : fabs(y);
        if (isfinite(x) != isfinite(y))
            return INFINITY;
        largest = isfinite(x) && size > largest ? size : largest;
        distance = fabs(x - y) > distance ? fabs(x - y) : distance;
    }
    return largest > 0 ? distance / largest : 0;
}

/* A difference with a size tells more than one without. */
static bool tells_more(double distance, double before)
{
    return before < 0 || (isfinite(distance) && (distance > before || !isfinite(before)));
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
        return strcmp(a->tree_definition ? a->tree_definition : "",
                      b->tree_definition ? b->tree_definition : "") != 0;
    }
    char size[48] = "in its bytes or its type";
    if (isfinite(worst))
        snprintf(size, sizeof size, "by %.1e of its largest value", worst);
    snprintf(text, DIFFERENCE_TEXT_MAX, "%zu of %zu arrays differ, '%.80s' %s", n_different,
             larger->n_arrays, worst_name, size);
    return true;
}
