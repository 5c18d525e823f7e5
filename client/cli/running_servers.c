#include "running_servers.h"

#include <arpa/inet.h>
#include <dirent.h>
#include <stdio.h>
#include <stdlib.h>
#include <string.h>
#include <sys/stat.h>
#include <sys/time.h>
#include <unistd.h>

#include "base/servers.h"
#include "base/settings.h"

static struct running_servers added_servers;

/* Returns 0 if the address has no port. */
static uint16_t port_of(const char *address)
{
    const char *colon = strrchr(address, ':');
    return colon == NULL ? 0 : (uint16_t)strtoul(colon + 1, NULL, 10);
}

static bool begins_with(const char *text, const char *start)
{
    return strncmp(text, start, strlen(start)) == 0;
}

bool address_is_local(const char *address)
{
    struct address parts;
    struct in_addr ip;
    if (address_read(address, &parts) != NULL)
        return false;
    if (inet_pton(AF_INET, parts.host, &ip) == 1)
        return ntohl(ip.s_addr) >> 24 == IN_LOOPBACKNET;
    return parts.path[0] != '\0' || strcmp(parts.host, "localhost") == 0 ||
           strcmp(parts.host, "::1") == 0;
}

bool port_is_open(const char *address)
{
    const struct timeval timeout = {.tv_sec = 1};
    const struct sockaddr_in ip = {.sin_family = AF_INET,
                                   .sin_port = htons(port_of(address)),
                                   .sin_addr = {htonl(INADDR_LOOPBACK)}};
    const int fd = socket(AF_INET, SOCK_STREAM | SOCK_CLOEXEC, 0);
    if (fd < 0)
        return false;
    setsockopt(fd, SOL_SOCKET, SO_SNDTIMEO, &timeout, sizeof timeout);
    const bool is_open = connect(fd, (const struct sockaddr *)&ip, sizeof ip) == 0;
    close(fd);
    return is_open;
}

bool running_server_read_ports(struct running_server *server, const char *name)
{
    char path[PATH_MAX + NAME_MAX];
    char line[PATH_MAX];
    snprintf(path, sizeof path, "%s/%s", server->directory.server_path, name);
    FILE *file = fopen(path, "re");
    if (file == NULL)
        return false;
    server->n_listen = 0;
    while (fgets(line, sizeof line, file) != NULL) {
        if (server->n_listen < RUNNING_ADDRESSES_MAX)
            server->n_listen += sscanf(line, "listen %63s", server->listen[server->n_listen]) == 1;
    }
    fclose(file);
    return server->n_listen > 0;
}

/* -- Links -- */

static void path_in_state_home(const char *name, char path[static PATH_MAX])
{
    const char *state = system_variable("XDG_STATE_HOME");
    const char *home = system_variable("HOME");
    path[0] = '\0';
    if (state != NULL && state[0] == '/')
        snprintf(path, PATH_MAX, "%s/%s", state, name);
    else if (home != NULL)
        snprintf(path, PATH_MAX, "%s/.local/state/%s", home, name);
}

void home_checkpoint_folder(char path[static PATH_MAX])
{
    path_in_state_home("gradfold-workers", path);
}

struct job_link {
    struct job_directory directory;
    unsigned long port;
    struct timespec made;
};

/* Returns false if the link is of a different host, or leads nowhere. */
static bool read_link(struct job_link *link, const char *folder, const char *name)
{
    struct job_directory *directory = &link->directory;
    char host[HOST_NAME_MAX + 1] = "", path[PATH_MAX + NAME_MAX];
    struct stat status;
    gethostname(host, sizeof host - 1);
    const size_t n = strlen(host);
    if (strncmp(name, host, n) != 0 || name[n] != '@')
        return false;
    const char *job = name + n + 1;
    const char *port = strrchr(job, '@');
    if (port == NULL)
        return false;
    snprintf(directory->job, sizeof directory->job, "%.*s", (int)(port - job), job);
    link->port = strtoul(port + 1, NULL, 10);
    if (snprintf(directory->link, PATH_MAX, "%s/%s", folder, name) >= PATH_MAX)
        return false;
    if (lstat(directory->link, &status) != 0 || realpath(directory->link, directory->path) == NULL)
        return false;
    link->made = status.st_mtim;
    snprintf(path, sizeof path, "%s/server", directory->path);
    directory->is_home_remote = lstat(path, &status) == 0;
    const char *server_path = directory->is_home_remote ? path : directory->path;
    return snprintf(directory->server_path, PATH_MAX, "%s", server_path) < PATH_MAX;
}

static int compare_newest_first(const void *left, const void *right)
{
    const struct job_link *a = left, *b = right;
    if (a->made.tv_sec != b->made.tv_sec)
        return a->made.tv_sec > b->made.tv_sec ? -1 : 1;
    return (a->made.tv_nsec < b->made.tv_nsec) - (a->made.tv_nsec > b->made.tv_nsec);
}

