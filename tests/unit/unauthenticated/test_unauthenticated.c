/* Which addresses of strangers count as one owner. */
#include <arpa/inet.h>
#include <setjmp.h>
#include <stdarg.h>
#include <stddef.h>
#include <stdint.h>

#include <cmocka.h>

#include "unauthenticated/unauthenticated.h"

static struct unauthenticated_owner *owner_of(struct unauthenticated *set, const char *text)
{
    struct sockaddr_in6 address = {.sin6_family = AF_INET6};
    assert_int_equal(inet_pton(AF_INET6, text, &address.sin6_addr), 1);
    return unauthenticated_address(set, (const struct sockaddr *)&address);
}

static void all_networks_of_a_site_are_one_owner(void **state)
{
    static struct unauthenticated set;
    struct unauthenticated_place place = {0};
    (void)state;
    struct unauthenticated_owner *owner = owner_of(&set, "2001:db8:1::1");
    unauthenticated_enter(&set, owner, &place);
    assert_ptr_equal(owner_of(&set, "2001:db8:1:ff01::2"), owner);
    assert_ptr_not_equal(owner_of(&set, "2001:db8:2::1"), owner);
    unauthenticated_leave(&place);
}

int main(void)
{
    const struct CMUnitTest tests[] = {cmocka_unit_test(all_networks_of_a_site_are_one_owner)};
    return cmocka_run_group_tests(tests, NULL, NULL);
}
