/* The spec of a job as JSON. gradfold-create(1) lists its fields. */
#pragma once

#include "output.h"

struct spec_file {
    gf_spec *spec;
    char name[256];
    uint32_t world_size;
    size_t nodes;
};

/* Reads the file ("-": standard input). name: replaces the name in the file; NULL: keeps it. An
 * error is printed with line, column and field. The caller frees file->spec, also after errors. */
enum exit_status spec_file_read(const char *path, const char *name, struct spec_file *file);

/* Returns the spec of a job; NULL without memory. */
json_t *spec_file_json(const gf_job *job);
