#include "access/token.h"

#include <inttypes.h>
#include <openssl/crypto.h>
#include <openssl/hmac.h>
#include <openssl/sha.h>
#include <stdio.h>
#include <stdlib.h>
#include <string.h>
#include <time.h>

#include "base/stored_format.h"
#include "base/utf8.h"
#include "tls/pin.h"

#define SPACES " \t\r\n"
#define QUOTES "\"'"

enum {
    TOKEN_FORMAT = 1,           /* the number in "gf1," */
    CODED_BYTES = PIN_TEXT - 1, /* characters of an encoded pin or key */
    MEMORY_DIGITS_MAX = 19      /* a number with this many digits fits into 64 bits */
};

static const char characters[] = "abcdefghijklmnopqrstuvwxyzABCDEFGHIJKLMNOPQRSTUVWXYZ0123456789"
                                 "._*:+-";

/* -- Values of rules. Each function gets the text behind '=', which ends with a NUL. -- */

static bool parse_role(const char *value, struct rights *rights)
{
    for (enum role role = ROLE_METRICS; role <= ROLE_ADMIN; role++) {
        if (strcmp(value, role_name(role)) == 0) {
            rights->role = role;
            return true;
        }
    }
    return false;
}

static bool parse_job(const char *value, struct rights *rights)
{
    size_t n = strcspn(value, "*");
    rights->job_goes_on = value[n] == '*';
    if (n >= RIGHTS_JOB_MAX || strspn(value, characters) != strlen(value) ||
        strlen(value) != n + rights->job_goes_on || value[0] == '\0')
        return false;
    memcpy(rights->job, value, n);
    rights->job[n] = '\0';
    rights->job_bytes = n;
    return true;
}

/* Reads up to 10 digits. Returns NULL if there is no number of 32 bits. */
static const char *parse_number(const char *text, uint32_t *number)
{
    uint64_t value = 0;
    size_t n = strspn(text, "0123456789");
    if (n == 0 || n > 10)
        return NULL;
    for (size_t i = 0; i < n; i++)
        value = value * 10 + (uint64_t)(text[i] - '0');
    *number = (uint32_t)value;
    return value <= UINT32_MAX ? text + n : NULL;
}

static bool parse_worker(const char *value, struct rights *rights)
{
    const char *at = parse_number(value, &rights->worker_min);
    rights->worker_max = rights->worker_min;
    if (at != NULL && *at == '-')
        at = parse_number(at + 1, &rights->worker_max);
    return at != NULL && *at == '\0' && rights->worker_min <= rights->worker_max;
}

static bool parse_until(const char *value, struct rights *rights)
{
    static const char *const formats[] = {"%Y-%m-%dT%H:%MZ", "%Y-%m-%dT%H:%M:%SZ"};
    for (int i = 0; i < 2; i++) {
        struct tm parts = {.tm_year = 0};
        char again[40];
        const char *end = strptime(value, formats[i], &parts);
        if (end == NULL || *end != '\0')
            continue;
        time_t seconds = timegm(&parts); /* also corrects a date such as February 31 */
        if (seconds < 0 || strftime(again, sizeof again, formats[i], &parts) == 0)
            return false;
        rights->until_s = (uint64_t)seconds;
        return strcmp(again, value) == 0;
    }
    return false;
}

static const struct {
    const char *name;
    bool (*read)(const char *value, struct rights *rights);
    const char *expected;
} kinds[] = {
    {"role=", parse_role, "metrics, reader, worker or admin"},
    {"job=", parse_job, "the name of a job, or its beginning and *"},
    {"worker=", parse_worker, "a number, or a range such as 0-3"},
    {"until=", parse_until, "a time such as 2026-12-24T12:00Z"},
};

/* -- Parsing -- */

/* Does `asked` allow something that `rights` does not? */
static bool is_wider(const struct rights *asked, const struct rights *rights)
{
    struct rights both = *asked;
    rights_narrow(&both, rights);
    return both.role != asked->role || both.worker_min != asked->worker_min ||
           both.worker_max != asked->worker_max || both.until_s != asked->until_s ||
           both.job_goes_on != asked->job_goes_on || strcmp(both.job, asked->job) != 0;
}

