/* Environment variables that the library and the tool read. */
#pragma once

#include "access/authenticator.h"

/* Reads the token of GRADFOLD_TOKEN, else of the file GRADFOLD_TOKEN_FILE. "": there is none. */
MUST_USE enum code token_of_environment(char text[static TOKEN_TEXT_MAX], struct error *error);

/* The value of https_proxy, or else of HTTPS_PROXY. NULL: neither is set. */
const char *http_proxy_of_environment(void);
