/* The identity, the certificate and the tokens of the server.
 *
 * 1. They are needed if other machines can reach the server, or if local clients need tokens.
 * 2. The server reads changed files each second, and before each TLS handshake. So a new
 *    certificate and a revoked token need no restart. A file that cannot be used changes nothing,
 *    and the log says why.
 * 3. The folder is checked once. Whoever may write to its parent could then replace it. So the
 *    server keeps it open, and reads its files through /proc/self/fd. */
#include <errno.h>
#include <fcntl.h>
#include <openssl/crypto.h>
#include <stdio.h>
#include <string.h>
#include <unistd.h>

#include "access/authenticator.h"
#include "base/folders.h"
#include "root.h"
#include "tls/credentials.h"
#include "tls/identity.h"

/* Whoever can change the folder chooses the tokens and the key. */
static enum code hold_folder(struct server *s, struct error *error)
{
    int folder = open(s->identity, O_PATH | O_DIRECTORY | O_CLOEXEC);
    enum code code = folder < 0 ? error_set(error, CODE_UNAVAILABLE, "%s", strerror(errno))
                                : folder_check_owner(folder, error);
    if (folder >= 0)
        s->guards[s->n_guards++] = folder;
    snprintf(s->held_identity, sizeof s->held_identity, "/proc/self/fd/%d", folder);
    if (access(s->held_identity, F_OK) != 0) /* /proc is not mounted */
        memcpy(s->held_identity, s->identity, sizeof s->identity);
    if (code != CODE_OK)
        error_prefix(error, "cannot use the secrets in '%s' (--identity): ", s->identity);
    return code;
}

/* Makes the message name the folder as the user knows it. Returns the message. */
static const char *name_folder(const struct server *s, struct error *error)
{
    const struct error was = *error;
    const char *at = strstr(was.message, s->held_identity);
    if (at)
        error_set(error, was.code, "%.*s%s%s", (int)(at - was.message), was.message, s->identity,
                  at + strlen(s->held_identity));
    return error->message;
}

static enum code make_identity(struct server *s, struct error *error)
{
    bool made;
    /* Check an existing folder first, so that no key is written into that of another user. */
    const bool exists = access(s->identity, F_OK) == 0;
    if (exists && hold_folder(s, error) != CODE_OK)
        return error->code;
    enum code code = identity_open(s->identity, &made, error);
    if (code == CODE_OK && made)
        log_info(s->log, LOG_GROUP_SERVER,
                 "made an identity; workers need a "
                 "token: gradfoldctl token new --job NAME",
                 LOG_TEXT("dir", s->identity));
    return code == CODE_OK && !exists ? hold_folder(s, error) : code;
}

/* -- Changed files -- */

/* The root token on the disk has the pin that tokens have got so far, also before a restart. */
static void warn_of_new_pin(const struct server *s, const unsigned char pin[static PIN_BYTES])
{
    char path[IDENTITY_PATH_MAX + 32], text[TOKEN_TEXT_MAX];
    struct token root;
    snprintf(path, sizeof path, "%s/" ROOT_TOKEN_FILE, s->held_identity);
    if (token_read(path, text, NULL) != CODE_OK)
        return;
    const enum code code = token_parse(text, &root, NULL);
    if (code == CODE_OK && root.has_pin && memcmp(root.pin, pin, PIN_BYTES) != 0)
        log_warn(s->log, LOG_GROUP_SERVER,
                 "the certificate file ends with a different key, so existing tokens stop working "
                 "unless the old key is still in it; make new tokens. They survive renewals if the "
                 "file ends with the authority's root certificate",
                 LOG_NONE);
    OPENSSL_cleanse(text, sizeof text);
    OPENSSL_cleanse(&root, sizeof root);
}

static void refresh_certificate(struct server *s)
{
    unsigned char pin[PIN_BYTES];
    struct error error;
    switch (credentials_refresh(s->handshakes.credentials, &error)) {
    case CREDENTIALS_SAME:
        return;
    case CREDENTIALS_BROKEN:
        log_error(s->log, LOG_GROUP_SERVER,
                  "the new certificate cannot be used; new connections get the old one",
                  LOG_TEXT("reason", name_folder(s, &error)));
        return;
    case CREDENTIALS_REPLACED:
        break;
    }
    log_info(s->log, LOG_GROUP_SERVER, "new connections get the new certificate", LOG_NONE);
    credentials_pin(s->handshakes.credentials, pin);
    warn_of_new_pin(s, pin);
    if (authenticator_set_pin(s->handshakes.authenticator, pin, &error) != CODE_OK)
        log_error(s->log, LOG_GROUP_SERVER, "new tokens will not match the new certificate",
                  LOG_TEXT("reason", name_folder(s, &error)));
}