static enum code parse_memory(struct token *token, const struct token_rule *rule, const char *value,
                              struct error *error)
{
    struct token_quota *quota = &token->quota;
    const size_t n = strspn(value, "0123456789");
    const uint64_t bytes =
        n <= MEMORY_DIGITS_MAX && value[n] == '\0' ? strtoull(value, NULL, 10) : 0;
    if (bytes == 0) /* the value could be the key, so show only a part */
        return error_set(error, CODE_INVALID_ARGUMENT,
                         "the token has 'memory=%.19s': expected a number of bytes above 0", value);
    if (quota->bytes == 0)
        quota->job_bytes = token->rights.job_bytes + !token->rights.job_goes_on;
    if (quota->bytes == 0 || bytes <= quota->bytes)
        quota->bytes = bytes;
    else if (token->wider.n == 0)
        token->wider = *rule;
    return CODE_OK;
}

static enum code parse_rule(struct token *token, const struct token_rule *rule, struct error *error)
{
    char text[RIGHTS_JOB_MAX + 16];
    struct rights rights;
    if (rule->n >= sizeof text)
        return error_set(error, CODE_INVALID_ARGUMENT, "the token has a rule that is too long");
    memcpy(text, rule->text, rule->n);
    text[rule->n] = '\0';
    const char *value = strchr(text, '=');
    /* The part may be the key or have control characters, which no message may show. */
    if (value == NULL || value == text || text + strspn(text, characters) != value)
        return error_set(
            error, CODE_INVALID_ARGUMENT,
            "the token has a part that is not a rule: expected one such as role=worker");
    if (strspn(value + 1, characters) != strlen(value + 1))
        return error_set(error, CODE_INVALID_ARGUMENT,
                         "the token's rule '%.*s' has a wrong character: expected letters, digits "
                         "and ._*:+-",
                         (int)(value - text), text);
    value++;
    if (strncmp(text, "note=", 5) == 0) {
        if (strlen(value) >= sizeof token->note)
            return error_set(error, CODE_INVALID_ARGUMENT,
                             "the token has a note of more than %d characters", TOKEN_NOTE_MAX - 1);
        memcpy(token->note, value, strlen(value) + 1);
        return CODE_OK;
    }
    if (strncmp(text, "memory=", 7) == 0)
        return parse_memory(token, rule, value, error);
    rights = token->rights;
    for (size_t i = 0; i < sizeof kinds / sizeof *kinds; i++) {
        if (strncmp(text, kinds[i].name, (size_t)(value - text)) != 0 ||
            kinds[i].name[value - text] != '\0')
            continue;
        if (!kinds[i].read(value, &rights)) /* the value could be the key, so show only a part */
            return error_set(error, CODE_INVALID_ARGUMENT, "the token has '%.26s': expected %s",
                             text, kinds[i].expected);
        if (token->wider.n == 0 && is_wider(&rights, &token->rights))
            token->wider = *rule;
        rights_narrow(&token->rights, &rights);
        return CODE_OK;
    }
    if (token->unknown.n == 0)
        token->unknown = *rule;
    return CODE_OK;
}

static enum code parse_coded(const char *what, const char *text, size_t n, unsigned char *bytes,
                             struct error *error)
{
    if (n < CODED_BYTES)
        return error_set(error, CODE_INVALID_ARGUMENT,
                         "the token's %s has %zu of %d characters: was the token cut off?", what, n,
                         CODED_BYTES);
    if (n > CODED_BYTES || !pin_parse(text, bytes))
        return error_set(error, CODE_INVALID_ARGUMENT,
                         "the token's %s is damaged: copy the whole token again", what);
    return CODE_OK;
}

/* Reads one part between commas. *done is set at the key, which must be the last part. */
static enum code parse_part(struct token *token, const char *at, size_t n, bool first, bool *done,
                            struct error *error)
{
    if (n >= 4 && memcmp(at, "key=", 4) == 0) {
        *done = true;
        return parse_coded("key", at + 4, n - 4 + strlen(at + n), token->key, error);
    }
    if (first && n >= 4 && memcmp(at, "pin=", 4) == 0) {
        token->has_pin = true;
        return parse_coded("pin", at + 4, n - 4, token->pin, error);
    }
    if (n >= 4 && memcmp(at, "pin=", 4) == 0)
        return error_set(error, CODE_INVALID_ARGUMENT, "the token's pin must be its first rule");
    if (token->n_rules == TOKEN_RULES_MAX)
        return error_set(error, CODE_INVALID_ARGUMENT, "the token has more than %d rules",
                         TOKEN_RULES_MAX);
    struct token_rule *rule = &token->rules[token->n_rules++];
    *rule = (struct token_rule){at, n};
    return parse_rule(token, rule, error);
}

