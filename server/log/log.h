/* The log of the server: each event is one line on a descriptor.
 *
 *   text  2026-01-31T12:00:00.123Z info  core   request refused request=push code=STALE_ROUND …
 *   json  {"time":"2026-01-31T12:00:00.123Z","level":"info","group":"core","message":"…",…}
 *
 * A message is a constant text, so that people can search for it. Values go into fields. Text from
 * clients is escaped (log/escape.h).
 *
 * The server never waits for the log. It drops a line that the descriptor does not accept at once,
 * for example on a full disk, and counts the line. All functions may be called from any thread. */
#pragma once

#include <pthread.h>
#include <stdatomic.h>
#include <stdbool.h>
#include <stdint.h>
#include <time.h>

enum log_level {
    LOG_LEVEL_ERROR,
    LOG_LEVEL_WARN,
    LOG_LEVEL_INFO,
    LOG_LEVEL_DEBUG
};

enum log_group {
    LOG_GROUP_SERVER,
    LOG_GROUP_NET,
    LOG_GROUP_CORE,
    LOG_GROUP_ADMIN,
    LOG_GROUP_ACCESS /* who did what: an operator may keep these lines for longer */
};

enum log_format {
    LOG_FORMAT_TEXT,
    LOG_FORMAT_JSON
};

enum {
    LOG_LINE_MAX = 4096,  /* a pipe accepts a line of this length completely (PIPE_BUF) */
    LOG_VALUE_MAX = 1024, /* longer values are cut */
};

/* log_init() makes it valid. Nothing needs to be freed. Do not copy it. */
struct log {
    int fd; /* borrowed */
    enum log_level level;
    enum log_format format;
    void (*clock)(struct timespec *now); /* tests replace it */
    pthread_mutex_t writing;
    atomic_uint_fast64_t lost; /* number of dropped lines */
    atomic_uint caused;        /* lines that clients have caused lately; see log_takes() */
    atomic_bool torn;          /* the last line was written in part */
};

enum log_kind {
    LOG_KIND_TEXT,
    LOG_KIND_UINT
};

/* A key has lower-case letters and underscores. It must not be time, level, group, message or
 * truncated. */
struct log_field {
    const char *key; /* NULL ends a list */
    enum log_kind kind;
    union {
        const char *text; /* borrowed for the call; NULL leaves out the field */
        uint64_t uint;
    };
};

#define LOG_TEXT(name, value) \
    ((struct log_field){.key = (name), .kind = LOG_KIND_TEXT, .text = (value)})
#define LOG_UINT(name, value) \
    ((struct log_field){.key = (name), .kind = LOG_KIND_UINT, .uint = (value)})
#define LOG_NONE ((struct log_field){.key = NULL})

/* For LOG_TEXT: leaves out the field if the text is empty. */
static inline const char *log_if_set(const char *text)
{
    return text[0] != '\0' ? text : NULL;
}

/* log_info(log, LOG_GROUP_NET, "listening", LOG_TEXT("address", text), LOG_UINT("backlog", 128));
 * log_info(log, LOG_GROUP_NET, "stopped", LOG_NONE); without fields
 *
 * log: NULL writes nothing. */
#define log_at(log, level, group, message, ...) \
    log_write(log, level, group, message, (const struct log_field[]){__VA_ARGS__, LOG_NONE})
#define log_error(log, ...) log_at(log, LOG_LEVEL_ERROR, __VA_ARGS__)
#define log_warn(log, ...)  log_at(log, LOG_LEVEL_WARN, __VA_ARGS__)
#define log_info(log, ...)  log_at(log, LOG_LEVEL_INFO, __VA_ARGS__)
#define log_debug(log, ...) log_at(log, LOG_LEVEL_DEBUG, __VA_ARGS__)

/* Lines of less serious levels than `level` are not written. fd is borrowed. */
void log_init(struct log *log, int fd, enum log_level level, enum log_format format);

/* Would a line of this level be written? Check this before you compute expensive fields. */
bool log_wants(const struct log *log, enum log_level level);

/* The same question for a line that a client has caused. Clients can cause any number of them. So
 * the log takes a burst, then a few a second, and all errors, which are faults of the server. */
bool log_takes(struct log *log, enum log_level level);

/* Call it once a second. Writes how many lines log_takes() has omitted, if any. */
void log_count(struct log *log);

/* `fields` ends with LOG_NONE. */
void log_write(struct log *log, enum log_level level, enum log_group group, const char *message,
               const struct log_field *fields);
