#include <setjmp.h>
#include <stdarg.h>
#include <stddef.h>
#include <stdint.h>
#include <stdio.h>
#include <string.h>

#include <cmocka.h>

#include "access/token.h"

static const unsigned char secret[TOKEN_KEY_BYTES] = {1, 2, 3, 250, 251, 252, 253, 254, 255};
static const unsigned char pin[PIN_BYTES] = {9, 8, 7};

static void make(const char *rules, char out[static TOKEN_TEXT_MAX])
{
    char root[TOKEN_TEXT_MAX];
    struct error error;
    token_root(pin, secret, root);
    assert_int_equal(token_narrow(root, rules, out, TOKEN_TEXT_MAX, &error), CODE_OK);
}

static bool server_accepts(const char *text, struct token_ids *ids)
{
    struct token token;
    return token_parse(text, &token, NULL) == CODE_OK && token.unknown.n == 0 &&
           token_verify(&token, secret, ids);
}

static void a_token_says_what_it_is_for(void **state)
{
    (void)state;
    char text[TOKEN_TEXT_MAX];
    char words[RIGHTS_TEXT_MAX];
    struct token token;
    struct token_ids ids;
    make("role=worker,job=digits-1,worker=0-3,until=2026-12-24T12:00Z,note=alice", text);
    assert_int_equal(token_parse(text, &token, NULL), CODE_OK);
    assert_true(token.has_pin);
    assert_memory_equal(token.pin, pin, sizeof pin);
    assert_string_equal(token.note, "alice");
    assert_string_equal(rights_text(&token.rights, words),
                        "worker of job digits-1, workers 0-3 until 2026-12-24 12:00 UTC");
    assert_true(server_accepts(text, &ids));
    assert_int_equal(ids.n, 6);
    assert_int_equal(ids.at[0], token_id(secret));
    assert_int_equal(ids.at[5], token_id(token.key));
}

static void a_quota_keeps_its_jobs_and_can_only_be_lowered(void **state)
{
    (void)state;
    static const struct {
        const char *rules;
        struct token_quota quota;
    } rows[] = {
        {"job=ab", {0, 0}},
        {"job=ab,memory=100", {100, sizeof "ab"}},
        {"memory=100,job=ab", {100, 0}},
        {"job=a*,memory=100,job=ab", {100, 1}},
        {"job=a*,memory=100,job=ab,memory=99", {99, 1}},
        {"job=a*,memory=100,job=ab,memory=101", {100, 1}},
        {"memory=9999999999999999999", {UINT64_C(9999999999999999999), 0}},
    };
    static const char *const wrong[] = {"memory=0", "memory=", "memory=8GiB", "memory=-1",
                                        "memory=18446744073709551617"};
    char text[TOKEN_TEXT_MAX], narrower[TOKEN_TEXT_MAX];
    struct token token;
    struct error error;
    for (size_t i = 0; i < sizeof rows / sizeof *rows; i++) {
        assert_int_equal(token_parse_rules(rows[i].rules, &token, NULL), CODE_OK);
        assert_int_equal(token.quota.bytes, rows[i].quota.bytes);
        assert_int_equal(token.quota.job_bytes, rows[i].quota.job_bytes);
    }
    for (size_t i = 0; i < sizeof wrong / sizeof *wrong; i++)
        assert_int_equal(token_parse_rules(wrong[i], &token, NULL), CODE_INVALID_ARGUMENT);
    make("memory=100", text);
    assert_int_equal(token_narrow(text, "memory=100", narrower, sizeof narrower, NULL), CODE_OK);
    assert_int_equal(token_narrow(text, "memory=101", narrower, sizeof narrower, &error),
                     CODE_PERMISSION_DENIED);
    assert_non_null(strstr(error.message, "has 'memory=100'; it does not allow 'memory=101'"));
}

