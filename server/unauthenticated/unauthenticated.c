#include "unauthenticated/unauthenticated.h"

#include <netinet/in.h>
#include <string.h>
#include <xxhash.h>

enum {
    ENTRIES_TRIED = 16,
    SITE_BYTES = 6
};

struct unauthenticated_owner *unauthenticated_owner(struct unauthenticated *set, const void *name,
                                                    size_t bytes)
{
    const uint64_t key = XXH3_64bits_withSeed(name, bytes, set->seed);
    struct unauthenticated_owner *unused = NULL;
    for (uint64_t i = 0; i < ENTRIES_TRIED; i++) {
        struct unauthenticated_owner *owner = &set->owners[(key + i) % UNAUTHENTICATED_OWNERS];
        if (owner->n > 0 && owner->key == key)
            return owner;
        if (owner->n == 0 && unused == NULL)
            unused = owner;
    }
    if (unused == NULL)
        return &set->owners[key % UNAUTHENTICATED_OWNERS];
    unused->key = key;
    return unused;
}

struct unauthenticated_owner *unauthenticated_address(struct unauthenticated *set,
                                                      const struct sockaddr *address)
{
    uint64_t key = 0;
    const char *bytes = (const char *)address;
    if (address->sa_family == AF_INET6)
        memcpy(&key, bytes + offsetof(struct sockaddr_in6, sin6_addr), SITE_BYTES);
    else
        memcpy(&key, bytes + offsetof(struct sockaddr_in, sin_addr), sizeof(struct in_addr));
    return unauthenticated_owner(set, &key, sizeof key);
}

/* When the owner's oldest connection came. */
static uint64_t oldest_number(const struct unauthenticated_owner *owner)
{
    return list_entry(owner->places.next, struct unauthenticated_place, link)->number;
}

struct unauthenticated_owner *unauthenticated_most(struct unauthenticated *set, unsigned spared)
{
    struct unauthenticated_owner *most = NULL;
    for (size_t i = 0; i < UNAUTHENTICATED_OWNERS; i++) {
        struct unauthenticated_owner *owner = &set->owners[i];
        if (owner->n == 0 || set->entered - oldest_number(owner) <= spared)
            continue;
        if (most == NULL || owner->n > most->n ||
            (owner->n == most->n && oldest_number(owner) < oldest_number(most)))
            most = owner;
    }
    return most;
}

void unauthenticated_enter(struct unauthenticated *set, struct unauthenticated_owner *owner,
                           struct unauthenticated_place *place)
{
    if (owner->n == 0)
        list_init(&owner->places);
    list_append(&owner->places, &place->link);
    place->number = set->entered++;
    place->set = set;
    place->owner = owner;
    owner->n++;
    set->n++;
}

void unauthenticated_leave(struct unauthenticated_place *place)
{
    if (place->set == NULL)
        return;
    list_remove(&place->link);
    place->owner->n--;
    place->set->n--;
    place->set = NULL;
}
