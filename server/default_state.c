/* The state directory of a server that was started without --state-dir. It stays when the
 * server ends without jobs, because it has the server's id and the runs that were deleted. */
#include <errno.h>
#include <stdio.h>
#include <string.h>
#include <unistd.h>

#include "root.h"
#include "tls/identity.h"

/* If another server uses the address, this one must not wait for that server's state directory. */
static enum code check_address_is_free(struct ip_address *address, struct error *error)
{
    const int fd = ip_address_bind(address, 0);
    if (fd < 0 && errno == EADDRINUSE)
        return error_set(error, CODE_UNAVAILABLE, "cannot listen on %s: %s", address->text,
                         strerror(errno));
    if (fd >= 0)
        close(fd);
    return CODE_OK;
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

enum code default_state_choose(struct server_options *o, struct log *log, struct error *error)
{
    struct error reason;
    if (ip_address_port(&o->listen[0]) == 0)
        return CODE_OK;
    if (check_address_is_free(&o->listen[0], error) != CODE_OK)
        return error->code;
    if (choose_folder(o, o->state_dir, &reason) == CODE_OK)
        return CODE_OK;
    o->state_dir[0] = '\0';
    log_warn(log, LOG_GROUP_SERVER,
             "jobs end with this server; to keep them, choose a directory with --state-dir",
             LOG_TEXT("reason", reason.message));
    return CODE_OK;
}
