#include "elastic/step/worker_arithmetic.h"

#include <stdio.h>
#include <string.h>

#include "base/body_hash.h"

static uint64_t hash_text(const char *text, uint64_t seed)
{
    return xxh3(text, strlen(text), seed) | 1;
}

bool arithmetic_describe(struct loop_job *job, struct arithmetic *arithmetic,
                         const gf_loop_args *args)
{
    gf_arithmetic given = {.has_device = true};
    if (arithmetic->is_described)
        return true;
    arithmetic->is_described = true;
    if (args->describe_arithmetic != NULL && !args->no_determinism_check) {
        given.has_device = false;
        if (!args->describe_arithmetic(args->context, &given))
            return loop_fail(job, GF_CLIENT_CANCELLED,
                             "the program's describe_arithmetic function has failed");
    }
    if (given.libraries != NULL && strlen(given.libraries) >= sizeof arithmetic->libraries)
        return loop_fail(job, GF_INVALID_ARGUMENT,
                         "gf_arithmetic.libraries has more than 700 bytes");
    if (given.libraries != NULL)
        snprintf(arithmetic->libraries, sizeof arithmetic->libraries, "%s", given.libraries);
    if (given.hardware != NULL)
        arithmetic->hardware = hash_text(given.hardware, given.has_device);
    arithmetic->has_device = given.has_device;
    return true;
}

void arithmetic_note_sample(struct arithmetic *arithmetic, const struct fingerprint *sample,
                            uint32_t weight)
{
    if (sample->n_nonzero > 0)
        arithmetic->has_16_bits = fingerprint_has_16_bits(sample);
    arithmetic->largest = extent_max(arithmetic->largest, 1, fingerprint_size(sample, weight));
}

struct arithmetic_hashes arithmetic_hash(const struct arithmetic *arithmetic)
{
    if (arithmetic->hardware == 0)
        return (struct arithmetic_hashes){0};
    /* Between two workers, another precision counts as other libraries, which allow no verdict. */
    return (struct arithmetic_hashes){arithmetic->hardware ^ (arithmetic->has_16_bits ? 2 : 0),
                                      hash_text(arithmetic->libraries, arithmetic->has_16_bits)};
}

static const char *next_word(const char *word)
{
    word += strcspn(word, " ");
    return word + strspn(word, " ");
}

const char *arithmetic_other_library(const struct arithmetic *own, const struct arithmetic *other,
                                     int *length)
{
    for (const char *theirs = other->libraries; *theirs != '\0'; theirs = next_word(theirs)) {
        const size_t n = strcspn(theirs, " "), n_name = strcspn(theirs, "= ");
        for (const char *ours = own->libraries; *ours != '\0'; ours = next_word(ours)) {
            const bool has_name =
                strcspn(ours, "= ") == n_name && strncmp(ours, theirs, n_name) == 0;
            const bool has_version = strcspn(ours, " ") == n && strncmp(ours, theirs, n) == 0;
            *length = (int)n;
            if (has_name && !has_version)
                return theirs;
        }
    }
    return NULL;
}