/* The reason is logged when it changes, not each time. */
static void refresh_tokens(struct server *s)
{
    struct error error;
    bool broken = authenticator_refresh(s->handshakes.authenticator, &error) != CODE_OK;
    if (!atomic_exchange(&s->tokens_are_broken, broken) && broken)
        log_error(s->log, LOG_GROUP_SERVER,
                  "cannot read tokens; the ones that were read before stay in use",
                  LOG_TEXT("reason", name_folder(s, &error)));
}

void server_refresh(struct server *s)
{
    if (!s->handshakes.authenticator)
        return;
    refresh_certificate(s);
    refresh_tokens(s);
}

void secrets_check_folder(struct server *s)
{
    struct stat named, held;
    const bool was_replaced = s->identity_is_replaced;
    s->identity_is_replaced = s->handshakes.authenticator && stat(s->identity, &named) == 0 &&
                              stat(s->held_identity, &held) == 0 &&
                              (named.st_dev != held.st_dev || named.st_ino != held.st_ino);
    if (s->identity_is_replaced && !was_replaced)
        log_error(s->log, LOG_GROUP_SERVER,
                  "the directory of the secrets was replaced: its tokens and revocations take "
                  "effect only "
                  "after a restart",
                  LOG_TEXT("dir", s->identity));
}

/* -- The beginning and the end -- */

enum code secrets_open(struct server *s, struct error *error)
{
    const struct server_options *o = s->options;
    char own[IDENTITY_PATH_MAX + 16];
    if (!options_need_credentials(o))
        return CODE_OK;
    if (snprintf(s->identity, sizeof s->identity, "%s", o->identity) == 0 &&
        !identity_default(s->identity))
        return error_set(error, CODE_INVALID_ARGUMENT,
                         "there is no directory for the server's secrets, because HOME is not set; "
                         "choose one with --identity");
    enum code code = make_identity(s, error);
    if (code != CODE_OK)
        return code;
    snprintf(own, sizeof own, "%s/" IDENTITY_FILE, s->held_identity);
    const char *certificate = o->tls_cert[0] ? o->tls_cert : own;
    s->handshakes.credentials = credentials_new(
        &(struct credentials_files){.certificate = certificate,
                                    .key = o->tls_key[0] ? o->tls_key : certificate,
                                    .client_ca = o->tls_client_ca[0] ? o->tls_client_ca : NULL},
        error);
    if (!s->handshakes.credentials) {
        name_folder(s, error);
        return error->code = CODE_UNAVAILABLE; /* the files may come later */
    }
    unsigned char pin[PIN_BYTES];
    credentials_pin(s->handshakes.credentials, pin);
    warn_of_new_pin(s, pin);
    s->handshakes.authenticator = authenticator_new(s->held_identity, pin, error);
    s->handshakes.local_needs_token = o->local_needs_token;
    s->handshakes.answered_places = (unsigned)o->answered_places;
    s->handshakes.refresh = server_refresh;
    if (s->handshakes.authenticator)
        return CODE_OK;
    name_folder(s, error);
    return error->code;
}

/* A host name often has an IPv4 and an IPv6 address, and clients use the first that accepts. */
void secrets_reserve_ports(struct server *s)
{
    const unsigned n = s->options->n_listen;
    for (unsigned i = 0; i < n + s->options->has_admin && s->handshakes.local_needs_token; i++) {
        const struct ip_address *own = i < n ? &s->listen[i] : &s->admin_address;
        const int fd = ip_address_reserve_twin(own, address_is_loopback(&own->any));
        if (fd >= 0) /* else there is no IPv6, or the port is in use, perhaps by this server */
            s->guards[s->n_guards++] = fd;
    }
}

void secrets_free(struct server *s)
{
    credentials_free(s->handshakes.credentials);
    authenticator_free(s->handshakes.authenticator);
    while (s->n_guards > 0)
        close(s->guards[--s->n_guards]);
}
