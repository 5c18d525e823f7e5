/* The state directory of a server that was started without --state-dir: state/ADDRESS below the
 * identity, with the first address of --listen. So the servers of a user do not share one. It stays
 * when the server ends without jobs, because it has the server's id and the runs that were deleted.
 *
 * Jobs belong to a port, and not to a host. A server without jobs of its own looks at the
 * directories of its ports that no server uses. If it is new and one of them has jobs, it takes that
 * one over, by renaming it. If the choice is not that clear, it refuses to start.
 *
 * A server without any port is found again by its Unix socket, whose path then names the
 * directory. */
#include <dirent.h>
#include <errno.h>
#include <inttypes.h>
#include <stdio.h>
#include <string.h>
#include <unistd.h>

#include "base/body_hash.h"
#include "root.h"
#include "tls/identity.h"

enum {
    RETRY_MS = 20,
    STOPPING_MS = 10000 /* how long a server may keep its directory without listening */
};

struct choice {
    const struct server_options *options;
    char parent[OPTIONS_PATH_MAX]; /* the folder `state` */
    char heir[OPTIONS_PATH_MAX];   /* an unused directory of another address that has jobs */
    unsigned n_with_jobs;          /* number of such directories */
};

/* Returns 0 or an errno. */
static int try_to_bind(struct ip_address address)
{
    const int fd = ip_address_bind(&address, 0);
    if (fd < 0)
        return errno;
    close(fd);
    return 0;
}

static bool is_in_use(struct ip_address address)
{
    return try_to_bind(address) == EADDRINUSE;
}

static bool has_port(const struct server_options *o, unsigned port)
{
    for (unsigned i = 0; i < o->n_listen; i++)
        if (ip_address_port(&o->listen[i]) == port)
            return true;
    return false;
}

static enum code join(char path[static OPTIONS_PATH_MAX], const char *folder, const char *name,
                      struct error *error)
{
    return snprintf(path, OPTIONS_PATH_MAX, "%s/%s", folder, name) < OPTIONS_PATH_MAX
               ? CODE_OK
               : error_set(error, CODE_UNAVAILABLE, "the path of the identity is too long");
}

/* A server that has the directory but not its address is starting or stopping, so it is awaited.
 * If this machine lacks the address, that server runs on another one with the same home. */
static enum code consider(struct choice *c, const char *path, struct ip_address address,
                          struct error *error)
{
    const struct store_config config = server_store_config(c->options);
    bool has_jobs = false;
    for (unsigned ms = 0; !is_in_use(address); ms += RETRY_MS) {
        if (store_has_jobs(path, &config, &has_jobs, error) == CODE_OK)
            break;
        if (error->code == CODE_UNAVAILABLE && try_to_bind(address) == EADDRNOTAVAIL)
            break;
        if (error->code != CODE_UNAVAILABLE || ms >= STOPPING_MS)
            return error->code;
        uv_sleep(RETRY_MS);
    }
    c->n_with_jobs += has_jobs;
    if (has_jobs)
        snprintf(c->heir, sizeof c->heir, "%s", path);
    return CODE_OK;
}

static enum code consider_all(struct choice *c, struct error *error)
{
    DIR *names = opendir(c->parent);
    enum code code = CODE_OK;
    if (names == NULL)
        return errno == ENOENT ? CODE_OK : error_system(error, "read '%.200s'", c->parent);
    for (const struct dirent *name; code == CODE_OK && (name = readdir(names)) != NULL;) {
        struct ip_address address;
        char path[OPTIONS_PATH_MAX];
        if (!ip_address_parse(name->d_name, &address) ||
            !has_port(c->options, ip_address_port(&address)))
            continue;
        code = join(path, c->parent, name->d_name, error);
        if (code == CODE_OK && strcmp(path, c->options->state_dir) != 0)
            code = consider(c, path, address, error);
    }
    closedir(names);
    return code;
}

static enum code adopt(struct choice *c, struct log *log, struct error *error)
{
    const char *own = c->options->state_dir;
    const struct store_config config = server_store_config(c->options);
    if (consider_all(c, error) != CODE_OK)
        return error->code;
    if (c->n_with_jobs == 0)
        return CODE_OK;
    const bool is_new = access(own, F_OK) != 0;
    if (is_new && c->n_with_jobs == 1) {
        log_info(log, LOG_GROUP_SERVER, "the address has changed, and the jobs are kept",
                 LOG_TEXT("from", c->heir), LOG_TEXT("dir", own));
        return rename(c->heir, own) == 0 ? CODE_OK : error_system(error, "move '%.200s'", c->heir);
    }
    bool has_own_jobs = false;
    if (!is_new &&
        (store_has_jobs(own, &config, &has_own_jobs, error) != CODE_OK || has_own_jobs)) {
        log_warn(log, LOG_GROUP_SERVER,
                 "another directory of this port has jobs, too; --state-dir can choose it",
                 LOG_TEXT("other", c->heir), LOG_TEXT("dir", own));
        return CODE_OK;
    }
    return error_set(error, CODE_UNAVAILABLE,
                     "this port has had several directories, and '%.200s' has jobs", c->heir);
}

static enum code choose_folder(struct server_options *o, const char *name, struct log *log,
                               struct error *error)
{
    char identity[IDENTITY_PATH_MAX];
    struct choice c = {.options = o};
    if (snprintf(identity, sizeof identity, "%s", o->identity) == 0 && !identity_default(identity))
        return error_set(error, CODE_UNAVAILABLE, "HOME is not set");
    if (join(c.parent, identity, "state", error) != CODE_OK ||
        join(o->state_dir, c.parent, "tensors", error) != CODE_OK)
        return error->code;
    if (access(o->state_dir, F_OK) == 0) /* --state-dir has named this folder, as in the image */
        memcpy(o->state_dir, c.parent, sizeof c.parent);
    else if (join(o->state_dir, c.parent, name, error) != CODE_OK ||
             adopt(&c, log, error) != CODE_OK)
        return error->code;
    const struct store_config config = server_store_config(o);
    return store_check(o->state_dir, &config, error);
}

/* Returns false if nobody can find the server again. */
static bool name_by_socket(const struct server_options *o, char name[static IP_ADDRESS_TEXT_MAX])
{
    char path[PATH_MAX + OPTIONS_UNIX_PATH_MAX];
    if (o->unix_path[0] == '\0' || !server_make_absolute(o->unix_path, path, sizeof path))
        return false;
    snprintf(name, IP_ADDRESS_TEXT_MAX, "unix-%016" PRIx64, xxh3(path, strlen(path), 0));
    return true;
}

enum code default_state_choose(struct server_options *o, struct log *log, struct error *error)
{
    char name[IP_ADDRESS_TEXT_MAX];
    if (o->n_listen == 0 ? !name_by_socket(o, name) : ip_address_port(&o->listen[0]) == 0)
        return CODE_OK;
    if (o->n_listen > 0) {
        snprintf(name, sizeof name, "%s", o->listen[0].text);
        /* This server must not wait for the state directory of the one that has the address. */
        if (is_in_use(o->listen[0]))
            return error_set(error, CODE_UNAVAILABLE, "cannot listen on %s: %s", name,
                             strerror(EADDRINUSE));
    }
    struct error reason;
    if (choose_folder(o, name, log, &reason) == CODE_OK)
        return CODE_OK;
    return error_set(error, CODE_UNAVAILABLE,
                     "%.300s. Name a directory for the jobs with --state-dir, or let them end with "
                     "the server: --state-dir off",
                     reason.message);
}
