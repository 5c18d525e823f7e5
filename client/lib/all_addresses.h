/* For a request that must reach each server of a list, whatever ids the servers have. */
#pragma once

#include "lib/client.h"

/* Makes a handle with a link to each address of each name of `like`. Sets *all to NULL if `like`
 * reaches all of them itself. A host can have an IPv4 and an IPv6 address, and listen on only one.
 * So of each name, only the family with more addresses is used, and IPv4 in a tie. */
gf_code client_open_all_addresses(gf_client *like, uint32_t timeout_ms, gf_client **all,
                                  gf_error *error);

/* GF_INVALID_ARGUMENT: two addresses of one name, of any family, lead to different servers. An
 * address that does not answer is no error. */
gf_code client_check_names(gf_client *client, uint32_t timeout_ms, gf_error *error);
