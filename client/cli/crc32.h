/* The checksum of the entries of a zip file. */
#pragma once

#include <stdint.h>

void crc32_fill_table(uint32_t table[static 256]);

/* crc: the checksum of the bytes before `data`, or 0 at the start. */
uint32_t crc32_add(const uint32_t table[static 256], uint32_t crc, const void *data,
                   uint64_t bytes);
