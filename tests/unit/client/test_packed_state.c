/* Tests elastic/job/packed_state.c and elastic/job/state_difference.c with damaged checkpoints: any worker can
 * write any bytes. Each input has an allocation of its own size, for the sanitizers. */
#include <setjmp.h>
#include <stdarg.h>
#include <stddef.h>
#include <stdlib.h>
#include <string.h>

#include <cmocka.h>

#include "elastic/job/packed_state.h"
#include "elastic/job/state_difference.h"

static struct packed_state original;

static int pack_original(void **state)
{
    static const uint64_t shape[] = {2, 3}, empty[] = {0, 5};
    static double data[] = {1, -2, 0.5, 1e300, -0.0, 7};
    const gf_array arrays[] = {
        {.name = "w.a", .dtype = GF_F32, .shape = shape, .ndim = 2, .data = data},
        {.name = "half", .dtype = GF_F16, .shape = shape, .ndim = 1, .data = data},
        {.name = "mask",
         .typestr = "|b1",
         .item_bytes = 1,
         .shape = shape,
         .ndim = 2,
         .data = data},
        {.name = "none", .dtype = GF_BF16, .shape = empty, .ndim = 2},
        {.name = "count", .dtype = GF_I64, .data = data},
    };
    const gf_state unpacked = {arrays, sizeof arrays / sizeof *arrays, "tree"};
    (void)state;
    return packed_state_copy(&original, &unpacked, NULL) != GF_OK;
}

static int free_original(void **state)
{
    (void)state;
    packed_state_free(&original);
    return 0;
}

static struct packed_state first_bytes(uint64_t bytes)
{
    struct packed_state packed = {.data = malloc(bytes + (bytes == 0)), .bytes = bytes};
    assert_non_null(packed.data);
    memcpy(packed.data, original.data, bytes);
    return packed;
}

/* Takes the bytes for the first blob of a state, and keeps the subtree "w". */
static void check_subtree_is_in_bounds(const struct packed_state *first)
{
    const struct blob_name all[] = {{.bytes = first->bytes}, {.bytes = 8}, {.bytes = 64}};
    struct packed_state part = {0};
    packed_state_reserve_subtree(&part, all, 3, first, "w", NULL);
    for (size_t i = 0; i < part.state.n_arrays; i++) {
        const gf_array *array = &part.state.arrays[i];
        uint64_t bytes = 0;
        assert_int_equal(array->data != NULL, strncmp(array->name, "w.", 2) == 0);
        assert_true(array_bytes(array, &bytes));
        if (array->data != NULL)
            assert_true((uint64_t)((uint8_t *)array->data - part.data) + bytes <= part.bytes);
    }
    packed_state_free(&part);
}

/* Returns whether the bytes are a state, and frees them. */
static bool parse_and_compare(struct packed_state *packed)
{
    char text[DIFFERENCE_TEXT_MAX];
    check_subtree_is_in_bounds(packed);
    const gf_code code = packed_state_parse(packed, NULL);
    const bool is_refused = code == GF_MALFORMED || code == GF_INVALID_ARGUMENT;
    assert_true(code == GF_OK || (is_refused && packed->state.n_arrays == 0));
    for (size_t i = 0; i < packed->state.n_arrays; i++) {
        const gf_array *array = &packed->state.arrays[i];
        const uint64_t offset = (uint64_t)((uint8_t *)array->data - packed->data);
        uint64_t bytes;
        assert_true(array_bytes(array, &bytes));
        assert_true(offset <= packed->bytes && bytes <= packed->bytes - offset);
    }
    if (code == GF_OK) {
        const bool differs = state_difference(&packed->state, &original.state, text);
        assert_int_equal(state_difference(&original.state, &packed->state, text), differs);
    }
    packed_state_free(packed);
    return code == GF_OK;
}

static void only_the_whole_state_is_accepted(void **state)
{
    (void)state;
    for (uint64_t bytes = 0; bytes <= original.bytes; bytes++) {
        struct packed_state packed = first_bytes(bytes);
        assert_int_equal(parse_and_compare(&packed), bytes == original.bytes);
    }
}

static void a_later_format_is_refused_with_the_advice_to_upgrade(void **state)
{
    struct packed_state packed = first_bytes(original.bytes);
    gf_error error;
    (void)state;
    memcpy(packed.data, "gfpack 9", 8);
    assert_int_equal(packed_state_parse(&packed, &error), GF_INVALID_ARGUMENT);
    assert_non_null(strstr(error.message, "its format is 9"));
    assert_non_null(strstr(error.message, "Upgrade gradfold"));
    memcpy(packed.data, "gfpick 9", 8);
    assert_int_equal(packed_state_parse(&packed, &error), GF_MALFORMED);
    packed_state_free(&packed);
}

static void any_wrong_byte_is_refused_or_stays_in_bounds(void **state)
{
    (void)state;
    for (uint64_t i = 0; i < original.bytes * 256; i++) {
        struct packed_state packed = first_bytes(original.bytes);
        packed.data[i / 256] = (uint8_t)i;
        parse_and_compare(&packed);
    }
}

