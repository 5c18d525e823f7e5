#include "running_servers.h"

#include <arpa/inet.h>
#include <dirent.h>
#include <stdio.h>
#include <stdlib.h>
#include <string.h>
#include <sys/time.h>
#include <unistd.h>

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
    return begins_with(address, "127.") || begins_with(address, "localhost") ||
           begins_with(address, "[::1]");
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

/* Returns false if the file lacks an address for HTTP or for workers. */
static bool read_ports(struct running_server *server)
{
    char path[PATH_MAX + 16];
    char line[PATH_MAX];
    snprintf(path, sizeof path, "%s/server.ports", server->folder);
    FILE *file = fopen(path, "re");
    if (file == NULL)
        return false;
    server->n_listen = 0;
    server->admin[0] = '\0';
    while (fgets(line, sizeof line, file) != NULL) {
        sscanf(line, "admin %63s", server->admin);
        if (server->n_listen < RUNNING_ADDRESSES_MAX)
            server->n_listen += sscanf(line, "listen %63s", server->listen[server->n_listen]) == 1;
    }
    fclose(file);
    return server->admin[0] != '\0' && server->n_listen > 0;
}

/* Returns false if the link is of a different host, or stale. */
static bool read_link(struct running_server *server, const char *folder, const char *name)
{
    char host[HOST_NAME_MAX + 1] = "";
    gethostname(host, sizeof host - 1);
    const size_t n = strlen(host);
    if (strncmp(name, host, n) != 0 || name[n] != '@')
        return false;
    const char *job = name + n + 1;
    const char *port = strrchr(job, '@');
    if (port == NULL)
        return false;
    snprintf(server->job, sizeof server->job, "%.*s", (int)(port - job), job);
    if (snprintf(server->folder, PATH_MAX, "%s/%s", folder, name) >= PATH_MAX)
        return false;
    if (!read_ports(server))
        return false;
    if (strtoul(port + 1, NULL, 10) != port_of(server->admin))
        return false; /* a later server has written the file */
    return port_is_open(server->admin);
}

void running_servers_find(struct running_servers *all)
{
    const char *state = getenv("XDG_STATE_HOME");
    const char *home = getenv("HOME");
    char folder[PATH_MAX] = "";
    if (state != NULL && state[0] == '/')
        snprintf(folder, sizeof folder, "%s/gradfold/running", state);
    else if (home != NULL)
        snprintf(folder, sizeof folder, "%s/.local/state/gradfold/running", home);
    all->n = 0;
    DIR *links = opendir(folder);
    if (links == NULL)
        return;
    for (const struct dirent *link; all->n < RUNNING_SERVERS_MAX && (link = readdir(links));)
        all->n += read_link(&all->one[all->n], folder, link->d_name);
    closedir(links);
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
        if (is_at(server->admin, address))
            return server;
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
        if (strcmp(all->one[i].job, job) == 0)
            return &all->one[i];
    return NULL;
}
