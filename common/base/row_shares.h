/* Which server of a spread job has a row of a table. Stored jobs depend on this rule.
 *
 * Each n consecutive ids, from a multiple of n, are a *block*, and lie on the n different shares. A
 * hash of the block's number rotates them, so no pattern of ids prefers a share. A share keeps raw
 * ids as they are. In a table with a fixed number of rows, it numbers its rows by their blocks. */
#pragma once

#include <stdint.h>

static inline uint32_t block_rotation(uint64_t block, uint32_t n_shares)
{
    block = (block ^ block >> 30) * UINT64_C(0xBF58476D1CE4E5B9);
    block = (block ^ block >> 27) * UINT64_C(0x94D049BB133111EB);
    return (uint32_t)((block >> 32) * n_shares >> 32);
}

static inline uint32_t share_of_row(uint64_t id, uint32_t n_shares)
{
    const uint32_t turned = (uint32_t)(id % n_shares) + block_rotation(id / n_shares, n_shares);
    return turned < n_shares ? turned : turned - n_shares;
}

/* The id of the row that a share has of this block. */
static inline uint64_t row_of_share(uint64_t block, uint32_t share, uint32_t n_shares)
{
    return block * n_shares + (share + n_shares - block_rotation(block, n_shares)) % n_shares;
}

/* The rows that one share may store of a table with raw ids: its part, and eight standard
 * deviations or more. By Chernoff's bound, the chance that it is full too early is below 1e-13. */
static inline uint64_t capacity_of_share(uint64_t capacity, uint32_t n_shares)
{
    const uint64_t part = capacity / n_shares + 1;
    const unsigned bits = 64 - (unsigned)__builtin_clzll(part);
    const uint64_t roomy = part + (UINT64_C(8) << (bits + 1) / 2) + 32;
    return roomy < capacity ? roomy : capacity;
}
