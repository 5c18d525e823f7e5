#include "base/servers.h"

#include <stdint.h>
#include <stdio.h>
#include <string.h>

#include "base/error.h"

/* -- One address ------------------------------------------------------------------------------- */

#define DEFAULT_PORT "7433"

static bool port_valid(const char *port)
{
    size_t digits = strspn(port, "0123456789");
    if (digits == 0 || digits > 5 || port[digits] != '\0')
        return false;
    unsigned value = 0;
    for (const char *c = port; *c != '\0'; c++)
        value = value * 10 + (unsigned)(*c - '0');
    return value >= 1 && value <= 65535;
}

const char *address_read(const char *text, struct address *address)
{
    const char *host = text;
    const char *colon = strrchr(text, ':');
    const char *port = colon != NULL ? colon + 1 : DEFAULT_PORT;
    size_t n = colon != NULL ? (size_t)(colon - text) : strlen(text);
    *address = (struct address){0};
    if (strncmp(text, "unix:/", 6) == 0) {
        if (strlen(text + 5) >= sizeof address->path)
            return "the path of a Unix socket has at most 107 bytes";
        memcpy(address->path, text + 5, strlen(text + 5) + 1);
        return NULL;
    }
    if (strstr(text, "://") != NULL)
        return "expected host:port, without http://";
    if (text[0] == '[') {
        const char *end = strchr(text, ']');
        if (end == NULL || (end[1] != ':' && end[1] != '\0'))
            return "expected [host]:port";
        host = text + 1;
        n = (size_t)(end - host);
        port = end[1] == ':' ? end + 2 : DEFAULT_PORT;
    } else if (colon != NULL && strchr(text, ':') != colon) {
        return "an IPv6 address is written [host]:port";
    }
    if (n == 0 || n >= sizeof address->host)
        return "the host is missing or too long";
    if (!port_valid(port))
        return strncmp(text, "unix:", 5) == 0 ? "the path of a Unix socket must begin with /"
                                              : "the port must be a number from 1 to 65535";
    memcpy(address->host, host, n);
    memcpy(address->port, port, strlen(port) + 1);
    return NULL;
}

/* -- The list ---------------------------------------------------------------------------------- */

/* Adds one address for each number of the first range, with the same digits: {08..10} is 08, 09 and
 * 10. The function calls itself for the next range. Returns a description of the error, or NULL. */
static const char *servers_add(struct servers *servers, const char *text)
{
    char one[SERVER_TEXT_MAX];
    unsigned first = 0;
    unsigned last = 0;
    int digits = 0;
    int end = 0;
    const char *open = strchr(text, '{');
    if (open == NULL) {
        for (size_t i = 0; i < servers->n; i++)
            if (strcmp(servers->text[i], text) == 0)
                return "an address occurs twice";
        if (servers->n == SERVERS_MAX)
            return "there are more than 64 servers";
        memcpy(servers->text[servers->n++], text, strlen(text) + 1);
        return NULL;
    }
    if (sscanf(open, "{%5u%n..%5u}%n", &first, &digits, &last, &end) != 2 || end == 0 ||
        strspn(open + 1, "0123456789.") != (size_t)end - 2 || first > last)
        return "a range is written {0..3}, with numbers up to 99999";
    for (unsigned i = first; i <= last; i++) {
        /* a number is shorter than its range, so the text fits */
        snprintf(one, sizeof one, "%.*s%0*u%s", (int)(open - text), text, digits - 1, i,
                 open + end);
        const char *wrong = servers_add(servers, one);
        if (wrong != NULL)
            return wrong;
    }
    return NULL;
}

const char *servers_read(const char *list, struct servers *servers)
{
    char one[SERVER_TEXT_MAX];
    const char *wrong = list == NULL ? "it is NULL" : NULL;
    servers->n = 0;
    if (list != NULL && strstr(list, TOKEN_KEY_MARK) != NULL) /* DNS would get the key as a name */
        return "it is a token, which belongs in GRADFOLD_TOKEN";
    for (const char *at = list; wrong == NULL && at != NULL;) {
        at += strspn(at, " ");
        size_t n = strcspn(at, ",");
        if (n < sizeof one) {
            memcpy(one, at, n);
            one[n] = '\0';
        }
        wrong = n < sizeof one ? servers_add(servers, one) : "it is too long";
        at = at[n] == ',' ? at + n + 1 : NULL;
    }
    return wrong;
}

/* -- The server of a part ---------------------------------------------------------------------- */

size_t server_of_part(const char *job, uint32_t number, size_t n)
{
    uint32_t hash = 0x811c9dc5; /* FNV-1a */
    for (; *job != '\0'; job++)
        hash = (hash ^ (uint8_t)*job) * 0x01000193;
    return ((uint64_t)hash + number) % n;
}