/* The pin protects only the client, so this test begins behind it. */
static void any_changed_character_is_noticed(void **state)
{
    (void)state;
    static const char others[] = "aB3-_=,*4";
    char text[TOKEN_TEXT_MAX];
    struct token_ids ids;
    make("role=worker,job=digits-1,worker=2,until=2026-12-24T12:00Z", text);
    for (char *at = text; *at != '\0'; at += at == text + 3 ? 4 + PIN_TEXT : 1) {
        const char kept = *at;
        for (size_t i = 0; others[i] != '\0'; i++) {
            *at = others[i];
            if (others[i] != kept && server_accepts(text, &ids))
                fail_msg("accepted: %s", text);
        }
        *at = kept;
    }
    assert_true(server_accepts(text, &ids));
}

static void a_rule_cannot_be_removed(void **state)
{
    (void)state;
    char text[TOKEN_TEXT_MAX];
    char shorter[TOKEN_TEXT_MAX];
    struct token_ids ids;
    make("role=worker,job=a,worker=2", text);
    const char *rule = strstr(text, ",worker=2");
    snprintf(shorter, sizeof shorter, "%.*s%s", (int)(rule - text), text, strstr(text, ",key="));
    assert_false(server_accepts(shorter, &ids));
}

static void narrowing_in_steps_is_narrowing_at_once(void **state)
{
    (void)state;
    char first[TOKEN_TEXT_MAX];
    char second[TOKEN_TEXT_MAX];
    char at_once[TOKEN_TEXT_MAX];
    struct token token;
    struct token_ids ids;
    make("job=digits-*", first);
    assert_int_equal(token_narrow(first, "job=digits-1,worker=3", second, sizeof second, NULL),
                     CODE_OK);
    make("job=digits-*,job=digits-1,worker=3", at_once);
    assert_string_equal(second, at_once);
    assert_true(server_accepts(second, &ids));
    assert_int_equal(token_parse(first, &token, NULL), CODE_OK);
    assert_int_equal(ids.at[1], token_id(token.key)); /* so that revoking it revokes both */
}

static void rights_that_a_token_lacks_cannot_be_asked_for(void **state)
{
    (void)state;
    char text[TOKEN_TEXT_MAX];
    char out[TOKEN_TEXT_MAX] = "unchanged";
    struct error error;
    make("job=digits-1,worker=0-3", text);
    assert_int_equal(token_narrow(text, "job=digits-2", out, sizeof out, &error),
                     CODE_PERMISSION_DENIED);
    assert_non_null(strstr(error.message, "is only for: admin of job digits-1, workers 0-3"));
    assert_int_equal(token_narrow(text, "worker=4", out, sizeof out, &error),
                     CODE_PERMISSION_DENIED);
    assert_string_equal(strchr(error.message, ';'), "; it does not allow 'worker=4'");
    static const char *const wider[] = {"job=*", "job=digits-1*", "job=digits", "worker=0-4",
                                        "until=2026-12-24T12:01Z"};
    make("job=digits-1,worker=0-3,until=2026-12-24T12:00Z", text);
    for (size_t i = 0; i < sizeof wider / sizeof *wider; i++)
        assert_int_equal(token_narrow(text, wider[i], out, sizeof out, &error),
                         CODE_PERMISSION_DENIED);
    assert_int_equal(token_narrow(text, "jub=a", out, sizeof out, &error), CODE_INVALID_ARGUMENT);
    assert_int_equal(token_narrow(text, "", out, sizeof out, &error), CODE_INVALID_ARGUMENT);
    assert_int_equal(token_narrow(text, "job=digits-1", out, 80, &error), CODE_INVALID_ARGUMENT);
    assert_string_equal(out, "unchanged");
    assert_int_equal(token_narrow(text, "job=digits-1,worker=0-3,until=2026-12-24T12:00Z", out,
                                  sizeof out, &error),
                     CODE_OK);
}

