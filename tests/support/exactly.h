/* Compares floating-point numbers in tests. Include cmocka.h first.
 *
 * The comparison of cmocka 1.1 is of no use for exact sums. Even with a tolerance of 0, it accepts
 * NaN and a wrong last bit. */
#pragma once

/* Fails unless got == expected, so always for NaN. A double holds each float exactly. */
#define assert_exactly(got, expected)                                                      \
    do {                                                                                   \
        const double exactly_got = (double)(got), exactly_expected = (double)(expected);   \
        if (exactly_got != exactly_expected)                                               \
            fail_msg("%s is %.17g instead of %.17g", #got, exactly_got, exactly_expected); \
    } while (0)
