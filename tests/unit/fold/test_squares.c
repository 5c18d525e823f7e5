/* fold_squares() is exact for small tensors, and near the truth for large ones. */

#include <stdlib.h>
#include <string.h>

#include "cmocka_all.h"
#include "fold/fold.h"
#include "oracle.h"
#include "random.h"
#include "trial.h"

enum {
    VALUES = 4,
    SMALL = 2048 /* of larger tensors, not all elements are read */
};

/* The bits of 0, 1, 2 and 3 in each dtype. */
static const uint64_t small[][VALUES] = {
    [DTYPE_F32] = {0, 0x3f800000, 0x40000000, 0x40400000},
    [DTYPE_F64] = {0, 0x3ff0000000000000, 0x4000000000000000, 0x4008000000000000},
    [DTYPE_F16] = {0, 0x3c00, 0x4000, 0x4200},
    [DTYPE_BF16] = {0, 0x3f80, 0x4000, 0x4040},
    [DTYPE_I8_BLOCK] = {0, 1, 2, 3},
    [DTYPE_I4_BLOCK] = {0, 1, 2, 3},
};

/* Fills the tensor, and returns the sum of the squares. */
static double fill(struct random *r, enum dtype dtype, unsigned char *tensor, uint64_t n)
{
    uint64_t scales = dtype_scales_bytes(dtype, n);
    float two = 2;
    double squares = 0;
    for (uint64_t i = 0; i < scales; i += sizeof two)
        memcpy(tensor + i, &two, sizeof two);
    for (uint64_t i = 0; i < n; i++) {
        uint64_t value = random_below(r, VALUES);
        bits_store(dtype, tensor + scales, i, small[dtype][value]);
        squares += (double)(value * value) * (dtype_has_scales(dtype) ? 4 : 1);
    }
    if (dtype == DTYPE_I4_BLOCK && n % 2 != 0)
        bits_store(dtype, tensor + scales, n, 7); /* is no element */
    return squares;
}

/* In one call, and in two, as two threads would do it. */
static double squares_of(struct random *r, enum dtype dtype, const void *tensor, uint64_t n)
{
    uint64_t blocks = fold_blocks(n);
    uint64_t cut = random_below(r, blocks + 1);
    double all = fold_squares(dtype, tensor, n, 0, blocks);
    double first = fold_squares(dtype, tensor, n, 0, cut);
    assert_true(first + fold_squares(dtype, tensor, n, cut, blocks - cut) == all);
    return all;
}

static void squares_are_near_the_truth(void **state)
{
    (void)state;
    static const enum dtype dtypes[] = {DTYPE_F32,  DTYPE_F64,      DTYPE_F16,
                                        DTYPE_BF16, DTYPE_I8_BLOCK, DTYPE_I4_BLOCK};
    static const uint64_t sizes[] = {1, 63, 64, 65, 1000, SMALL, 5000, 262144, 1000003};
    struct random r = random_seeded(run_seed());
    for (size_t d = 0; d < sizeof dtypes / sizeof *dtypes; d++)
        for (size_t s = 0; s < sizeof sizes / sizeof *sizes; s++) {
            uint64_t n = sizes[s];
            unsigned char *tensor = malloc(dtype_array_bytes(dtypes[d], n));
            double truth = fill(&r, dtypes[d], tensor, n);
            double found = squares_of(&r, dtypes[d], tensor, n);
            double tolerance = n <= SMALL ? 0 : 0.15 * truth;
            if (found < truth - tolerance || found > truth + tolerance)
                fail_msg("%s, %lu elements: %g, not %g", dtype_name(dtypes[d]), (unsigned long)n,
                         found, truth);
            free(tensor);
        }
}

static void integers_have_no_squares(void **state)
{
    (void)state;
    static const int32_t tensor[] = {1, 2, 3};
    assert_true(fold_squares(DTYPE_I32, tensor, 3, 0, 1) == 0);
}

int main(void)
{
    const struct CMUnitTest tests[] = {
        cmocka_unit_test(squares_are_near_the_truth),
        cmocka_unit_test(integers_have_no_squares),
    };
    return cmocka_run_group_tests(tests, NULL, NULL);
}
