/* A checkpoint, held weights or sums as a safetensors file: the length of the header in 8 bytes, the
 * header in JSON, and the tensors without gaps. docs/reference/commands.md lists the metadata.
 *
 * A function that returns false has set the reason in `error`, without the file's name. */
#pragma once

#include "gradfold/elastic.h"
#include "storage/storage.h"

#define CHECKSUM_TENSOR "gradfold.checksum" /* the last tensor: XXH3 of all bytes before it */
#define WITNESS_KEY     "witness"           /* in the metadata of an export */

/* What a file contains. gf_checkpoint.step is the step, the version or the round. */
enum file_content {
    CONTENT_CHECKPOINT, /* the state of an elastic job */
    CONTENT_WEIGHTS,    /* held weights */
    CONTENT_SUMS,       /* the sums of one round */
    CONTENT_COUNT
};

/* "step", "version" or "round": the key of that number in the metadata, which tells the content. */
const char *file_content_counter(enum file_content content);

struct checkpoint_file_options {
    enum file_content content;
    /* Writes only the arrays below this path, such as "model", and removes the path from their
     * names. Such a file is for other programs, and cannot be read here. NULL: the whole state. */
    const char *subtree;
    const char *const *metadata; /* more metadata: key, value, key, value, NULL; may be NULL */
    bool replaces;               /* an existing file is no error */
    bool (*is_cancelled)(void);  /* is called between writes; may be NULL */
};

/* Writes one array at a time, without a copy. The file appears whole, or not at all. */
bool checkpoint_file_write(struct storage *storage, const char *path,
                           const gf_checkpoint *checkpoint,
                           const struct checkpoint_file_options *options, struct error *error);

/* Takes a file from its first byte to its last. Both functions return false, with errno, to end it. */
struct checkpoint_sink {
    bool (*begin)(void *context, uint64_t file_bytes);
    bool (*write)(void *context, const void *data, size_t bytes);
    void *context;
};

bool checkpoint_file_stream(const struct checkpoint_sink *sink, const gf_checkpoint *checkpoint,
                            const struct checkpoint_file_options *options, struct error *error);

struct checkpoint_file {
    /* Its tree_definition is NULL if the file has none. If a different program has written the
     * file, the data of the arrays may be unaligned. */
    gf_checkpoint checkpoint;
    enum file_content kind;
    bool has_checksum; /* false for an edited file. A wrong checksum is an error */
    bool is_later;     /* after a failure: a later release has written the file */
    int read_errno; /* after a failure: why the file could not be read; 0: its content is wrong */

    /* The memory that `checkpoint` points to. */
    uint8_t *content;
    struct json_t *header, *descriptions;
    gf_array *arrays;
    uint64_t *numbers;
};

/* Reads and checks the whole file. Call checkpoint_file_free() after both results. */
bool checkpoint_file_read(struct checkpoint_file *file, struct storage *storage, const char *path,
                          struct error *error);

/* Like checkpoint_file_read(). content: from malloc(), given away. */
bool checkpoint_file_parse(struct checkpoint_file *file, uint8_t *content, uint64_t bytes,
                           struct error *error);

/* Reads only the header, also of a file with a subtree. *step is 0 if the file does not exist, or is
 * no checkpoint. Returns false if the file cannot be read, or has a later format. */
bool checkpoint_file_read_step(struct storage *storage, const char *path, uint64_t *step,
                               enum file_content *content, struct error *error);

/* NULL: the metadata lacks this key. */
const char *checkpoint_file_metadata(const struct checkpoint_file *file, const char *key);

void checkpoint_file_free(struct checkpoint_file *file);
