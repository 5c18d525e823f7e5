/* A *packed* tensor stores f32 elements without loss, in less space if nearly all of them
 * fit bf16 or are zero. That is true of the second and later components of a partial sum.
 *
 * A packed tensor consists of 32-bit words:
 *   1. The upper 16 bits of each element, padded to a whole word. If the tensor is too short to
 *      contain them, this section is absent, and all elements are zero before the patches.
 *   2. *Patches*, by ascending index. Each is an index and the f32 that replaces that element.
 *
 * A peer may send patches that are out of order or out of range. They cause wrong elements, but no
 * other harm. */
#pragma once

#include "fold/fold.h"

/* Can a packed tensor with so many elements have so many words? */
bool packed_size_is_valid(uint64_t elements, uint64_t words);

/* Packs the elements in place, and returns the number of words. Returns 0, with the elements
 * unchanged, if that would save nothing. scratch: room for twice as many words as elements */
uint32_t packed_encode(float *data, uint64_t elements, uint32_t *scratch);

/* Like packed_encode(), for a caller that has looked at all elements already. `scratch` begins with
 * their upper halves. From word `elements` on, it lists the n_patches elements with a lower half.
 * n_values: the elements that are not zero */
uint32_t packed_encode_listed(float *data, uint64_t elements, uint32_t *scratch, size_t n_patches,
                              size_t n_values);

/* Writes n elements, from `first` on. elements: of the whole tensor */
void packed_decode(const struct tensor *tensor, uint64_t elements, uint64_t first, size_t n,
                   uint32_t *out);

/* Like fold_find_non_finite(), but the element need not be the first one. */
int64_t packed_find_non_finite(const struct tensor *tensor, uint64_t elements);
