/* One log line in a buffer of fixed size. A field that does not fit is omitted. */
#pragma once

#include <stddef.h>

#include "log/log.h"

struct line {
    enum log_format format;
    size_t length;
    char bytes[LOG_LINE_MAX];
};

/* Writes time, level, group, message, the fields, which end with LOG_NONE, and a line feed. */
void line_make(struct line *line, enum log_format format, const struct timespec *now,
               enum log_level level, enum log_group group, const char *message,
               const struct log_field *fields);
