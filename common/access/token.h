/* Tokens: text that says what its owner may do, and proves that the server has allowed it.
 *
 *   gf1,pin=3q2…,job=digits-1,role=worker,until=2026-12-24T12:00Z,key=9fK…
 *
 * Whoever has a token can append rules and compute the new key, without the server. Each rule only
 * removes rights. Nobody can remove a rule, because the key of a rule cannot be computed from the
 * key of a later one:
 *
 *   key[0]     the secret in the root token of the server, "gf1,pin=…,key=…"
 *   key[i + 1] HMAC-SHA-256(key[i], text of rule i)
 *
 * `pin` stands first and is the hash of the server's public key. It protects the client, is not one
 * of the rules, and the server does not read it. */
#pragma once

#include "access/rights.h"
#include "base/must.h"
#include "tls/pin.h"

enum {
    TOKEN_TEXT_MAX = 4096, /* size of a token's text, with the final NUL */
    TOKEN_RULES_MAX = 16,
    TOKEN_KEY_BYTES = 32,
    TOKEN_NOTE_MAX = 64, /* size of a token's note, with the final NUL */
    TOKEN_ID_MAX = 9,    /* size of a token's id, with the final NUL */
};

struct token_rule {
    const char *text; /* borrowed from the token's text */
    size_t n;
};

/* The memory that some jobs may reserve together: those that the token covers at its first rule
 * `memory`. Later rules can lower the bytes. They do not change the jobs, because a token for each
 * single job would escape the limit. */
struct token_quota {
    uint64_t bytes; /* 0: there is no limit */
    size_t
        job_bytes; /* the jobs begin with so many bytes of rights.job; these can include the NUL */
};

struct token {
    bool has_pin;
    unsigned char pin[PIN_BYTES];
    struct token_rule rules[TOKEN_RULES_MAX];
    size_t n_rules;
    struct token_rule unknown; /* a rule that this version does not support; n is 0: none */
    struct token_rule wider; /* a rule that asks for more than the rules before it; n is 0: none */
    struct rights rights;
    struct token_quota quota;
    char note[TOKEN_NOTE_MAX]; /* who the token is for; "": unknown */
    unsigned char key[TOKEN_KEY_BYTES];
};

/* Copies a token out of what a user has given, without the spaces, quotes or byte order mark around
 * it, and without the "export GRADFOLD_TOKEN=" that `gradfoldctl token new` prints. Several tokens
 * are copied together, so that token_parse() refuses them. */
void token_extract(const char *given, char text[static TOKEN_TEXT_MAX]);

bool text_has_several_tokens(const char *text);

/* Borrows `text`. CODE_INVALID_ARGUMENT: the text is no token; the message begins with "the token"
 * and never contains the key. Does not check that the key is right. */
MUST_USE enum code token_parse(const char *text, struct token *token, struct error *error);

/* Reads rules without `gf1` and key, such as "role=worker,job=digits-1". All of them must be known.
 */
MUST_USE enum code token_parse_rules(const char *rules, struct token *token, struct error *error);

/* The ids of a token and of all tokens from which it was narrowed; the root is the first. */
struct token_ids {
    uint32_t at[TOKEN_RULES_MAX + 1];
    size_t n;
};

/* Computes the keys of the token from the secret of a root token. False: the key is wrong. */
MUST_USE bool token_verify(const struct token *token, const unsigned char root[TOKEN_KEY_BYTES],
                           struct token_ids *ids);

/* The first 8 digits of SHA-256(key). A log can show the id; nobody can use it as a token. */
uint32_t token_id(const unsigned char key[TOKEN_KEY_BYTES]);
const char *token_id_text(uint32_t id, char text[static TOKEN_ID_MAX]);

/* Appends rules such as "job=digits-1,worker=3". `out` is set on success only.
 * CODE_INVALID_ARGUMENT: a rule is wrong, or the text does not fit. CODE_PERMISSION_DENIED: a rule
 * asks for something that the token does not allow, so the new token would allow less than it says.
 */
MUST_USE enum code token_narrow(const char *text, const char *rules, char *out, size_t room,
                                struct error *error);

/* Writes a root token. pin: NULL for none. */
void token_root(const unsigned char *pin, const unsigned char key[TOKEN_KEY_BYTES],
                char out[static TOKEN_TEXT_MAX]);
