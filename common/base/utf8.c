#include "base/utf8.h"

#include <string.h>

/* The length of a sequence that begins with `lead`, or 0 if none does. *smallest: the smallest code
 * point that needs this length. */
static size_t sequence_length(unsigned char lead, uint32_t *smallest)
{
    *smallest = 0;
    if (lead < 0x80)
        return 1;
    *smallest = 0x80;
    if (lead >= 0xC2 && lead <= 0xDF)
        return 2;
    *smallest = 0x800;
    if ((lead & 0xF0) == 0xE0)
        return 3;
    *smallest = 0x10000;
    return lead >= 0xF0 && lead <= 0xF4 ? 4 : 0;
}

size_t utf8_decode(const char *s, size_t n, uint32_t *code)
{
    static const unsigned char lead_bits[] = {0, 0x7F, 0x1F, 0x0F, 0x07};
    uint32_t smallest;
    size_t length = sequence_length((unsigned char)s[0], &smallest);
    if (length == 0 || length > n)
        return 0;
    uint32_t value = (unsigned char)s[0] & lead_bits[length];
    for (size_t i = 1; i < length; i++) {
        unsigned char next = (unsigned char)s[i];
        if ((next & 0xC0) != 0x80)
            return 0;
        value = value << 6 | (next & 0x3Fu);
    }
    if (value < smallest || value > 0x10FFFF || (value >= 0xD800 && value <= 0xDFFF))
        return 0;
    *code = value;
    return length;
}

/* Are all 8 bytes from 1 to 127? A byte of 0 borrows in the subtraction, which sets its top bit. */
static bool is_ascii_word(const char *s)
{
    uint64_t word;
    memcpy(&word, s, sizeof word);
    return ((word | (word - UINT64_C(0x0101010101010101))) & UINT64_C(0x8080808080808080)) == 0;
}

bool utf8_is_text(const char *s, size_t n)
{
    size_t at = 0;
    while (n - at >= 8 && is_ascii_word(s + at)) /* names are mostly ASCII */
        at += 8;
    while (at < n && (signed char)s[at] > 0)
        at++;
    for (size_t length; at < n; at += length) {
        uint32_t code = 0;
        length = utf8_decode(s + at, n - at, &code);
        if (length == 0 || code == 0)
            return false;
    }
    return true;
}

void utf8_clean(char *text)
{
    size_t n = strlen(text);
    while (n > 0) {
        uint32_t code = 0;
        size_t length = utf8_decode(text, n, &code);
        if (length == 0 || code < 0x20 || (code >= 0x7F && code < 0xA0)) {
            *text = '?';
            length = 1;
        }
        text += length;
        n -= length;
    }
}

const char *utf8_skip_mark(const char *text)
{
    return strncmp(text, "\xef\xbb\xbf", 3) == 0 ? text + 3 : text;
}
