#include "base/option_value.h"

#include <inttypes.h>
#include <stdio.h>
#include <string.h>

#include "base/error.h"
#include "base/utf8.h"

#define DIGITS "0123456789"

/* -- Words -- */

/* The words for off have even indices. */
static const char *const switch_words[] = {"off", "on", "false", "true", "no",
                                           "yes", "0",  "1",     NULL};

/* Unlike tolower(), this ignores the locale of a program that uses the library. */
static int ascii_lower(char letter)
{
    return letter >= 'A' && letter <= 'Z' ? letter - 'A' + 'a' : letter;
}

/* The index of the text, in any letter case, in words that end with NULL; -1: none. */
static int index_of_word(const char *text, const char *const *words)
{
    for (int i = 0; words[i] != NULL; i++) {
        size_t n = 0;
        while (text[n] != '\0' && ascii_lower(text[n]) == words[i][n])
            n++;
        if (text[n] == '\0' && words[i][n] == '\0')
            return i;
    }
    return -1;
}

/* If the words include "off" or "on", the other words of a switch stand for them. */
static bool parse_word(const char *const *words, struct option_value *value)
{
    const int as_switch = index_of_word(value->text, switch_words);
    int word = as_switch < 0 ? -1 : index_of_word(switch_words[as_switch % 2], words);
    if (word < 0)
        word = index_of_word(value->text, words);
    if (word < 0)
        return false;
    value->text = words[word];
    value->number = (uint64_t)word;
    return true;
}

/* -- Numbers -- */

struct number_unit {
    const char *name;
    uint64_t factor;
};

static const struct number_unit count_units[] = {{"", 1}, {NULL, 0}};
static const struct number_unit byte_units[] = {
    {"TiB", UINT64_C(1) << 40}, {"GiB", 1 << 30}, {"MiB", 1 << 20},
    {"KiB", 1 << 10},           {"", 1},          {NULL, 0},
};
static const struct number_unit time_units[] = {{"d", 86400000}, {"h", 3600000}, {"m", 60000},
                                                {"s", 1000},     {"ms", 1},      {NULL, 0}};

static const struct number_unit *units_of(enum option_kind kind)
{
    if (kind == OPTION_BYTES)
        return byte_units;
    return kind == OPTION_TIME ? time_units : count_units;
}

static bool digits_to_number(const char *digits, size_t n, uint64_t *number)
{
    *number = 0;
    for (size_t i = 0; i < n; i++) {
        if (__builtin_mul_overflow(*number, 10, number) ||
            __builtin_add_overflow(*number, (uint64_t)(digits[i] - '0'), number))
            return false;
    }
    return n > 0;
}

/* Kubernetes allows sizes such as 129e6. Returns 0 if the text is no small exponent. */
static uint64_t power_of_ten(const char *text)
{
    uint64_t exponent = 0;
    const size_t n = strspn(text, DIGITS);
    if (text[n] != '\0' || !digits_to_number(text, n, &exponent) || exponent > 18)
        return 0;
    uint64_t power = 1;
    for (; exponent > 0; exponent--)
        power *= 10;
    return power;
}

/* All units are powers of 1,024, as in Docker. Returns 0 for an unknown unit. */
static uint64_t bytes_of_unit(const char *unit)
{
    static const char prefixes[] = "kmgtp";
    static const char *const endings[] = {"", "b", "i", "ib", NULL};
    if (ascii_lower(unit[0]) == 'e')
        return power_of_ten(unit + 1);
    if (unit[0] == ' ' && unit[1] != '\0')
        unit++;
    if (unit[0] == '\0' || (ascii_lower(unit[0]) == 'b' && unit[1] == '\0'))
        return 1;
    const char *prefix = strchr(prefixes, ascii_lower(unit[0]));
    if (prefix == NULL || index_of_word(unit + 1, endings) < 0)
        return 0;
    return UINT64_C(1) << (10 * (prefix - prefixes + 1));
}

/* Returns 0 for an unknown unit. */
static uint64_t factor_of_unit(enum option_kind kind, const char *name)
{
    if (kind == OPTION_BYTES)
        return bytes_of_unit(name);
    const struct number_unit *unit = units_of(kind);
    while (unit->name != NULL && strcmp(unit->name, name) != 0)
        unit++;
    return unit->factor;
}

bool text_to_number(enum option_kind kind, const char *text, uint64_t *number)
{
    const size_t n_whole = strspn(text, DIGITS);
    const bool has_point = text[n_whole] == '.';
    const char *decimals = text + n_whole + has_point;
    const size_t n_decimals = strspn(decimals, DIGITS);
    const uint64_t factor = factor_of_unit(kind, decimals + n_decimals);
    if (factor == 0 || (has_point && (n_decimals == 0 || factor == 1)))
        return false;
    uint64_t fraction = 0; /* is rounded down, and stays below the factor */
    for (size_t i = n_decimals; i > 0; i--)
        fraction = (fraction + (uint64_t)(decimals[i - 1] - '0') * factor) / 10;
    uint64_t whole = 0;
    if (!digits_to_number(text, n_whole, &whole) || __builtin_mul_overflow(whole, factor, &whole) ||
        __builtin_add_overflow(whole, fraction, &whole))
        return false;
    *number = whole;
    return true;
}

const char *option_number_text(enum option_kind kind, uint64_t number,
                               char out[static OPTION_NUMBER_MAX])
{
    const struct number_unit *unit = units_of(kind);
    while (unit[1].name != NULL && (number == 0 || number % unit->factor != 0))
        unit++;
    (void)snprintf(out, OPTION_NUMBER_MAX, "%" PRIu64 "%s", number / unit->factor, unit->name);
    return out;
}

/* -- Texts and paths -- */

