/* Parts of error messages that several programs use. */
#pragma once

/* An HTTP ingress, terminated TLS and the PROXY protocol each look like a different server. */
#define PROXY_ADVICE \
    "If a proxy is in between, it must pass TCP on unchanged (TLS passthrough, no PROXY protocol)"

/* For a client without a token. Both the client and the server use it. */
#define TOKEN_IS_MISSING                                                                           \
    "this server wants a token; on its machine, run 'gradfoldctl token new --job NAME', then set " \
    "GRADFOLD_TOKEN here"

/* Stands behind an address. Anybody on the path can answer without TLS, so this message must not
 * advise turning TLS off. */
#define TLS_IS_MISSING                   \
    "answers without TLS. " PROXY_ADVICE \
    ". Otherwise, the server has TLS turned off, or serves only its own machine"

#define PROXY_LOGIN_ADVICE "Check the user and the password in https_proxy"
