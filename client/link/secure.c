#include "link/secure.h"

#include <errno.h>
#include <stdlib.h>
#include <string.h>

#include "access/authenticator.h"
#include "link/link.h"
#include "link/report.h"
#include "proto/socket_owner.h"
#include "tls/channel.h"
#include "tls/trust.h"

gf_code secure_prepare(struct link *link, const struct link_options *options, gf_error *error)
{
    struct token token = {.has_pin = false};
    struct error reason = {.code = CODE_OK};
    struct trust_options trust = {.ca_file = options->ca_file,
                                  .cert_file = options->cert_file,
                                  .key_file = options->key_file};
    char text[TOKEN_TEXT_MAX];
    link->insecure = options->insecure;
    if (link->insecure)
        return GF_OK;
    if (link->token == NULL && link->token_file != NULL) {
        if (token_read(link->token_file, text, &reason) != CODE_OK)
            return report(error, GF_INVALID_ARGUMENT, "GRADFOLD_TOKEN_FILE: %s", reason.message);
        link->token = strdup(text);
        if (link->token == NULL)
            return report(error, GF_CLIENT_NO_MEMORY, "no memory for a token");
    }
    if (link->token != NULL && token_parse(link->token, &token, &reason) != CODE_OK)
        return report(error, GF_INVALID_ARGUMENT, "cannot use the token: %s", reason.message);
    trust.pin = token.has_pin ? token.pin : NULL;
    if (trust.pin == NULL && trust.ca_file == NULL && trust.cert_file == NULL)
        return GF_OK;
    link->trust = trust_new(&trust, &reason);
    return link->trust != NULL ? GF_OK : report(error, GF_INVALID_ARGUMENT, "%s", reason.message);
}

bool secure_reload_token(struct link *link)
{
    char text[TOKEN_TEXT_MAX];
    struct token token;
    if (link->token_file == NULL || token_read(link->token_file, text, NULL) != CODE_OK ||
        token_parse(text, &token, NULL) != CODE_OK ||
        (link->token != NULL && strcmp(text, link->token) == 0))
        return false;
    char *renewed = strdup(text);
    if (renewed == NULL)
        return false;
    free(link->token);
    link->token = renewed;
    if (token.has_pin && link->trust != NULL)
        trust_set_pin(link->trust, token.pin);
    return true;
}

/* Without TLS and a token, only the kernel can tell whose server this is. */
static gf_code check_owner(const struct link *link, gf_error *error)
{
    struct error reason;
    const char *path = link->address.path;
    if (link->token != NULL)
        return GF_OK;
    const enum code code = path[0] != '\0'
                               ? socket_check_unix_server(path, link->stream.fd, &reason)
                               : socket_check_tcp_server(link->stream.fd, &reason);
    if (code == CODE_OK)
        return GF_OK;
    return report(error, code == CODE_UNAVAILABLE ? GF_CLIENT_UNREACHABLE : (gf_code)code, "%s",
                  reason.message);
}

gf_code secure_begin(struct link *link, gf_error *error)
{
    struct sockaddr_storage peer;
    struct error reason;
    if (link->insecure)
        return GF_OK;
    if (link->address.path[0] != '\0')
        return check_owner(link, error);
    /* Fails if the server has closed the connection already. */
    if (getpeername(link->stream.fd, (struct sockaddr *)&peer, &(socklen_t){sizeof peer}) != 0)
        return report(error, GF_CLIENT_UNREACHABLE, "%s", strerror(errno));
    const bool is_server_on_loopback =
        !link->routes.is_through_proxy && address_is_loopback((struct sockaddr *)&peer);
    if (link->trust == NULL && is_server_on_loopback)
        return check_owner(link, error);
    if (link->trust == NULL) {
        link->trust = trust_new(&(struct trust_options){.pin = NULL}, &reason);
        if (link->trust == NULL)
            return report(error, GF_CLIENT_NO_MEMORY, "%s", reason.message);
    }
    int failure = trust_begin(link->trust, &link->stream, link->address.host);
    return failure == 0
               ? GF_OK
               : report(error, GF_CLIENT_NO_MEMORY, "cannot begin TLS: %s", strerror(-failure));
}

int secure_continue(struct link *link, bool *final, gf_error *error)
{
    struct error failure;
    int result = tls_handshake(&link->stream, &failure);
    *final = false;
    link->lacks_tls = result == -EPROTONOSUPPORT;
    if (result == 0 || result == -EAGAIN)
        return result;
    const struct error *reason = trust_reason(link->trust);
    *final = reason != NULL || result == -EPROTONOSUPPORT;
    if (reason != NULL)
        report(error, (gf_code)reason->code, "%s", reason->message);
    else if (result == -EPROTONOSUPPORT)
        report(error, GF_UNAUTHENTICATED, "this address " TLS_IS_MISSING);
    else
        report(error, GF_CLIENT_UNREACHABLE, "%s", failure.message);
    return result;
}
