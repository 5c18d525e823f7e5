#include "base/settings.h"

#include <stdlib.h>
#include <string.h>

static const char *const lossless_words[] = {"off", "on", "tunnel", NULL};
static const char *const rounding_words[] = {"off", "coarse", "fine", NULL}; /* as enum rounding */
static const char *const non_finite_words[] = {"reject", "propagate", NULL};
static const char *const compression_words[] = {"none", "off", "bf16", "int8", "int4", NULL};
static const char *const log_level_words[] = {"debug", "info",     "warning", "warn",
                                              "error", "critical", NULL};

#define ROW(name, group, ...) \
    [SETTING_##name] = {SETTINGS_OF_##group, {.variable = "GRADFOLD_" #name, .kind = __VA_ARGS__}}

static const struct {
    enum setting_group group;
    struct command_option option;
} setting_rows[N_SETTINGS] = {
    ROW(SERVER, CLIENT, OPTION_TEXT),
    ROW(TOKEN, CLIENT, OPTION_TOKEN, .is_secret = true),
    ROW(TOKEN_FILE, CLIENT, OPTION_PATH),
    ROW(CA, CLIENT, OPTION_PATH),
    ROW(CERT, CLIENT, OPTION_PATH),
    ROW(KEY, CLIENT, OPTION_PATH, .is_secret = true), /* a user may put the key itself there */
    ROW(INSECURE, CLIENT, OPTION_SWITCH),
    ROW(TRACE, CLIENT, OPTION_SWITCH),
    ROW(LOSSLESS, CLIENT, OPTION_WORD, .words = lossless_words),

    ROW(JOB, LOOP, OPTION_TEXT),
    ROW(CHECKPOINT_DIR, LOOP, OPTION_PATH),
    ROW(CHECKPOINT_EVERY, LOOP, OPTION_COUNT, .min = 1, .max = UINT32_MAX),
    ROW(MICROBATCHES, LOOP, OPTION_COUNT, .min = 1, .max = UINT32_MAX),
    ROW(LOCAL_STEPS, LOOP, OPTION_COUNT, .min = 1, .max = UINT32_MAX),
    ROW(ROUNDING, LOOP, OPTION_WORD, .words = rounding_words),
    ROW(NON_FINITE, LOOP, OPTION_WORD, .words = non_finite_words),
    ROW(PERIODIC_CHECK, LOOP, OPTION_SWITCH),
    ROW(BACKGROUND_PUSH, LOOP, OPTION_SWITCH),
    ROW(ANY_FIRST_WEIGHTS, LOOP, OPTION_SWITCH),
    ROW(CONTINUE_ANYWAY, LOOP, OPTION_COUNT, .max = INT64_MAX),
    ROW(MEAN_CACHE_MIB, LOOP, OPTION_COUNT, .max = UINT32_MAX),
    ROW(HOST_MEMORY, LOOP, OPTION_BYTES, .max = UINT64_MAX),
    ROW(PUSH_ALONE, LOOP, OPTION_SWITCH),
    ROW(IO_THREADS, LOOP, OPTION_COUNT, .max = SETTING_IO_THREADS_MAX),

    /* `gradfold worker` sets these for its workers. */
    ROW(WORKER_REPORTS, LOOP, OPTION_PATH),
    ROW(WORKER_NUMBER, LOOP, OPTION_TEXT),
    ROW(WORKER_COUNT, LOOP, OPTION_COUNT, .max = UINT32_MAX),
    ROW(WORKER_SECRET_HASH, LOOP, OPTION_TEXT),
    ROW(WORKER_JOINED_RUN, LOOP, OPTION_TEXT),

    [SETTING_IDENTITY] = {SETTINGS_OF_TOOL,
                          {.variable = "GRADFOLDD_IDENTITY", .kind = OPTION_PATH}},
    ROW(PYTHON, BUCKET, OPTION_PATH),
    ROW(THREADS, COLLECTIVES, OPTION_COUNT, .min = 1, .max = SETTING_THREADS_MAX),

    ROW(COMPRESSION, PYTHON, OPTION_WORD, .words = compression_words),
    ROW(PORT, PYTHON, OPTION_COUNT, .max = UINT16_MAX),
    ROW(SECRET, PYTHON, OPTION_TEXT, .is_secret = true),
    ROW(LOG_LEVEL, PYTHON, OPTION_WORD, .words = log_level_words),
};

static enum code parse_row(const struct command_option *option, const char *source,
                           const char *text, struct option_value *value, struct error *error)
{
    char reason[OPTION_REASON_MAX];
    char shown[OPTION_SHOWN_MAX];
    if (option_parse(option, text, value, reason))
        return CODE_OK;
    return error_set(error, CODE_INVALID_ARGUMENT, "cannot use %s '%s': %s", source,
                     option->is_secret ? "..." : option_text_shown(text, shown), reason);
}

/* value->text is NULL if the variable is unset. */
static enum code read_variable(enum setting setting, struct option_value *value,
                               struct error *error)
{
    const struct command_option *option = &setting_rows[setting].option;
    const char *text = getenv(option->variable);
    *value = (struct option_value){.text = NULL};
    if (text == NULL || text[0] == '\0')
        return CODE_OK;
    return parse_row(option, option->variable, text, value, error);
}

enum code settings_check(enum setting_group group, struct error *error)
{
    struct option_value value;
    enum code code = CODE_OK;
    for (enum setting setting = 0; setting < N_SETTINGS && code == CODE_OK; setting++) {
        if (setting_rows[setting].group == group)
            code = read_variable(setting, &value, error);
    }
    return code;
}

const char *setting_text(enum setting setting)
{
    struct option_value value;
    (void)read_variable(setting, &value, NULL);
    return value.text;
}

uint64_t setting_number(enum setting setting, uint64_t fallback)
{
    struct option_value value;
    const enum code code = read_variable(setting, &value, NULL);
    return code == CODE_OK && value.text != NULL ? value.number : fallback;
}

bool setting_is_on(enum setting setting, bool fallback)
{
    return setting_number(setting, fallback) != 0;
}

bool setting_is(enum setting setting, const char *word)
{
    const char *text = setting_text(setting);
    return text != NULL && strcmp(text, word) == 0;
}

const char *setting_variable(enum setting setting)
{
    return setting_rows[setting].option.variable;
}

enum code setting_parse(const char *variable, const char *source, const char *text,
                        struct option_value *value, struct error *error)
{
    for (enum setting setting = 0; setting < N_SETTINGS; setting++) {
        if (strcmp(variable, setting_variable(setting)) == 0)
            return parse_row(&setting_rows[setting].option, source, text, value, error);
    }
    return error_set(error, CODE_INVALID_ARGUMENT, "cannot read '%s': there is no such setting",
                     variable);
}

const char *system_variable(const char *name)
{
    must(strncmp(name, "GRADFOLD", strlen("GRADFOLD")) != 0);
    return getenv(name);
}
