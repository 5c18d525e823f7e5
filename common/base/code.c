#include "base/code.h"

static const struct {
    const char *name;
    const char *text;
    bool retryable;
} codes[CODE_COUNT] = {
#define CODE_ROW(name, number, retryable, text) [number] = {#name, text, retryable},
    CODE_TABLE(CODE_ROW)
#undef CODE_ROW
};

static bool code_known(int code)
{
    return code >= 0 && code < CODE_COUNT;
}

const char *code_name(int code)
{
    return code_known(code) ? codes[code].name : "UNKNOWN";
}

const char *code_text(int code)
{
    return code_known(code) ? codes[code].text : "a code that this version does not support";
}

bool code_retryable(int code)
{
    return code_known(code) && codes[code].retryable;
}
