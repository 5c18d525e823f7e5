/* The identity, the certificate and the tokens of the server.
 *
 * 1. They are needed if other machines can reach the server, or if local clients need tokens.
 * 2. The server reads changed files each second, and before each TLS handshake. So a new
 *    certificate and a revoked token need no restart. A file that cannot be used changes nothing,
 *    and the log says why. */
#include <errno.h>
#include <fcntl.h>
#include <stdio.h>
#include <string.h>
#include <unistd.h>

#include "access/gate.h"
#include "base/folders.h"
#include "proto/transport.h"
#include "root.h"
#include "tls/credentials.h"
#include "tls/identity.h"

static bool are_needed(const struct server_options *o)
{
    bool reachable = o->has_admin && !address_is_loopback(&o->admin.any);
    for (unsigned i = 0; i < o->n_listen; i++)
        reachable = reachable || !address_is_loopback(&o->listen[i].any);
    return reachable || o->local_needs_token || o->tls_cert[0];
}

/* Whoever can change the folder chooses the tokens and the key. */
static enum code check_folder(const char *path, struct error *error)
{
    int folder = open(path, O_PATH | O_DIRECTORY | O_CLOEXEC);
    enum code code = folder < 0 ? error_set(error, CODE_UNAVAILABLE, "%s", strerror(errno))
                                : folder_check_owner(folder, error);
    if (folder >= 0)
        close(folder);
    if (code != CODE_OK)
        error_prefix(error, "cannot use the secrets in '%s' (--identity): ", path);
    return code;
}

static enum code make_identity(const struct server *s, const char *folder, struct error *error)
{
    bool made;
    enum code code = identity_open(folder, &made, error);
    if (code == CODE_OK && made)
        log_info(s->log, LOG_GROUP_SERVER,
                 "made an identity; workers on other machines need a "
                 "token: gradfold token new --job NAME",
                 LOG_TEXT("dir", folder));
    return code == CODE_OK ? check_folder(folder, error) : code;
}

/* -- Changed files -- */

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
                  LOG_TEXT("reason", error.message));
        return;
    case CREDENTIALS_REPLACED:
        break;
    }
    log_info(s->log, LOG_GROUP_SERVER, "new connections get the new certificate", LOG_NONE);
    credentials_pin(s->handshakes.credentials, pin);
    if (gate_set_pin(s->handshakes.gate, pin, &error) != CODE_OK)
        log_error(s->log, LOG_GROUP_SERVER, "new tokens will not fit the new certificate",
                  LOG_TEXT("reason", error.message));
}

/* The reason is logged when it changes, not each time. */
static void refresh_tokens(struct server *s)
{
    struct error error;
    bool broken = gate_refresh(s->handshakes.gate, &error) != CODE_OK;
    if (!atomic_exchange(&s->tokens_are_broken, broken) && broken)
        log_error(s->log, LOG_GROUP_SERVER,
                  "cannot read tokens; the ones that were read before stay in use",
                  LOG_TEXT("reason", error.message));
}

void server_refresh(struct server *s)
{
    if (!s->handshakes.gate)
        return;
    refresh_certificate(s);
    refresh_tokens(s);
}

/* -- The beginning and the end -- */

enum code secrets_open(struct server *s, struct error *error)
{
    const struct server_options *o = s->options;
    char folder[IDENTITY_PATH_MAX];
    char own[IDENTITY_PATH_MAX + 16];
    if (o->insecure || !are_needed(o))
        return CODE_OK;
    if (snprintf(folder, sizeof folder, "%s", o->identity) == 0 && !identity_default(folder))
        return error_set(error, CODE_INVALID_ARGUMENT,
                         "there is no directory for the server's secrets, because HOME is not set; "
                         "choose one with --identity");
    enum code code = make_identity(s, folder, error);
    if (code != CODE_OK)
        return code;
    snprintf(own, sizeof own, "%s/" IDENTITY_FILE, folder);
    const char *certificate = o->tls_cert[0] ? o->tls_cert : own;
    s->handshakes.credentials = credentials_new(
        &(struct credentials_files){.certificate = certificate,
                                    .key = o->tls_key[0] ? o->tls_key : certificate,
                                    .client_ca = o->tls_client_ca[0] ? o->tls_client_ca : NULL},
        error);
    if (!s->handshakes.credentials) /* the files may come later */
        return error->code = CODE_UNAVAILABLE;
    unsigned char pin[PIN_BYTES];
    credentials_pin(s->handshakes.credentials, pin);
    s->handshakes.gate = gate_new(folder, pin, error);
    s->handshakes.local_needs_token = o->local_needs_token;
    s->handshakes.refresh = server_refresh;
    s->handshakes.server = s;
    return s->handshakes.gate ? CODE_OK : error->code;
}

void secrets_free(struct server *s)
{
    credentials_free(s->handshakes.credentials);
    gate_free(s->handshakes.gate);
}
