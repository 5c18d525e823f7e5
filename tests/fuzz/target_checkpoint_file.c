/* Reads any bytes as a checkpoint file. An input that begins with "{" is a header, a zero byte and
 * the tensors, so that a mutation need not repair the length of the header.
 *
 * - A refusal has a reason.
 * - An accepted checkpoint can be written, and is then read with the same arrays.
 * - The written file is refused if one bit changes. */
#include <stdio.h>
#include <stdlib.h>
#include <string.h>

#include "base/body_hash.h"
#include "fuzz.h"
#include "storage/checkpoint_file.h"

static char *written;
static size_t written_bytes;

static bool write_to_memory(void *file, const void *data, size_t bytes)
{
    return fwrite(data, 1, bytes, file) == bytes;
}

static void check_same_array(const gf_array *a, const gf_array *b)
{
    uint64_t bytes = a->item_bytes;
    must(strcmp(a->name, b->name) == 0 && a->dtype == b->dtype && a->ndim == b->ndim);
    must(a->item_bytes == b->item_bytes && (a->dtype != 0 || strcmp(a->typestr, b->typestr) == 0));
    for (size_t d = 0; d < a->ndim; d++) {
        must(a->shape[d] == b->shape[d]);
        bytes *= a->shape[d];
    }
    must(memcmp(a->data, b->data, bytes) == 0);
}

static void check_round_trip(const gf_checkpoint *checkpoint, uint64_t bit)
{
    const struct checkpoint_file_options options = {.metadata = (const char *[]){"run", "7", NULL}};
    struct checkpoint_file again;
    struct error error;
    FILE *file = open_memstream(&written, &written_bytes);
    const struct checkpoint_sink sink = {.write = write_to_memory, .context = file};
    must(file != NULL && checkpoint_file_stream(&sink, checkpoint, &options, &error));
    must(fclose(file) == 0);
    uint8_t *damaged = input_copy((struct span){(uint8_t *)written, written_bytes});
    must(checkpoint_file_parse(&again, (uint8_t *)written, written_bytes, &error));
    must(again.has_checksum && strcmp(checkpoint_file_metadata(&again, "run"), "7") == 0);
    must(again.checkpoint.step == checkpoint->step);
    must(again.checkpoint.state.n_arrays == checkpoint->state.n_arrays);
    for (size_t i = 0; i < checkpoint->state.n_arrays; i++)
        check_same_array(&checkpoint->state.arrays[i], &again.checkpoint.state.arrays[i]);
    checkpoint_file_free(&again);
    damaged[bit / 8 % written_bytes] ^= (uint8_t)(1 << bit % 8);
    must(!checkpoint_file_parse(&again, damaged, written_bytes, &error));
    checkpoint_file_free(&again);
}

static uint8_t *content_of_input(const uint8_t *data, size_t *n)
{
    const uint8_t *zero = *n > 0 && data[0] == '{' ? memchr(data, 0, *n) : NULL;
    if (zero == NULL)
        return input_copy((struct span){data, *n});
    const uint64_t length = (uint64_t)(zero - data), rest = *n - length - 1;
    *n = sizeof length + length + rest;
    uint8_t *content = malloc(*n);
    must(content != NULL);
    memcpy(content, &length, sizeof length);
    memcpy(content + sizeof length, data, length);
    memcpy(content + sizeof length + length, zero + 1, rest);
    return content;
}

int LLVMFuzzerTestOneInput(const uint8_t *data, size_t n)
{
    struct checkpoint_file file;
    struct error error = {0};
    uint8_t *content = content_of_input(data, &n);
    if (checkpoint_file_parse(&file, content, n, &error))
        check_round_trip(&file.checkpoint, xxh3(content, n, 0));
    else
        must(error.message[0] != '\0');
    checkpoint_file_free(&file);
    return 0;
}