/* Returns 0 if the text does not begin like a token. */
static uint32_t format_of_token(const char *text)
{
    uint32_t format = 0;
    const char *end = strncmp(text, "gf", 2) == 0 ? parse_number(text + 2, &format) : NULL;
    return end != NULL && *end == ',' ? format : 0;
}

bool text_has_several_tokens(const char *text)
{
    const char *key = strstr(text, TOKEN_KEY_MARK);
    return key != NULL && strstr(key + 1, TOKEN_KEY_MARK) != NULL;
}

void token_extract(const char *given, char text[static TOKEN_TEXT_MAX])
{
    static const char *const prefixes[] = {"export ", "GRADFOLD_TOKEN="};
    const char *start = utf8_skip_mark(given);
    start += strspn(start, SPACES QUOTES);
    for (size_t i = 0; i < sizeof prefixes / sizeof *prefixes; i++) {
        if (strncmp(start, prefixes[i], strlen(prefixes[i])) == 0)
            start += strlen(prefixes[i]);
        start += strspn(start, SPACES QUOTES);
    }
    const char *key = strstr(start, TOKEN_KEY_MARK);
    const char *end = key != NULL ? key : start;
    end += text_has_several_tokens(start) ? strlen(end) : strcspn(end, SPACES QUOTES);
    (void)snprintf(text, TOKEN_TEXT_MAX, "%.*s", (int)(end - start), start);
}

enum code token_parse(const char *text, struct token *token, struct error *error)
{
    bool done = false;
    enum code code = CODE_OK;
    *token = (struct token){.has_pin = false};
    rights_all(&token->rights);
    if (stored_format_check(format_of_token(text), TOKEN_FORMAT, error) != CODE_OK) {
        if (error != NULL)
            error_prefix(error, "cannot read the token: ");
        return CODE_INVALID_ARGUMENT;
    }
    if (strlen(text) >= TOKEN_TEXT_MAX)
        return error_set(error, CODE_INVALID_ARGUMENT, "the token is longer than %d characters",
                         TOKEN_TEXT_MAX - 1);
    if (text[0] == '\0')
        return error_set(error, CODE_INVALID_ARGUMENT, "the token is empty");
    if (text_has_several_tokens(text))
        return error_set(error, CODE_INVALID_ARGUMENT, "there are several tokens: give only one");
    if (strpbrk(text, SPACES) != NULL)
        return error_set(error, CODE_INVALID_ARGUMENT,
                         "the token contains a space or a line break: copy only the text from "
                         "'gf1,' on, as one line");
    if (strncmp(text, "gf1,", 4) != 0)
        return error_set(error, CODE_INVALID_ARGUMENT,
                         "the token does not begin with 'gf1,': was it cut off?");
    for (const char *at = text + 4; code == CODE_OK && !done;) {
        size_t n = strcspn(at, ",");
        code = parse_part(token, at, n, at == text + 4, &done, error);
        at += n;
        if (code == CODE_OK && !done && *at++ == '\0')
            code = error_set(error, CODE_INVALID_ARGUMENT,
                             "the token has no key at its end: was it cut off?");
    }
    return code;
}

static enum code refuse_unknown(const struct token_rule *rule, struct error *error)
{
    return error_set(
        error, CODE_INVALID_ARGUMENT,
        "'%.*s': there is no such rule; rules are role, job, worker, until, memory and note",
        (int)rule->n, rule->text);
}

/* Narrows token->rights. */
static enum code parse_rules(const char *rules, struct token *token, struct error *error)
{
    bool done = false;
    enum code code = CODE_OK;
    for (const char *at = rules; code == CODE_OK && !done; at++) {
        size_t n = strcspn(at, ",");
        if (n > 4 && (strncmp(at, "key=", 4) == 0 || strncmp(at, "pin=", 4) == 0))
            return refuse_unknown(&(struct token_rule){at, 3}, error);
        code = parse_part(token, at, n, false, &done, error);
        at += n;
        done = *at == '\0';
    }
    if (code == CODE_OK && token->unknown.n > 0)
        code = refuse_unknown(&token->unknown, error);
    return code;
}

enum code token_parse_rules(const char *rules, struct token *token, struct error *error)
{
    *token = (struct token){.has_pin = false};
    rights_all(&token->rights);
    return parse_rules(rules, token, error);
}

/* -- Keys -- */