static bool is_quote(char character)
{
    return character == '"' || character == '\'';
}

/* Finds what is left over if no shell has read the value, as in an --env-file of Docker. Returns the
 * cause, or NULL. */
static const char *fault_of_text(const char *text)
{
    const size_t n = strlen(text);
    if (strstr(text, TOKEN_KEY_MARK) != NULL)
        return "it is a token, which belongs in GRADFOLD_TOKEN or in a file";
    if (strchr(text, '\r') != NULL)
        return "it contains a carriage return. Save the file that sets it with Unix line endings";
    for (size_t i = 0; i < n; i++) {
        if ((unsigned char)text[i] < ' ')
            return "it contains a line break or another control character";
    }
    if (n >= 2 && is_quote(text[0]) && text[n - 1] == text[0])
        return "the quotes have become a part of the value. Remove them";
    return NULL;
}

/* Refuses what would silently name a strange file in the working directory. */
static const char *fault_of_path(const char *text, bool can_be_off)
{
    static const char *const empty_words[] = {"none", "null", NULL};
    const int as_switch = index_of_word(text, switch_words);
    const bool is_number = text[strspn(text, DIGITS)] == '\0';
    if (text[0] == '~' || text[0] == '$')
        return "no shell has expanded its beginning. Write the full path";
    if (is_quote(text[0]))
        return "the quotes have become a part of the value. Remove them";
    if (text[0] == ' ' || text[strlen(text) - 1] == ' ' || utf8_skip_mark(text) != text)
        return "it begins or ends with a space or an invisible character";
    if (as_switch < 0 && index_of_word(text, empty_words) < 0)
        return NULL;
    if (can_be_off)
        return "expected a path or 'off'. If that word is the path, put ./ before it";
    return is_number ? NULL : "expected a path. If that word is the path, put ./ before it";
}

/* "0" could also be the directory of the first of several servers, so it does not mean off. */
static bool means_off(const char *text)
{
    const int as_switch = index_of_word(text, switch_words);
    return as_switch >= 0 && as_switch % 2 == 0 && text[0] != '0';
}

/* -- Values -- */

const char *option_text_shown(const char *text, char out[static OPTION_SHOWN_MAX])
{
    size_t n = 0;
    for (; text[n] != '\0' && n < OPTION_SHOWN_MAX - sizeof "..."; n++)
        out[n] = (char)(text[n] < ' ' || text[n] > '~' ? '?' : text[n]);
    (void)snprintf(out + n, sizeof "...", "%s", text[n] == '\0' ? "" : "...");
    error_hide_tokens(out);
    return out;
}

static void add_to_reason(char reason[static OPTION_REASON_MAX], const char *first,
                          const char *second)
{
    const size_t n = strlen(reason);
    (void)snprintf(reason + n, OPTION_REASON_MAX - n, "%s%s", first, second);
}

static void describe_range(const struct command_option *option, const char *thing,
                           char reason[static OPTION_REASON_MAX])
{
    char number[OPTION_NUMBER_MAX];
    add_to_reason(reason, thing, " from ");
    add_to_reason(reason, option_number_text(option->kind, option->min, number), "");
    if (option->max < UINT64_MAX - 1)
        add_to_reason(reason, " to ", option_number_text(option->kind, option->max, number));
}

/* Writes "expected a whole number from 1 to 16". */
static void describe_expected(const struct command_option *option,
                              char reason[static OPTION_REASON_MAX])
{
    add_to_reason(reason, "expected ", "");
    switch (option->kind) {
    case OPTION_SWITCH:
        add_to_reason(reason, "on or off", ", true or false, yes or no, or 1 or 0");
        return;
    case OPTION_WORD:
        add_to_reason(reason, option->words[0], "");
        for (const char *const *word = option->words + 1; *word != NULL; word++)
            add_to_reason(reason, word[1] == NULL ? " or " : ", ", *word);
        return;
    case OPTION_COUNT:
        describe_range(option, "a whole number", reason);
        return;
    case OPTION_BYTES:
        describe_range(option, "a size", reason);
        add_to_reason(reason, ", in bytes or with a unit, ", "such as 512m, 2Gi, 2GB or 1.5GiB");
        return;
    case OPTION_TIME:
        describe_range(option, "a time with its unit,", reason);
        add_to_reason(reason, ". The units are ", "ms, s, m, h and d");
        return;
    default:
        add_to_reason(reason, option->value != NULL ? option->value : "a value", "");
    }
}

static bool parse_by_kind(const struct command_option *option, struct option_value *value)
{
    static const char *const off_and_on[] = {"off", "on", NULL};
    switch (option->kind) {
    case OPTION_SWITCH:
        return parse_word(off_and_on, value);
    case OPTION_WORD:
        return parse_word(option->words, value);
    case OPTION_COUNT:
    case OPTION_BYTES:
    case OPTION_TIME:
        return text_to_number(option->kind, value->text, &value->number) &&
               value->number >= option->min && value->number <= option->max;
    default:
        return value->text[0] != '\0';
    }
}

bool option_parse(const struct command_option *option, const char *text, struct option_value *value,
                  char reason[static OPTION_REASON_MAX])
{
    const bool is_off = option->can_be_off && means_off(text);
    const char *fault = option->kind == OPTION_TOKEN ? NULL : fault_of_text(text);
    if (fault == NULL && option->kind == OPTION_PATH && !is_off && text[0] != '\0')
        fault = fault_of_path(text, option->can_be_off);
    value->text = is_off ? "off" : text;
    value->number = 0;
    reason[0] = '\0';
    if (fault != NULL)
        add_to_reason(reason, fault, "");
    else if (!parse_by_kind(option, value))
        describe_expected(option, reason);
    return reason[0] == '\0';
}
