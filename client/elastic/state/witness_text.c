#include "elastic/state/witness_text.h"

#include <jansson.h>
#include <stdio.h>
#include <string.h>

enum {
    WITNESS_FORMAT = 1
};

#define WITNESS_FIELDS "{si sI sI sI sf sf so sI sb sb ss s[ff]}"

bool witness_format(const struct witness *witness, char text[static WITNESS_BYTES])
{
    const struct arithmetic *arithmetic = &witness->arithmetic;
    json_t *sketch = json_array();
    for (size_t i = 0; i < SKETCH_WORDS; i++)
        json_array_append_new(sketch, json_real(witness->fingerprint.sketch[i]));
    json_t *root = json_pack(
        WITNESS_FIELDS, "format", WITNESS_FORMAT, "subject", (json_int_t)witness->subject, "index",
        (json_int_t)witness->index, "weight", (json_int_t)witness->weight, "loss",
        witness->fingerprint.loss, "arrays", witness->fingerprint.arrays, "sketch", sketch,
        "hardware", (json_int_t)arithmetic->hardware, "device", arithmetic->has_device, "16 bits",
        arithmetic->has_16_bits, "libraries", arithmetic->libraries, "largest",
        arithmetic->largest.loss, arithmetic->largest.gradient);
    const size_t n = root != NULL ? json_dumpb(root, text, WITNESS_BYTES, JSON_COMPACT) : 0;
    json_decref(root);
    if (n == 0 || n >= WITNESS_BYTES)
        return false;
    text[n] = '\0';
    return true;
}

static bool read_fields(json_t *root, struct witness *witness)
{
    struct arithmetic *arithmetic = &witness->arithmetic;
    int format, has_device, has_16_bits;
    json_int_t subject, index, weight, hardware;
    json_t *sketch;
    const char *libraries;
    const int failure =
        json_unpack(root, WITNESS_FIELDS, "format", &format, "subject", &subject, "index", &index,
                    "weight", &weight, "loss", &witness->fingerprint.loss, "arrays",
                    &witness->fingerprint.arrays, "sketch", &sketch, "hardware", &hardware,
                    "device", &has_device, "16 bits", &has_16_bits, "libraries", &libraries,
                    "largest", &arithmetic->largest.loss, &arithmetic->largest.gradient);
    if (failure != 0 || format != WITNESS_FORMAT || json_array_size(sketch) != SKETCH_WORDS)
        return false;
    for (size_t i = 0; i < SKETCH_WORDS; i++)
        witness->fingerprint.sketch[i] = json_number_value(json_array_get(sketch, i));
    witness->subject = (uint64_t)subject;
    witness->index = (uint32_t)index;
    witness->weight = (uint32_t)weight;
    arithmetic->hardware = (uint64_t)hardware;
    arithmetic->has_device = has_device != 0;
    arithmetic->has_16_bits = has_16_bits != 0;
    snprintf(arithmetic->libraries, sizeof arithmetic->libraries, "%s", libraries);
    return true;
}

bool witness_parse(const char *text, struct witness *witness)
{
    json_t *root = json_loads(text, 0, NULL);
    *witness = (struct witness){0};
    const bool is_read = root != NULL && read_fields(root, witness);
    json_decref(root);
    return is_read;
}
