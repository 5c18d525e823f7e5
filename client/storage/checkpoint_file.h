/* A checkpoint, held weights or sums as a safetensors file: the length of the header in 8 bytes, the
 * header in JSON, and the tensors without gaps. docs/reference/commands.md lists the metadata.
 *
 * A function that returns false has set the reason in `error`, without the file's name. */
#pragma once

#include "gradfold/elastic.h"
#include "storage/storage.h"

#define CHECKSUM_TENSOR "gradfold.checksum" /* the last tensor: XXH3 of all bytes before it */
#define WITNESS_KEY     "witness"           /* in the metadata of an export */
#define TRAINING_KEY    "training"          /* in the metadata of weights: gf_job.training */

/* What a file contains. gf_checkpoint.step is the step, the version or the round. */
enum file_content {
    CONTENT_CHECKPOINT, /* the state of an elastic job */
    CONTENT_WEIGHTS,    /* held weights */
    CONTENT_SUMS,       /* the sums of one round */
    CONTENT_COUNT
};

/* "step", "version" or "round": the key of that number in the metadata, which tells the content. */
const char *file_content_counter(enum file_content content);

/* Gives the data of all arrays, in the order of the state and in pieces of any size. */
struct checkpoint_source {
    /* *data is valid until the next call. Returns false, with errno, to end the file. */
    bool (*next)(void *context, const void **data, size_t *bytes);
    void *context;
};

struct checkpoint_file_options {
    enum file_content content;
    /* Writes only the arrays below this path, such as "model", and removes the path from their
     * names. Such a file is for other programs, and cannot be read here. NULL: the whole state. */
    const char *subtree;
    bool is_weights_only; /* the file is for other programs, too, but has all arrays */
    bool has_optimizers;  /* the job has an optimizer, raw ids or `init`: see FILE_FORMAT */
    /* For each array: a user may change the length of its first dimension. NULL: for none. */
    const bool *takes_any_length;
    const struct checkpoint_source *source; /* NULL: the arrays have their data */
    const char *const *metadata; /* more metadata: key, value, key, value, NULL; may be NULL */
    bool replaces;               /* an existing file is no error */
    bool (*is_cancelled)(void);  /* is called between writes; may be NULL */
    /* In a directory, returns whether the whole file may get its name now. NULL: yes. */
    bool (*confirm)(void *context);
    void *context;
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

    uint64_t *offsets;          /* of each array's tensor, from the end of the header */
    struct file_stream *stream; /* of checkpoint_file_open() */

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

/* Reads and checks the header. The arrays have no data yet, and the checksum is not checked. Either
 * checkpoint_file_load() follows, or the data is read in pieces. storage, path: borrowed. Call
 * checkpoint_file_free() after both results. */
bool checkpoint_file_open(struct checkpoint_file *file, struct storage *storage, const char *path,
                          struct error *error);
bool checkpoint_file_load(struct checkpoint_file *file, struct error *error);

/* Reads the next bytes of the tensors, which have the order of file->offsets. */
bool checkpoint_file_take(struct checkpoint_file *file, void *data, uint64_t bytes,
                          struct error *error);

/* Skips the tensors before this one of file->offsets. */
bool checkpoint_file_skip_to(struct checkpoint_file *file, uint64_t offset, struct error *error);

/* Skips the rest of the tensors, and checks the checksum. */
bool checkpoint_file_finish(struct checkpoint_file *file, struct error *error);

/* Returns to the first tensor. */
bool checkpoint_file_rewind(struct checkpoint_file *file, struct error *error);

/* What the header tells about a file that an export may replace. */
struct checkpoint_summary {
    bool is_export;  /* false: the file is missing or of another program, and the rest is 0 */
    bool is_partial; /* it was written for other programs, and cannot be imported */
    enum file_content content;
    uint64_t step;
    char training[32]; /* "": the file does not name it */
};

/* Returns false if the file cannot be read, or has a later format. */
bool checkpoint_file_summarize(struct storage *storage, const char *path,
                               struct checkpoint_summary *summary, struct error *error);

/* NULL: the metadata lacks this key. */
const char *checkpoint_file_metadata(const struct checkpoint_file *file, const char *key);

void checkpoint_file_free(struct checkpoint_file *file);
