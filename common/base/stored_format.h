/* The versions of stored formats. .github/CONTRIBUTING.md has the table of all formats.
 *
 * A text file names its format in a first line such as "gradfold-format 2". A file without that
 * line has the format 1, and no release writes the line for it, so that older releases can read the
 * file. _cli/stored_format.py does the same for the files of `gradfold worker`. */
#pragma once

#include "base/error.h"

#define STORED_FORMAT_LINE "gradfold-format "

/* Refuses a format above `newest` with CODE_INVALID_ARGUMENT and the advice to upgrade. The caller
 * puts the name of the stored thing in front of the message. */
enum code stored_format_check(unsigned long format, unsigned long newest, struct error *error);

/* Like stored_format_check(), for a text file, whose path is in the message. A file that cannot be
 * opened passes, because its reader knows best whether that is an error. */
enum code stored_format_check_file(const char *path, unsigned long newest, struct error *error);
