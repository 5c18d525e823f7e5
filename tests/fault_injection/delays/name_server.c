/* For LD_PRELOAD: the name servers.test has the addresses in the file $GRADFOLD_TEST_ADDRESSES. */
#include <dlfcn.h>
#include <netdb.h>
#include <stdio.h>
#include <stdlib.h>
#include <string.h>

int getaddrinfo(const char *name, const char *port, const struct addrinfo *hints,
                struct addrinfo **list)
{
    __typeof__(getaddrinfo) *real = dlsym(RTLD_NEXT, "getaddrinfo");
    if (name == NULL || strcmp(name, "servers.test") != 0 ||
        (hints != NULL && (hints->ai_flags & AI_NUMERICHOST) != 0))
        return real(name, port, hints, list);
    FILE *records = fopen(getenv("GRADFOLD_TEST_ADDRESSES"), "r");
    struct addrinfo **end = list;
    char ip[64];
    if (records == NULL)
        return EAI_NONAME;
    while (fscanf(records, "%63s", ip) == 1 && real(ip, port, hints, end) == 0)
        while (*end != NULL)
            end = &(*end)->ai_next;
    fclose(records);
    return end == list ? EAI_NONAME : 0;
}