static void any_two_extreme_numbers_are_refused_or_stay_in_bounds(void **state)
{
    static const uint64_t numbers[] = {0, 1, 64, UINT32_MAX, 1ULL << 32, 1ULL << 63, UINT64_MAX};
    const size_t n = sizeof numbers / sizeof *numbers, changes = original.bytes / 8 * n;
    (void)state;
    for (size_t a = 0; a < changes; a++) {
        for (size_t b = a; b < changes; b++) {
            struct packed_state packed = first_bytes(original.bytes);
            memcpy(packed.data + a / n * 8, &numbers[a % n], 8);
            memcpy(packed.data + b / n * 8, &numbers[b % n], 8);
            parse_and_compare(&packed);
        }
    }
}

static bool has_blob(const struct packed_state *packed, const struct blob_name *name)
{
    for (size_t i = 0; i < packed->n_blobs; i++)
        if (memcmp(&packed->blobs[i], name, sizeof *name) == 0)
            return true;
    return false;
}

static void an_array_keeps_its_blobs_when_others_change_or_move(void **state)
{
    enum {
        ELEMENTS = 200001
    };
    static float frozen[ELEMENTS], small[3];
    struct packed_state first = {0}, second = {0};
    gf_array arrays[] = {
        {.name = "new", .dtype = GF_F32, .shape = &(uint64_t){3}, .ndim = 1, .data = small},
        {.name = "base",
         .dtype = GF_F32,
         .shape = &(uint64_t){ELEMENTS},
         .ndim = 1,
         .data = frozen}};
    uint64_t new_bytes = 0, all_bytes = 0;
    (void)state;
    for (size_t i = 0; i < ELEMENTS; i++)
        frozen[i] = (float)i;
    assert_int_equal(packed_state_copy(&first, &(gf_state){arrays + 1, 1, NULL}, NULL), GF_OK);
    assert_int_equal(packed_state_copy(&second, &(gf_state){arrays, 2, "a tree"}, NULL), GF_OK);
    for (size_t i = 0; i < second.n_blobs; i++) {
        all_bytes += second.blobs[i].bytes;
        new_bytes += has_blob(&first, &second.blobs[i]) ? 0 : second.blobs[i].bytes;
    }
    assert_int_equal(all_bytes, second.bytes);
    assert_int_equal(second.bytes - new_bytes, sizeof frozen + sizeof(float));
    assert_memory_equal(second.state.arrays[1].data, frozen, sizeof frozen);
    assert_int_not_equal(first.hash, second.hash);
    packed_state_free(&first);
    packed_state_free(&second);
}

static void a_view_has_the_bytes_and_the_hash_of_a_copy(void **state)
{
    static const uint64_t sizes[] = {
        0, 1, 4097, 65535, 65536, (1 << 20) + 1, 4 << 20, (9 << 20) + 3};
    static uint16_t data[10 << 20]; /* has NaNs, as float16 */
    struct packed_state copy = {0}, view = {0};
    (void)state;
    for (size_t i = 0; i < sizeof data / sizeof *data; i++)
        data[i] = (uint16_t)(i % 65521);
    for (size_t i = 1; i < sizeof sizes / sizeof *sizes; i++) {
        const gf_array arrays[] = {
            {.name = "a", .dtype = GF_F16, .shape = &sizes[i], .ndim = 1, .data = data},
            {.name = "b", .dtype = GF_F16, .shape = &sizes[i - 1], .ndim = 1, .data = data + 1},
        };
        const gf_state unpacked = {arrays, 2, "tree"};
        uint64_t offset = 0;
        assert_int_equal(packed_state_copy(&copy, &unpacked, NULL), GF_OK);
        assert_int_equal(packed_state_view(&view, &unpacked, NULL), GF_OK);
        assert_int_equal(view.hash, copy.hash);
        assert_int_equal(view.non_finite, copy.non_finite);
        assert_int_equal(view.n_blobs, copy.n_blobs);
        for (size_t k = 0; k < view.n_blobs; offset += view.blobs[k++].bytes)
            assert_int_equal(memcmp(view.places[k].data, copy.data + offset, view.blobs[k].bytes),
                             0);
        assert_int_equal(offset, copy.bytes);
    }
    packed_state_free(&copy);
    packed_state_free(&view);
}

int main(void)
{
    const struct CMUnitTest tests[] = {
        cmocka_unit_test(a_view_has_the_bytes_and_the_hash_of_a_copy),
        cmocka_unit_test(only_the_whole_state_is_accepted),
        cmocka_unit_test(an_array_keeps_its_blobs_when_others_change_or_move),
        cmocka_unit_test(a_later_format_is_refused_with_the_advice_to_upgrade),
        cmocka_unit_test(any_wrong_byte_is_refused_or_stays_in_bounds),
        cmocka_unit_test(any_two_extreme_numbers_are_refused_or_stay_in_bounds),
    };
    return cmocka_run_group_tests(tests, pack_original, free_original);
}
