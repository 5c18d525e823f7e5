#include "member_list.h"

#include <string.h>

#include "base/servers.h"

enum {
    ABSENT_SHOWN = 3,
    WORKING_SHOWN = 8 /* more members that need no remark share one line */
};

static bool has_flag(const json_t *member, const char *key)
{
    return json_is_true(json_object_get(member, key));
}

/* -- Which servers are asked -- */

/* Adds the members of one answer to `by_id`. What a member says about itself replaces what others
 * say. sources: gets the index of the server for each id. */
static void collect_members(json_t *by_id, json_t *sources, const json_t *answer, size_t server)
{
    size_t i;
    json_t *member;
    json_array_foreach(json_object_get(answer, "members"), i, member)
    {
        const char *id = member_text(member, "id");
        if (json_object_get(by_id, id) != NULL && !has_flag(member, "this_machine"))
            continue;
        json_object_set(by_id, id, member);
        json_object_set_new(sources, id, json_integer((json_int_t)server));
    }
}

json_t *member_list_follow(struct http_clients *http, json_t *const answers[static SERVERS_MAX])
{
    json_auto_t *by_id = json_object();
    json_auto_t *sources = json_object();
    json_t *members = json_array();
    const char *id;
    json_t *member;
    for (size_t i = 0; i < http->n; i++) {
        if (http->one[i].is_member && json_object_size(by_id) > 0)
            break;
        collect_members(by_id, sources, answers[i], i);
    }
    if (json_object_size(by_id) == 0) /* the known members may answer again */
        return members;
    for (size_t i = 0; i < http->n; i++)
        http->one[i].is_gone = http->one[i].is_member;
    json_object_foreach(by_id, id, member)
    {
        const struct http_client *source = &http->one[member_integer(sources, id)];
        const bool is_users_server = has_flag(member, "this_machine") && !source->is_member;
        if (source->is_member || !address_is_local(source->address))
            json_object_set_new(member, "this_machine", json_false());
        if (!is_users_server && has_flag(member, "present") && has_flag(member, "reached"))
            http_clients_add_member(http, source, member_text(member, "address"));
        json_array_append(members, member);
    }
    return members;
}

void member_list_note_errors(json_t *members, const struct http_clients *http)
{
    for (const struct http_client *server = http->one; server < http->one + http->n; server++) {
        size_t i;
        json_t *member;
        if (!server->is_member || server->is_gone || server->error[0] == '\0')
            continue;
        json_array_foreach(members, i, member)
        {
            const bool is_asked = has_flag(member, "present") && has_flag(member, "reached");
            if (is_asked && strcmp(member_text(member, "address"), server->address) == 0)
                json_object_set_new(member, "error", json_string(server->error));
        }
    }
}

/* -- The table. memberText() in dashboard.js has the same words. -- */

static void print_member(FILE *out, const json_t *member, int width)
{
    const char *stage = member_text(member, "stage");
    fprintf(out, "%-*s  ", width, member_text(member, "address"));
    if (!has_flag(member, "present")) {
        fprintf(out, "left or lost %s ago\n", member_ms(member, "silent_ms").text);
        return;
    }
    fputs(strcmp(stage, "waiting") == 0 ? "waiting for members" : stage, out);
    if (has_flag(member, "this_machine"))
        fputs(" (this machine)", out);
    else if (!has_flag(member, "reached"))
        fputs(", only as a worker: its server cannot be reached from here", out);
    else if (json_object_get(member, "error") != NULL)
        fputs(", but its server has not answered", out);
    fputc('\n', out);
}

/* The number of absent members that come before members[at]: the last to go is the first. */
static size_t rank_among_absent(const json_t *members, size_t at)
{
    const long long silent_ms = member_integer(json_array_get(members, at), "silent_ms");
    size_t rank = 0;
    for (size_t i = 0; i < json_array_size(members); i++) {
        const json_t *other = json_array_get(members, i);
        const long long other_ms = member_integer(other, "silent_ms");
        const bool is_before = other_ms < silent_ms || (other_ms == silent_ms && i < at);
        rank += !has_flag(other, "present") && is_before;
    }
    return rank;
}

static bool needs_no_remark(const json_t *member)
{
    const bool works = strcmp(member_text(member, "stage"), "working") == 0;
    const bool answers = has_flag(member, "reached") && json_object_get(member, "error") == NULL;
    return works && answers && !has_flag(member, "this_machine");
}

void member_list_print(FILE *out, const json_t *members)
{
    int width = (int)strlen("MEMBER");
    size_t n_absent = 0, n_working = 0;
    size_t i;
    json_t *member;
    if (json_array_size(members) == 0)
        return;
    json_array_foreach(members, i, member)
    {
        const int n = (int)strlen(member_text(member, "address"));
        width = n > width ? n : width;
        n_working += needs_no_remark(member);
    }
    fprintf(out, "\n%-*s  STATE\n", width, "MEMBER");
    json_array_foreach(members, i, member)
    {
        if (!has_flag(member, "present"))
            n_absent++;
        else if (n_working <= WORKING_SHOWN || !needs_no_remark(member))
            print_member(out, member, width);
    }
    if (n_working > WORKING_SHOWN)
        fprintf(out, "... and %zu more that are working. --json lists them\n", n_working);
    json_array_foreach(members, i, member)
    {
        if (!has_flag(member, "present") && rank_among_absent(members, i) < ABSENT_SHOWN)
            print_member(out, member, width);
    }
    if (n_absent > ABSENT_SHOWN)
        fprintf(out, "... and %zu more that left or were lost\n", n_absent - ABSENT_SHOWN);
    if (json_array_size(members) >= MEMBERS_MAX)
        fprintf(out, "This list may be incomplete, because a machine knows at most %d members\n",
                MEMBERS_MAX);
}
