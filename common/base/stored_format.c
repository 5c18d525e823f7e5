#include "base/stored_format.h"

#include <stdio.h>
#include <stdlib.h>
#include <string.h>

#include "base/utf8.h"

enum code stored_format_check(unsigned long format, unsigned long newest, struct error *error)
{
    if (format <= newest)
        return CODE_OK;
    return error_set(error, CODE_INVALID_ARGUMENT,
                     "its format is %lu, and this gradfold reads no newer format than %lu. Upgrade "
                     "gradfold on this machine",
                     format, newest);
}

enum code stored_format_check_file(const char *path, unsigned long newest, struct error *error)
{
    char line[64];
    unsigned long format = 1;
    FILE *file = fopen(path, "re");
    if (file == NULL)
        return CODE_OK;
    const char *first = fgets(line, sizeof line, file);
    (void)fclose(file);
    if (first != NULL)
        first = utf8_skip_mark(first);
    if (first != NULL && strncmp(first, STORED_FORMAT_LINE, strlen(STORED_FORMAT_LINE)) == 0)
        format = strtoul(first + strlen(STORED_FORMAT_LINE), NULL, 10);
    const enum code code = stored_format_check(format, newest, error);
    if (code != CODE_OK)
        error_prefix(error, "cannot use '%.200s': ", path);
    return code;
}