/* Returns the links of this host, the newest first, for the caller to free. */
static struct job_link *read_links(size_t *n)
{
    char folder[PATH_MAX];
    struct job_link *links = NULL;
    *n = 0;
    path_in_state_home("gradfold/running", folder);
    DIR *names = opendir(folder);
    if (names == NULL)
        return NULL;
    for (const struct dirent *name; (name = readdir(names)) != NULL;) {
        struct job_link *grown = realloc(links, (*n + 1) * sizeof *links);
        if (grown == NULL)
            break;
        links = grown;
        *n += read_link(&links[*n], folder, name->d_name);
    }
    closedir(names);
    if (*n > 1)
        qsort(links, *n, sizeof *links, compare_newest_first);
    return links;
}

/* A deletion removes the secret. A machine that has only loaded a job's result stores none, but has
 * a list of members. */
static bool has_job(const struct job_directory *directory)
{
    char secret[PATH_MAX + NAME_MAX], members[PATH_MAX + NAME_MAX];
    snprintf(secret, sizeof secret, "%s/secret", directory->path);
    snprintf(members, sizeof members, "%s/members.json", directory->path);
    return access(secret, F_OK) == 0 || access(members, F_OK) == 0;
}

static void add_directory(struct job_directories *all, const struct job_directory *directory)
{
    for (size_t i = 0; i < all->n; i++)
        if (strcmp(all->one[i].job, directory->job) == 0)
            return;
    if (all->n < RUNNING_SERVERS_MAX && has_job(directory))
        all->one[all->n++] = *directory;
}

/* A container has a new host name after each start, so no link may lead to its directories. */
static void add_default_directory(struct job_directories *all, const char *job)
{
    struct job_directory directory = {.is_home_remote = false};
    char folder[PATH_MAX];
    home_checkpoint_folder(folder);
    snprintf(directory.job, sizeof directory.job, "%s", job);
    if (strchr(job, '/') != NULL ||
        snprintf(directory.path, PATH_MAX, "%s/%s", folder, job) >= PATH_MAX)
        return;
    memcpy(directory.server_path, directory.path, PATH_MAX);
    add_directory(all, &directory);
}

void job_directories_find(struct job_directories *all, const char *job)
{
    size_t n;
    struct job_link *links = read_links(&n);
    all->n = 0;
    for (size_t i = 0; i < n; i++)
        if (job == NULL || strcmp(links[i].directory.job, job) == 0)
            add_directory(all, &links[i].directory);
    free(links);
    if (job != NULL)
        add_default_directory(all, job);
}

/* -- Servers -- */

static bool read_server(struct running_server *server, const struct job_link *link)
{
    server->directory = link->directory;
    if (!running_server_read_ports(server, "server.ports"))
        return false;
    if (link->port != port_of(server->listen[0]))
        return false; /* a later server has written the file */
    return port_is_open(server->listen[0]);
}

void running_servers_find(struct running_servers *all)
{
    size_t n;
    struct job_link *links = read_links(&n);
    *all = added_servers;
    for (size_t i = 0; i < n && all->n < RUNNING_SERVERS_MAX; i++)
        all->n += read_server(&all->one[all->n], &links[i]);
    free(links);
}

void running_servers_add(const struct running_server *server)
{
    if (added_servers.n < RUNNING_SERVERS_MAX)
        added_servers.one[added_servers.n++] = *server;
}

/* A server on 0.0.0.0 is also at 127.0.0.1. */
static bool is_at(const char *own, const char *asked)
{
    const bool is_any = begins_with(own, "0.0.0.0:") || begins_with(own, "[::]:");
    if ((is_any || address_is_local(own)) && address_is_local(asked))
        return port_of(own) == port_of(asked);
    return strcmp(own, asked) == 0;
}

const struct running_server *running_server_at(const struct running_servers *all,
                                               const char *address)
{
    for (const struct running_server *server = all->one; server < all->one + all->n; server++) {
        for (size_t i = 0; i < server->n_listen; i++)
            if (is_at(server->listen[i], address))
                return server;
    }
    return NULL;
}

const struct running_server *running_server_of_job(const struct running_servers *all,
                                                   const char *job)
{
    for (size_t i = 0; job != NULL && i < all->n; i++)
        if (strcmp(all->one[i].directory.job, job) == 0)
            return &all->one[i];
    return NULL;
}

static bool has_default_server(const struct command_line *line)
{
    const struct command_option *option = line->options;
    while (strcmp(option->name, "server") != 0)
        option++;
    return command_line_text(line, "server") == option->default_text;
}

bool command_means_own_servers(const struct command_line *line,
                               const struct running_servers *running)
{
    const char *address = command_line_text(line, "server");
    if (!has_default_server(line))
        return false;
    /* A server on the default port comes first, unless `gradfold worker` runs it. */
    if (running_server_at(running, address) != NULL)
        return true;
    return !port_is_open(address);
}
