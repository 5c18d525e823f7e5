#include <setjmp.h>
#include <stdarg.h>
#include <stddef.h>
#include <stdint.h>
#include <string.h>

#include <cmocka.h>

#include "base/bulk_copy.h"

enum {
    BYTES_MAX = 50000,
    MARGIN = 128
};

static void a_copy_equals_memcpy_at_any_alignment(void **state)
{
    (void)state;
    static const size_t sizes[] = {0, 1, 8191, 8192, 8193, 8255, 8256, 32768, BYTES_MAX};
    static uint8_t from[BYTES_MAX + MARGIN], to[BYTES_MAX + MARGIN], expected[BYTES_MAX + MARGIN];
    for (size_t i = 0; i < sizeof from; i++)
        from[i] = (uint8_t)(1 + i % 251);
    for (size_t i = 0; i < sizeof sizes / sizeof *sizes; i++) {
        for (size_t offset = 0; offset <= 64; offset++) {
            memset(to, 0, sizeof to);
            memset(expected, 0, sizeof expected);
            memcpy(expected + offset, from + offset % 7, sizes[i]);
            bulk_copy(to + offset, from + offset % 7, sizes[i], UINT64_MAX);
            assert_memory_equal(to, expected, sizeof to);
        }
    }
}

int main(void)
{
    const struct CMUnitTest tests[] = {cmocka_unit_test(a_copy_equals_memcpy_at_any_alignment)};
    return cmocka_run_group_tests(tests, NULL, NULL);
}
