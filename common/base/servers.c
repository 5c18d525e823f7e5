#include "base/servers.h"

#include <stdint.h>
#include <stdio.h>
#include <string.h>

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
