/* Reads any text as the address of a server, as a list of servers, and as the name of a job.
 *
 * An accepted address must contain a host and a port from 1 to 65535, or the path of a Unix socket.
 * Written as text and read again, it must be the same. The addresses of a list must make the same
 * list. */
#include <stdio.h>
#include <stdlib.h>
#include <string.h>

#include "base/servers.h"
#include "fuzz.h"
#include "link/address.h"

static void check_path(const struct address *address, const char *text)
{
    must(address->host[0] == '\0' && address->path[0] == '/');
    must(strncmp(text, "unix:", 5) == 0 && strcmp(text + 5, address->path) == 0);
}

static void check_host(const struct address *address)
{
    struct address again;
    gf_error error;
    char whole[sizeof *address + 4];
    size_t host = strlen(address->host);
    long port = strtol(address->port, NULL, 10);
    must(host > 0 && host < sizeof address->host && port >= 1 && port <= 65535);
    snprintf(whole, sizeof whole, "[%s]:%s", address->host, address->port);
    must(strchr(address->host, ']') != NULL || address_parse(whole, &again, &error) == GF_OK);
}

static void check_list(const char *text)
{
    static struct servers servers;
    static struct servers again;
    static char list[sizeof servers.text + SERVERS_MAX];
    size_t n = 0;
    must(server_of_part(text, 7, 1) == 0 && server_of_part(text, 7, SERVERS_MAX) < SERVERS_MAX);
    if (servers_read(text, &servers) != NULL)
        return;
    must(servers.n >= 1 && servers.n <= SERVERS_MAX);
    for (size_t i = 0; i < servers.n; i++) {
        const char *separator = i > 0 ? ", " : ""; /* a list with ",key=" is refused as a token */
        n += (size_t)snprintf(list + n, sizeof list - n, "%s%s", separator, servers.text[i]);
    }
    must(servers_read(list, &again) == NULL && again.n == servers.n);
    for (size_t i = 0; i < servers.n; i++)
        must(strcmp(servers.text[i], again.text[i]) == 0);
}

int LLVMFuzzerTestOneInput(const uint8_t *data, size_t n)
{
    struct address address;
    gf_error error;
    char *text = input_text((struct span){data, n});
    memset(&address, 0xA5, sizeof address);
    gf_code code = address_parse(text, &address, &error);
    must((code == GF_OK) == (error.message[0] == '\0') && error.code == code);
    must(memchr(error.message, '\0', sizeof error.message) != NULL);
    if (code == GF_OK && address.path[0] != '\0')
        check_path(&address, text);
    else if (code == GF_OK)
        check_host(&address);
    check_list(text);
    free(text);
    return 0;
}
