#include "crc32.h"

void crc32_fill_table(uint32_t table[static 256])
{
    for (uint32_t i = 0; i < 256; i++) {
        table[i] = i;
        for (int bit = 0; bit < 8; bit++)
            table[i] = table[i] >> 1 ^ (table[i] & 1 ? 0xedb88320 : 0);
    }
}

uint32_t crc32_add(const uint32_t table[static 256], uint32_t crc, const void *data, uint64_t bytes)
{
    crc = ~crc;
    for (uint64_t i = 0; i < bytes; i++)
        crc = table[(crc ^ ((const uint8_t *)data)[i]) & 255] ^ crc >> 8;
    return ~crc;
}
