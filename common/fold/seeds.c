#include "fold/seeds.h"

#include <float.h>
#include <math.h>

size_t seeds_write(const struct fold_rule *rule, const void *old, uint64_t weight,
                   struct tensor *seeds)
{
    size_t n = 0;
    for (uint64_t left = rule->reduction == REDUCTION_MEAN ? weight : 1; left > 0; n++) {
        seeds[n] = (struct tensor){.data = old,
                                   .dtype = rule->dtype,
                                   .weight = left < FOLD_WEIGHT_MAX ? left : FOLD_WEIGHT_MAX};
        left -= seeds[n].weight;
    }
    return n;
}

bool seeds_saturate(enum dtype dtype, void *weights, uint64_t n)
{
    float *narrow = weights;
    double *wide = weights;
    if (fold_find_non_finite(dtype, weights, n) == FOLD_ALL_FINITE)
        return false;
    for (uint64_t i = 0; i < n; i++) {
        if (dtype == DTYPE_F32 && isinf(narrow[i]))
            narrow[i] = copysignf(FLT_MAX, narrow[i]);
        if (dtype == DTYPE_F64 && isinf(wide[i]))
            wide[i] = copysign(DBL_MAX, wide[i]);
    }
    return true;
}
