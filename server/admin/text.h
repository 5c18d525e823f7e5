/* A text that grows as it is written. If memory runs out, `failed` is set and further calls do
 * nothing, so that the writer checks it only once, at the end. */
#pragma once

#include <stdbool.h>
#include <stddef.h>
#include <stdint.h>

struct text {
    char *bytes; /* buffer from malloc(), without a terminating 0; NULL while empty */
    size_t length;
    size_t room;
    bool failed;
};

void text_add(struct text *text, const char *string);
void text_add_bytes(struct text *text, const char *bytes, size_t n);

/* Adds at most 511 bytes. Longer output sets `failed`. */
void text_format(struct text *text, const char *format, ...) __attribute__((format(printf, 2, 3)));

/* Faster than text_format(): descriptions of jobs have many numbers. */
void text_uint(struct text *text, uint64_t number);

/* Adds a JSON string with its quotes. The bytes of `string` may be anything. */
void text_json(struct text *text, const char *string);

/* Adds a number with 5 digits, or null if it is not finite. */
void text_real(struct text *text, double number);

/* Add a member behind another one of a JSON object: ,"key":value */
void text_key(struct text *text, const char *key); /* writes only the key, not its value */
void text_number(struct text *text, const char *key, uint64_t value);
void text_bool(struct text *text, const char *key, bool value);
void text_string(struct text *text, const char *key, const char *value);

void text_free(struct text *text);