static void next_key(unsigned char key[static TOKEN_KEY_BYTES], const struct token_rule *rule)
{
    unsigned char next[EVP_MAX_MD_SIZE];
    must(HMAC(EVP_sha256(), key, TOKEN_KEY_BYTES, (const unsigned char *)rule->text, rule->n, next,
              NULL) != NULL);
    memcpy(key, next, TOKEN_KEY_BYTES);
    OPENSSL_cleanse(next, sizeof next);
}

bool token_verify(const struct token *token, const unsigned char root[TOKEN_KEY_BYTES],
                  struct token_ids *ids)
{
    unsigned char key[TOKEN_KEY_BYTES];
    memcpy(key, root, sizeof key);
    ids->n = 0;
    ids->at[ids->n++] = token_id(key);
    for (size_t i = 0; i < token->n_rules; i++) {
        next_key(key, &token->rules[i]);
        ids->at[ids->n++] = token_id(key);
    }
    bool right = CRYPTO_memcmp(key, token->key, sizeof key) == 0;
    OPENSSL_cleanse(key, sizeof key);
    return right;
}

uint32_t token_id(const unsigned char key[TOKEN_KEY_BYTES])
{
    unsigned char hash[SHA256_DIGEST_LENGTH];
    SHA256(key, TOKEN_KEY_BYTES, hash);
    return (uint32_t)hash[0] << 24 | (uint32_t)hash[1] << 16 | (uint32_t)hash[2] << 8 | hash[3];
}

const char *token_id_text(uint32_t id, char text[static TOKEN_ID_MAX])
{
    snprintf(text, TOKEN_ID_MAX, "%08x", id);
    return text;
}

/* -- Writing -- */

void token_root(const unsigned char *pin, const unsigned char key[TOKEN_KEY_BYTES],
                char out[static TOKEN_TEXT_MAX])
{
    char coded_pin[PIN_TEXT] = "";
    char coded_key[PIN_TEXT];
    if (pin != NULL)
        pin_print(pin, coded_pin);
    pin_print(key, coded_key);
    snprintf(out, TOKEN_TEXT_MAX, "gf1,%s%s%skey=%s", pin != NULL ? "pin=" : "", coded_pin,
             pin != NULL ? "," : "", coded_key);
    OPENSSL_cleanse(coded_key, sizeof coded_key);
}

static enum code refuse_wider(const struct token *token, const struct token_rule *rule,
                              struct error *error)
{
    char id[TOKEN_ID_MAX];
    char text[RIGHTS_TEXT_MAX];
    if (strncmp(rule->text, "memory=", 7) == 0 && token->quota.bytes > 0)
        return error_set(error, CODE_PERMISSION_DENIED,
                         "the token %s has 'memory=%" PRIu64 "'; it does not allow '%.*s'",
                         token_id_text(token_id(token->key), id), token->quota.bytes, (int)rule->n,
                         rule->text);
    return error_set(error, CODE_PERMISSION_DENIED,
                     "the token %s is only for: %s; it does not allow '%.*s'",
                     token_id_text(token_id(token->key), id), rights_text(&token->rights, text),
                     (int)rule->n, rule->text);
}

enum code token_narrow(const char *text, const char *rules, char *out, size_t room,
                       struct error *error)
{
    struct token token;
    struct token added;
    char key[PIN_TEXT];
    enum code code = token_parse(text, &token, error);
    added = (struct token){.rights = token.rights, .quota = token.quota};
    if (code == CODE_OK)
        code = parse_rules(rules, &added, error);
    if (code == CODE_OK && added.wider.n > 0)
        code = refuse_wider(&token, &added.wider, error);
    int head = (int)(strlen(text) - CODED_BYTES - strlen(",key="));
    size_t longer = strlen(text) + 1 + strlen(rules);
    if (code == CODE_OK && (token.n_rules + added.n_rules > TOKEN_RULES_MAX ||
                            longer >= TOKEN_TEXT_MAX || longer >= room))
        code = error_set(error, CODE_INVALID_ARGUMENT, "the new token would be too long");
    if (code == CODE_OK) {
        for (size_t i = 0; i < added.n_rules; i++)
            next_key(token.key, &added.rules[i]);
        pin_print(token.key, key);
        snprintf(out, room, "%.*s,%s,key=%s", head, text, rules, key);
        OPENSSL_cleanse(key, sizeof key);
    }
    OPENSSL_cleanse(&token, sizeof token);
    return code;
}