static void damaged_texts_are_explained(void **state)
{
    (void)state;
    char text[TOKEN_TEXT_MAX];
    struct token token;
    struct error error;
    static const struct {
        const char *text;
        const char *message;
    } cases[] = {
        {"", "the token is empty"},
        {"gf1", "does not begin with 'gf1,'"},
        {"gf2,key=", "its format is 2, and this gradfold reads no newer format than 1. Upgrade"},
        {"gf1,", "expected"},
        {"gf1,role=worker", "no key at its end: was it cut off?"},
        {"gf1,role=worker,", "expected"},
        {"gf1,role=boss,key=", "expected metrics, reader, worker or admin"},
        {"gf1,worker=3-2,key=", "expected a number"},
        {"gf1,worker=4294967296,key=", "expected a number"},
        {"gf1,job=a*b,key=", "expected the name of a job"},
        {"gf1,job=,key=", "expected the name of a job"},
        {"gf1,until=2026-02-31T00:00Z,key=", "expected a time"},
        {"gf1,until=2026-2-3T00:00Z,key=", "expected a time"},
        {"gf1,note=a b,key=", "contains a space"},
        {"gf1,note=a;b,key=", "expected"},
        {"gf1,job=a,pin=x,key=", "must be its first rule"},
        {"gf1,pin=abc,key=", "the token's pin has 3 of 43 characters"},
    };
    for (size_t i = 0; i < sizeof cases / sizeof *cases; i++) {
        assert_int_equal(token_parse(cases[i].text, &token, &error), CODE_INVALID_ARGUMENT);
        if (strstr(error.message, cases[i].message) == NULL)
            fail_msg("%s: %s", cases[i].text, error.message);
    }
    make("role=worker", text);
    text[strlen(text) - 26] = '\0';
    assert_int_equal(token_parse(text, &token, &error), CODE_INVALID_ARGUMENT);
    assert_string_equal(error.message,
                        "the token's key has 17 of 43 characters: was the token cut off?");
}

/* If the text between a rule's name and the key is lost, the key becomes the value of the rule. */
static void the_refusal_of_a_garbled_rule_shows_at_most_half_of_the_key(void **state)
{
    (void)state;
    static const char *const rules[] = {"role=", "job=*", "worker=", "until=", "memory="};
    char root[TOKEN_TEXT_MAX];
    char text[TOKEN_TEXT_MAX];
    struct token token;
    struct error error;
    token_root(pin, secret, root);
    const char *key = strstr(root, ",key=") + strlen(",key=");
    for (size_t i = 0; i < sizeof rules / sizeof *rules; i++) {
        snprintf(text, sizeof text, "gf1,%s%s", rules[i], key);
        assert_int_equal(token_parse(text, &token, &error), CODE_INVALID_ARGUMENT);
        const char *shown = strstr(error.message, rules[i]);
        assert_non_null(shown);
        assert_in_range(strcspn(shown + strlen(rules[i]), "'"), 1, strlen(key) / 2);
    }
}

static void a_rule_of_a_later_version_is_left_to_the_server(void **state)
{
    (void)state;
    char root[TOKEN_TEXT_MAX];
    struct token token;
    token_root(pin, secret, root);
    char text[TOKEN_TEXT_MAX];
    snprintf(text, sizeof text, "%.*s,colour=red%s", 4 + 4 + PIN_TEXT - 1, root,
             strstr(root, ",key="));
    assert_int_equal(token_parse(text, &token, NULL), CODE_OK);
    assert_int_equal(token.unknown.n, strlen("colour=red"));
}

int main(void)
{
    const struct CMUnitTest tests[] = {
        cmocka_unit_test(a_token_says_what_it_is_for),
        cmocka_unit_test(a_quota_keeps_its_jobs_and_can_only_be_lowered),
        cmocka_unit_test(any_changed_character_is_noticed),
        cmocka_unit_test(a_rule_cannot_be_removed),
        cmocka_unit_test(narrowing_in_steps_is_narrowing_at_once),
        cmocka_unit_test(rights_that_a_token_lacks_cannot_be_asked_for),
        cmocka_unit_test(damaged_texts_are_explained),
        cmocka_unit_test(the_refusal_of_a_garbled_rule_shows_at_most_half_of_the_key),
        cmocka_unit_test(a_rule_of_a_later_version_is_left_to_the_server),
    };
    return cmocka_run_group_tests(tests, NULL, NULL);
}
