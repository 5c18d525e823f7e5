/* The state directory of a server that was started without --state-dir. It stays when the
 * server ends without jobs, because it has the server's id and the runs that were deleted. */
#include <errno.h>
#include <stdio.h>
#include <unistd.h>

#include "root.h"
#include "tls/identity.h"

/* Does another server use the address? Then this one cannot start, and must not wait for the state
 * directory of the other one. */
static bool is_in_use(struct ip_address *address)
{
    const int fd = ip_address_bind(address, 0);
    if (fd >= 0)
        close(fd);
    return fd < 0 && errno == EADDRINUSE;
}

static enum code choose_folder(const struct server_options *o, char path[static OPTIONS_PATH_MAX],
                               struct error *error)
{
    char identity[IDENTITY_PATH_MAX];
    if (snprintf(identity, sizeof identity, "%s", o->identity) == 0 && !identity_default(identity))
        return error_set(error, CODE_UNAVAILABLE, "HOME is not set");
    int n = snprintf(path, OPTIONS_PATH_MAX, "%s/state/%s", identity, o->listen[0].text);
    if (n >= OPTIONS_PATH_MAX)
        return error_set(error, CODE_UNAVAILABLE, "the path of the identity is too long");
    return store_check(path, error);
}

void default_state_choose(struct server_options *o, struct log *log)
{
    struct error error;
    if (ip_address_port(&o->listen[0]) == 0 || is_in_use(&o->listen[0]) ||
        choose_folder(o, o->state_dir, &error) == CODE_OK)
        return;
    o->state_dir[0] = '\0';
    log_warn(log, LOG_GROUP_SERVER,
             "jobs end with this server; to keep them, choose a directory with --state-dir",
             LOG_TEXT("reason", error.message));
}
