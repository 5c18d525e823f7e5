#include "base/claim.h"

#include <string.h>

bool claim_read(const void *value, size_t bytes, struct claim *claim)
{
    if (bytes != sizeof *claim)
        return false;
    memcpy(claim, value, bytes);
    claim->name[sizeof claim->name - 1] = '\0';
    for (char *c = claim->name; *c != '\0'; c++)
        if (*c <= ' ' || *c > '~' || *c == '"' || *c == '\\')
            *c = '?';
    return true;
}
