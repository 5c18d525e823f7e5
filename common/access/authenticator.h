/* Who may use the server.
 *
 * The folder of the server's secrets (gradfoldd --identity) has these files:
 *
 *   root.token   the token from which all others are made. The server writes it at its first start
 *   revoked      one token a line, which begins with its id. `gradfoldctl token revoke` writes it
 *
 * The server reads both again while it runs. All functions can be called from any thread. */
#pragma once

#include "access/token.h"

#define ROOT_TOKEN_FILE "root.token"
#define REVOKED_FILE    "revoked"

/* The authenticated client of a connection or of an HTTP request. */
struct principal {
    bool trusted; /* the client may do everything without a token */
    struct rights rights;
    struct token_quota quota;
    char id[TOKEN_ID_MAX];     /* id of the client's token; "": there is none */
    char note[TOKEN_NOTE_MAX]; /* who the client's token is for; "": unknown */
    struct token_ids ids;      /* ids of the token and of those it was made from */
    unsigned version;          /* authenticator.version at the last check for revocation */
};

struct authenticator;

/* Reads the files, or makes them. pin: of the server's key, for the root token. Returns NULL on
 * failure. */
MUST_USE struct authenticator *authenticator_new(const char *folder,
                                                 const unsigned char pin[static PIN_BYTES],
                                                 struct error *error);

/* NULL is allowed. */
void authenticator_free(struct authenticator *authenticator);

/* Reads the files again. On failure the authenticator keeps what it has. */
MUST_USE enum code authenticator_refresh(struct authenticator *authenticator, struct error *error);

/* Writes the pin of a new certificate into the root token. */
MUST_USE enum code authenticator_set_pin(struct authenticator *authenticator,
                                         const unsigned char pin[static PIN_BYTES],
                                         struct error *error);

/* A client without a token that may do everything. */
void principal_trusted(struct principal *principal);

/* Checks a token. text: NULL or "" for none. CODE_UNAUTHENTICATED: the message says why. */
MUST_USE enum code authenticator_admit(struct authenticator *authenticator, const char *text,
                                       uint64_t now_s, struct principal *principal,
                                       struct error *error);

/* The rights of a client certificate, written like the rules of a token. */
MUST_USE enum code principal_from_rules(const char *rules, struct principal *principal,
                                        struct error *error);

/* What a client wants to do. See access_allows(). */
struct access {
    enum verb verb;
    const char *job;
    uint32_t worker;
};

/* Authorizes one request of an authenticated client. With VERB_METRICS and no job, only checks that
 * an open connection is still authorized. Cheap, unless the token files have changed.
 * CODE_UNAUTHENTICATED: the token has expired or was revoked. CODE_PERMISSION_DENIED: the token
 * does not allow the request. */
MUST_USE enum code authenticator_decide(struct authenticator *authenticator,
                                        struct principal *principal, const struct access *asked,
                                        uint64_t now_s, struct error *error);

/* True if replies to this client may mention the job. The caller has checked the role. */
static inline bool principal_sees(const struct principal *principal, const char *job)
{
    return access_allows(&principal->rights, VERB_METRICS, job, 0, 0) == DENIED_NOTHING;
}

/* -- For the tool, which changes the files while the server runs -- */

/* Reads the token of a file, as token_extract() does. None, or several, are an error. */
MUST_USE enum code token_read(const char *path, char text[static TOKEN_TEXT_MAX],
                              struct error *error);

/* Writes a new root token, so that no token of the old one is accepted. pin: NULL for none. */
MUST_USE enum code root_token_write(const char *folder, const unsigned char *pin,
                                    const unsigned char key[static TOKEN_KEY_BYTES],
                                    struct error *error);

/* Reads the files as a server does, and checks that the list has room for `more_ids`. A server that
 * cannot read one of the files ignores the changes of both, so call this before a revocation. */
MUST_USE enum code token_files_check(const char *folder, size_t more_ids, struct token *root,
                                     struct error *error);

MUST_USE enum code token_revoke(const char *folder, uint32_t id, struct error *error);
