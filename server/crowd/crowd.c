#include "crowd/crowd.h"

#include <netinet/in.h>
#include <string.h>
#include <xxhash.h>

enum {
    ENTRIES_TRIED = 16,
    SITE_BYTES = 6
};

struct crowd_owner *crowd_owner(struct crowd *crowd, const void *name, size_t bytes)
{
    const uint64_t key = XXH3_64bits_withSeed(name, bytes, crowd->seed);
    struct crowd_owner *unused = NULL;
    for (uint64_t i = 0; i < ENTRIES_TRIED; i++) {
        struct crowd_owner *owner = &crowd->owners[(key + i) % CROWD_OWNERS];
        if (owner->n > 0 && owner->key == key)
            return owner;
        if (owner->n == 0 && unused == NULL)
            unused = owner;
    }
    if (unused == NULL)
        return &crowd->owners[key % CROWD_OWNERS];
    unused->key = key;
    return unused;
}

struct crowd_owner *crowd_address(struct crowd *crowd, const struct sockaddr *address)
{
    uint64_t key = 0;
    const char *bytes = (const char *)address;
    if (address->sa_family == AF_INET6)
        memcpy(&key, bytes + offsetof(struct sockaddr_in6, sin6_addr), SITE_BYTES);
    else
        memcpy(&key, bytes + offsetof(struct sockaddr_in, sin_addr), sizeof(struct in_addr));
    return crowd_owner(crowd, &key, sizeof key);
}

/* When the owner's oldest connection came. */
static uint64_t oldest_number(const struct crowd_owner *owner)
{
    return list_entry(owner->places.next, struct crowd_place, link)->number;
}

struct crowd_owner *crowd_most(struct crowd *crowd, unsigned spared)
{
    struct crowd_owner *most = NULL;
    for (size_t i = 0; i < CROWD_OWNERS; i++) {
        struct crowd_owner *owner = &crowd->owners[i];
        if (owner->n == 0 || crowd->entered - oldest_number(owner) <= spared)
            continue;
        if (most == NULL || owner->n > most->n ||
            (owner->n == most->n && oldest_number(owner) < oldest_number(most)))
            most = owner;
    }
    return most;
}

void crowd_enter(struct crowd *crowd, struct crowd_owner *owner, struct crowd_place *place)
{
    if (owner->n == 0)
        list_init(&owner->places);
    list_append(&owner->places, &place->link);
    place->number = crowd->entered++;
    place->crowd = crowd;
    place->owner = owner;
    owner->n++;
    crowd->n++;
}

void crowd_leave(struct crowd_place *place)
{
    if (place->crowd == NULL)
        return;
    list_remove(&place->link);
    place->owner->n--;
    place->crowd->n--;
    place->crowd = NULL;
}
