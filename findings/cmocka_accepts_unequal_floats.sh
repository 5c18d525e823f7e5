#!/usr/bin/env bash
# cmocka 2.0.1: assert_float_equal(a, b, 0) passes for some different numbers.
#
# Expected: with an epsilon of 0, only equal numbers pass.
# Seen: cmocka also accepts a relative difference of FLT_EPSILON, whatever the epsilon is. So
# 16777216 equals 16777218, and a test of exact sums does not notice a wrong last bit.
# Remedy: assert_true(a == b).
#
# This finding needs cc, and micromamba for the package of conda-forge.
set -euo pipefail
folder=${TMPDIR:-/tmp}/gradfold-findings/cmocka-2.0.1
[[ -e $folder/include/cmocka.h ]] ||
    micromamba create --quiet --yes --prefix "$folder" --override-channels -c conda-forge \
        cmocka=2.0.1
cc -x c - -o "$folder/finding" -I"$folder/include" -L"$folder/lib" -Wl,-rpath,"$folder/lib" \
    -lcmocka <<'END'
#include <cmocka.h>

static void different_floats_pass_as_equal(void **state)
{
    const float a = 16777216, b = 16777218;
    assert_true(a != b);
    assert_float_equal(a, b, 0);
}

int main(void)
{
    const struct CMUnitTest tests[] = {cmocka_unit_test(different_floats_pass_as_equal)};
    return cmocka_run_group_tests(tests, NULL, NULL);
}
END
"$folder/finding"
