#include "fold/packed.h"

#include <string.h>

enum {
    WORD_BYTES = 4,
    PATCH_WORDS = 2,
    ELEMENTS_MAX = 1 << 30, /* so the bits of an index are those of a finite f32 */
    RUN = 8,                /* elements that are tested at once */
    SPARSE_DIVISOR = 16,    /* with more elements that are not zero, the halves are sent */
    LOWER_HALF = 0xffff,
    MAGNITUDE = 0x7fffffff
};

static uint32_t word_at(const void *data, size_t i)
{
    uint32_t word;
    memcpy(&word, (const char *)data + i * WORD_BYTES, sizeof word);
    return word;
}

/* The words before the patches. */
static uint64_t words_of_halves(uint64_t elements, uint64_t words)
{
    return words >= (elements + 1) / 2 ? (elements + 1) / 2 : 0;
}

bool packed_size_is_valid(uint64_t elements, uint64_t words)
{
    return elements <= ELEMENTS_MAX && words > 0 && words < elements &&
           (words - words_of_halves(elements, words)) % PATCH_WORDS == 0;
}

/* -- Encoding -- */

/* Lists the elements that have a bit of the mask. May stop when it has listed more than `most`. */
static size_t list_with_bits(const float *data, size_t n, uint32_t mask, size_t most,
                             uint32_t *indices)
{
    size_t count = 0, i = 0;
    for (; i + RUN <= n && count <= most; i += RUN) {
        uint64_t pairs[RUN / 2];
        memcpy(pairs, data + i, sizeof pairs);
        if (((pairs[0] | pairs[1] | pairs[2] | pairs[3]) & ((uint64_t)mask << 32 | mask)) == 0)
            continue;
        for (size_t k = 0; k < RUN; k++) { /* without a branch, because patches lie at random */
            indices[count] = (uint32_t)(i + k);
            count += (word_at(data, i + k) & mask) != 0;
        }
    }
    for (; i < n && count <= most; i++)
        if ((word_at(data, i) & mask) != 0)
            indices[count++] = (uint32_t)i;
    return count;
}

static void write_upper_halves(const float *restrict data, size_t n, uint32_t *restrict out)
{
    for (size_t i = 0; i < n / 2; i++)
        out[i] = word_at(data, 2 * i) >> 16 | (word_at(data, 2 * i + 1) & ~(uint32_t)LOWER_HALF);
    if (n % 2 != 0)
        out[n / 2] = word_at(data, n - 1) >> 16;
}

/* `scratch` has the words of the halves, and the indices of the patches from word `elements` on. */
static uint32_t append_patches(float *data, uint64_t elements, uint32_t *scratch, uint64_t halves,
                               size_t n_patches)
{
    const uint32_t *indices = scratch + elements;
    const uint64_t words = halves + PATCH_WORDS * n_patches;
    if (!packed_size_is_valid(elements, words))
        return 0;
    for (size_t k = 0; k < n_patches; k++) {
        scratch[halves + PATCH_WORDS * k] = indices[k];
        scratch[halves + PATCH_WORDS * k + 1] = word_at(data, indices[k]);
    }
    memcpy(data, scratch, words * WORD_BYTES);
    return (uint32_t)words;
}

uint32_t packed_encode(float *data, uint64_t elements, uint32_t *scratch)
{
    uint32_t *indices = scratch + elements;
    const size_t sparse_max = elements / SPARSE_DIVISOR;
    size_t n_patches = list_with_bits(data, elements, MAGNITUDE, sparse_max, indices);
    if (n_patches <= sparse_max)
        return append_patches(data, elements, scratch, 0, n_patches);
    const uint64_t halves = (elements + 1) / 2;
    n_patches = list_with_bits(data, elements, LOWER_HALF, halves / PATCH_WORDS, indices);
    write_upper_halves(data, elements, scratch);
    return append_patches(data, elements, scratch, halves, n_patches);
}

uint32_t packed_encode_listed(float *data, uint64_t elements, uint32_t *scratch, size_t n_patches,
                              size_t n_values)
{
    if (n_values <= elements / SPARSE_DIVISOR)
        return packed_encode(data, elements, scratch);
    return append_patches(data, elements, scratch, (elements + 1) / 2, n_patches);
}

/* -- Decoding -- */

static void read_upper_halves(const char *restrict halves, size_t n, uint32_t *restrict out)
{
    for (size_t i = 0; i < n; i++) {
        uint16_t half;
        memcpy(&half, halves + i * sizeof half, sizeof half);
        out[i] = (uint32_t)half << 16;
    }
}

static size_t first_patch_from(const char *patches, size_t n_patches, uint64_t element)
{
    size_t low = 0, high = n_patches;
    while (low < high) {
        const size_t middle = low + (high - low) / 2;
        if (word_at(patches, PATCH_WORDS * middle) < element)
            low = middle + 1;
        else
            high = middle;
    }
    return low;
}

void packed_decode(const struct tensor *tensor, uint64_t elements, uint64_t first, size_t n,
                   uint32_t *out)
{
    const uint64_t halves = words_of_halves(elements, tensor->packed_words);
    const char *patches = (const char *)tensor->data + halves * WORD_BYTES;
    const size_t n_patches = (tensor->packed_words - halves) / PATCH_WORDS;
    if (halves > 0)
        read_upper_halves((const char *)tensor->data + first * sizeof(uint16_t), n, out);
    else
        memset(out, 0, n * sizeof *out);
    for (size_t k = first_patch_from(patches, n_patches, first); k < n_patches; k++) {
        const uint64_t at = word_at(patches, PATCH_WORDS * k) - first;
        if (at >= n)
            break;
        out[at] = word_at(patches, PATCH_WORDS * k + 1);
    }
}

int64_t packed_find_non_finite(const struct tensor *tensor, uint64_t elements)
{
    const uint64_t halves = words_of_halves(elements, tensor->packed_words);
    const char *patches = (const char *)tensor->data + halves * WORD_BYTES;
    const int64_t word = fold_find_non_finite(DTYPE_F32, patches, tensor->packed_words - halves);
    if (word != FOLD_ALL_FINITE)
        return word_at(patches, (size_t)(word - word % PATCH_WORDS));
    return fold_find_non_finite(DTYPE_BF16, tensor->data, halves > 0 ? elements : 0);
}
