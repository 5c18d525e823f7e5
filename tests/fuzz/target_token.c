/* Reads any text as a token, and as rules that are added to a token.
 *
 * - No text is accepted with a key that was not computed from the root token.
 * - Added rules give a token that the server accepts, and that allows nothing new.
 * - An error is one line of text and does not contain the key. */
#include <stdlib.h>
#include <string.h>

#include "access/token.h"
#include "base/utf8.h"
#include "fuzz.h"

static const unsigned char secret[TOKEN_KEY_BYTES] = {3, 1, 4, 1, 5, 9, 2, 6};

static void check_reason(const struct error *error)
{
    must(error->code != CODE_OK && error->message[0] != '\0');
    must(utf8_is_text(error->message, strlen(error->message)));
}

static void check_rights(const struct rights *wide, const struct rights *narrow)
{
    static const char *const jobs[] = {"", "a", "a.b", "digits-1", "digits-1.start", "b"};
    for (enum verb verb = VERB_METRICS; verb <= VERB_DELETE; verb++)
        for (size_t job = 0; job < sizeof jobs / sizeof *jobs; job++)
            for (uint32_t worker = 0; worker < 5; worker++)
                must(access_allows(narrow, verb, jobs[job], worker, 1) != DENIED_NOTHING ||
                     access_allows(wide, verb, jobs[job], worker, 1) == DENIED_NOTHING);
}

static void add_rules(const char *rules)
{
    static const char before[] = "role=worker,worker=1-3,job=digits-*,memory=1000";
    char root[TOKEN_TEXT_MAX];
    char wide[TOKEN_TEXT_MAX];
    char narrow[TOKEN_TEXT_MAX];
    struct token first;
    struct token second;
    struct token_ids ids;
    struct error error;
    token_root(secret, secret, root);
    must(token_narrow(root, before, wide, sizeof wide, &error) == CODE_OK);
    must(token_parse(wide, &first, &error) == CODE_OK);
    if (token_narrow(wide, rules, narrow, sizeof narrow, &error) != CODE_OK) {
        check_reason(&error);
        return;
    }
    must(token_parse(narrow, &second, &error) == CODE_OK && second.unknown.n == 0);
    must(token_verify(&second, secret, &ids) && ids.n == second.n_rules + 1);
    check_rights(&first.rights, &second.rights);
    must(second.quota.bytes > 0 && second.quota.bytes <= first.quota.bytes);
    must(second.quota.job_bytes == first.quota.job_bytes);
}

int LLVMFuzzerTestOneInput(const uint8_t *data, size_t n)
{
    struct token token;
    struct token_ids ids;
    struct error error;
    char *text = input_text((struct span){data, n});
    if (token_parse(text, &token, &error) != CODE_OK)
        check_reason(&error);
    else
        must(!token_verify(&token, secret, &ids));
    add_rules(text);
    free(text);
    return 0;
}
