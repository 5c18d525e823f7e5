#include "lib/new_model.h"

#include <arpa/inet.h>

#include "lib/all_addresses.h"
#include "lib/call.h"
#include "link/report.h"

static bool is_host_name(const struct address *address)
{
    struct in6_addr ip;
    return address->path[0] == '\0' && inet_pton(AF_INET, address->host, &ip) != 1 &&
           inet_pton(AF_INET6, address->host, &ip) != 1;
}

static gf_code ask_for_parts(gf_client *client, struct link *link, const char *job,
                             uint32_t timeout_ms, gf_op **op, gf_error *error)
{
    Gradfold__V1__ListJobs list = GRADFOLD__V1__LIST_JOBS__INIT;
    list.job = (char *)(uintptr_t)job;
    return call_submit(client, link, REQUEST(list_jobs, LIST_JOBS, &list), timeout_ms, op, error);
}

/* Frees the operation. */
static gf_code await_parts(gf_op **op, struct job_address address, uint32_t number, bool *has_part,
                           gf_error *error)
{
    const gf_code code = gf_op_wait(*op, error);
    *has_part = code == GF_OK && parts_include(call_response(*op)->list_jobs, address, number);
    gf_op_free(*op);
    *op = NULL;
    return code;
}

/* Takes the answers as they come, so that a silent server does not hide one that has the part. */
static gf_code check_other_servers(gf_client *client, struct job_address address, uint32_t number,
                                   uint32_t timeout_ms, gf_error *error)
{
    gf_op *ops[SERVERS_MAX] = {NULL};
    gf_code code = GF_OK;
    for (size_t i = 0; i < client->n_links && code == GF_OK; i++)
        if (&client->links[i] != address.link)
            code =
                ask_for_parts(client, &client->links[i], address.job, timeout_ms, &ops[i], error);
    for (size_t left = client->n_links - 1; left > 0 && code == GF_OK; left--) {
        size_t i;
        bool has_part;
        gf_error reason;
        code = gf_op_wait_any(ops, client->n_links, &i, error);
        if (code != GF_OK)
            break;
        code = await_parts(&ops[i], address, number, &has_part, &reason);
        if (has_part)
            code = job_refuse_second_copy(address, &client->links[i], error);
        else if (code != GF_OK)
            report(error, code,
                   "cannot create job '%.80s': %.60s may have it already, and a second copy would "
                   "train a different model. A new job with weights or a quorum needs an answer "
                   "from each server of the list: %.190s",
                   address.job, client->links[i].text, reason.message);
    }
    for (size_t i = 0; i < client->n_links; i++)
        gf_op_free(ops[i]);
    return code;
}

gf_code new_model_check(gf_client *client, struct job_address address, uint32_t number,
                        uint32_t timeout_ms, gf_error *error)
{
    gf_op *op = NULL;
    gf_error reason;
    bool exists = false;
    if (client->n_links == 1 && !is_host_name(&address.link->address))
        return GF_OK;
    gf_code code = ask_for_parts(client, address.link, address.job, timeout_ms, &op, &reason);
    if (code == GF_OK)
        code = await_parts(&op, address, number, &exists, &reason);
    if (exists)
        return GF_OK;
    if (code == GF_OK) {
        code = check_other_servers(client, address, number, timeout_ms, error);
        if (code != GF_OK)
            return code;
        code = client_check_names(client, timeout_ms, &reason);
    }
    if (code != GF_OK)
        report(error, code, "cannot create job '%.80s': %.400s", address.job, reason.message);
    return code;
}
