/* The GRADFOLD_ variables of the library, of gradfoldctl and of the Python package, as one table. An
 * empty variable counts as unset. A variable that only stands for an option of gradfoldd or
 * gradfoldctl is in the row of that option. No other file reads the environment.
 *
 * Whatever begins a connection or a loop calls settings_check(). The code behind it then asks for
 * values, and need not handle errors. */
#pragma once

#include "base/error.h"
#include "base/must.h"
#include "base/option_value.h"

enum setting {
    SETTING_SERVER,
    SETTING_TOKEN,
    SETTING_TOKEN_FILE,
    SETTING_CA,
    SETTING_CERT,
    SETTING_KEY,
    SETTING_INSECURE,
    SETTING_TRACE,
    SETTING_LOSSLESS,
    SETTING_JOB,
    SETTING_CHECKPOINT_DIR,
    SETTING_CHECKPOINT_EVERY,
    SETTING_MICROBATCHES,
    SETTING_LOCAL_STEPS,
    SETTING_ROUNDING,
    SETTING_NON_FINITE,
    SETTING_PERIODIC_CHECK,
    SETTING_BACKGROUND_PUSH,
    SETTING_ANY_FIRST_WEIGHTS,
    SETTING_CONTINUE_ANYWAY,
    SETTING_MEAN_CACHE_MIB,
    SETTING_HOST_MEMORY,
    SETTING_PUSH_ALONE,
    SETTING_IO_THREADS,
    SETTING_WORKER_REPORTS,
    SETTING_WORKER_NUMBER,
    SETTING_WORKER_COUNT,
    SETTING_WORKER_SECRET_HASH,
    SETTING_WORKER_JOINED_RUN,
    SETTING_IDENTITY,
    SETTING_PYTHON,
    SETTING_THREADS,
    SETTING_COMPRESSION,
    SETTING_PORT,
    SETTING_SECRET,
    SETTING_LOG_LEVEL,
    N_SETTINGS
};

/* Who needs a variable. A program is not refused for a variable that does not concern it: for a
 * Service named gradfold, Kubernetes sets GRADFOLD_PORT=tcp://... in each pod. */
enum setting_group {
    SETTINGS_OF_CLIENT,
    SETTINGS_OF_LOOP,
    SETTINGS_OF_TOOL, /* gradfoldctl, besides those of a client */
    SETTINGS_OF_BUCKET,
    SETTINGS_OF_COLLECTIVES,
    SETTINGS_OF_PYTHON /* the package checks each when it reads it */
};

enum {
    SETTING_IO_THREADS_MAX = 8,
    SETTING_THREADS_MAX = 16
};

/* Names the first variable of the group whose value is wrong, with the allowed forms. */
MUST_USE enum code settings_check(enum setting_group group, struct error *error);

/* The value, which is borrowed from the environment or the table. NULL: the variable is unset. */
const char *setting_text(enum setting setting);

/* The count, bytes or index of the word, or `fallback` if the variable is unset. */
uint64_t setting_number(enum setting setting, uint64_t fallback);

bool setting_is_on(enum setting setting, bool fallback);

/* Is the value this word of the variable's row? */
bool setting_is(enum setting setting, const char *word);

const char *setting_variable(enum setting setting);

/* Reads `text` by the rules of a variable. source: what an error calls the text's origin. */
MUST_USE enum code setting_parse(const char *variable, const char *source, const char *text,
                                 struct option_value *value, struct error *error);

/* A variable that other software defines, such as HOME. NULL: it is unset. */
const char *system_variable(const char *name);
