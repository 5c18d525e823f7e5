/* A server's address as a user writes it. */
#pragma once

#include "base/servers.h"
#include "gradfold/types.h"

/* Like address_read(), but returns GF_INVALID_ARGUMENT with a message. */
gf_code address_parse(const char *text, struct address *address, gf_error *error);
