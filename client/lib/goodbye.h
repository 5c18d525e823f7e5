/* The last request of a handle that has pushed. */
#pragma once

#include "lib/client.h"

/* gf_goodbye(), for a caller that holds the lock. */
void goodbye_say(gf_client *client);
