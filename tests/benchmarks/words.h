/* Arguments of the form KEY=VALUE, in any order. An invalid argument ends the process and prints
 * the usage line. */
#pragma once

struct words {
    char **argv; /* the arguments, without the name of the program; ends with NULL */
    const char *usage;
};

/* keys: all allowed keys; ends with NULL. */
struct words words_read(char **argv, const char *usage, const char *const *keys);

/* Returns the value of a key. If the key is missing, returns `fallback`; NULL: the key is
 * required. */
const char *words_text(const struct words *words, const char *key, const char *fallback);

/* Returns a number from 0 to max. fallback -1: the key is required. */
long words_number(const struct words *words, const char *key, long fallback, long max);
