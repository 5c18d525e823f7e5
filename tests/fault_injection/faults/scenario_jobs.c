/* Scenarios: starting the server, connecting, and requests about jobs. */
#include <stdio.h>
#include <string.h>

#include "gradfold/communicator.h"
#include "plan.h"
#include "scenario.h"

static const struct model small = {.name = "job", .n_nodes = 3, .elements = 16, .world = 2};
static const struct model many = {
    .name = "job", .n_nodes = 600, .elements = 16, .world = 1, .named = true};

static void connected(struct rig *rig)
{
    rig_connect(rig, 0, NULL);
}

static void created(struct rig *rig)
{
    rig_connect(rig, 0, NULL);
    rig_create(rig, 0, &small);
}

/* -- Starting -- */

static void with_admin(struct rig *rig)
{
    rig->options.serves_http = rig->options.has_admin = true;
}

static void with_two_listeners(struct rig *rig)
{
    rig->options.n_listen = 2;
    rig->options.listen[1] = rig->options.listen[0];
}

static void with_port_file(struct rig *rig)
{
    with_admin(rig);
    snprintf(rig->options.port_file, sizeof rig->options.port_file, "/dev/shm/gradfold-sweep-%d",
             (int)uv_os_getpid());
}

static void start(struct rig *rig)
{
    rig_serve(rig);
    if (rig->options.port_file[0] != '\0')
        remove(rig->options.port_file);
}

/* -- Connecting -- */

static void connect_by_number(struct rig *rig)
{
    rig_connect(rig, 0, NULL);
}

static void connect_by_name(struct rig *rig)
{
    rig_connect(rig, 0, "localhost");
}

static void ping(struct rig *rig)
{
    gf_server_info info;
    if (rig->client[0] != NULL)
        rig_check(rig, "ping", gf_ping(rig->client[0], rig->timeout_ms, &info, &rig->error), GF_OK);
}

/* -- Jobs -- */

static void create(struct rig *rig)
{
    rig_create(rig, 0, &small);
}

static void create_many_nodes(struct rig *rig)
{
    rig_create(rig, 0, &many);
}

static void create_again(struct rig *rig)
{
    rig_create(rig, 0, &small);
    const gf_job_args spec = {
        .size = sizeof spec, .name = "job", .world_size = 2, .timeout_ms = rig->timeout_ms};
    const gf_code code = gf_job_create(rig->client[0], &spec, NULL, &rig->error);
    if (code != GF_OK || rig->strict) /* the first request was refused if this one is OK */
        rig_check(rig, "create another", code, GF_ALREADY_EXISTS);
}

static void describe(struct rig *rig)
{
    gf_job *job;
    gf_code code = gf_job_describe(rig->client[0], "job", NULL, rig->timeout_ms, &job, &rig->error);
    rig_check(rig, "describe", code, GF_OK);
    if (code != GF_OK)
        return;
    if (job->n_nodes != rig->model.n_nodes || job->open_round != 0)
        rig_fail(rig, "the description is wrong");
    gf_job_free(job);
}

static void many_created(struct rig *rig)
{
    rig_connect(rig, 0, NULL);
    rig_create(rig, 0, &many);
}

static void twenty_created(struct rig *rig)
{
    static char names[20][16];
    struct model model = small;
    rig_connect(rig, 0, NULL);
    for (int i = 0; i < 20; i++) {
        snprintf(names[i], sizeof names[i], "job-%d", i);
        model.name = names[i];
        rig_create(rig, 0, &model);
    }
}

static void list(struct rig *rig)
{
    gf_job_names *names;
    gf_code code = gf_job_list(rig->client[0], rig->timeout_ms, &names, &rig->error);
    rig_check(rig, "list", code, GF_OK);
    if (code != GF_OK)
        return;
    if (names->n_names != 20)
        rig_fail(rig, "%zu names instead of 20", names->n_names);
    gf_job_names_free(names);
}

/* The job has a push and a waiting pull. The pull must end with NOT_FOUND. */
static void delete (struct rig *rig)
{
    gf_op *op = NULL;
    rig->deleted = true;
    rig_push(rig, 0, 0, 0, 1, false);
    gf_pull_args args = rig_pull_args(rig, 0, 0, 0, 3);
    gf_code code = gf_pull_submit(rig->client[0], &args, &op, &rig->error);
    rig_check(rig, "submit", code, GF_OK);
    if (code == GF_OK)
        rig_wait(rig, 1, 0);
    code = gf_job_delete(rig->client[0], "job", NULL, rig->timeout_ms, &rig->error);
    rig_check(rig, "delete", code, GF_OK);
    if (op != NULL && code == GF_OK)
        rig_check(rig, "the pull", gf_op_wait(op, &rig->error), GF_NOT_FOUND);
    gf_op_free(op);
}

/* -- Keys -- */

static void created_in_memory(struct rig *rig)
{
    struct model model = small;
    model.in_memory = true;
    rig_connect(rig, 0, NULL);
    rig_create(rig, 0, &model);
}

static void put_and_read(struct rig *rig)
{
    const gf_key_args args = {
        .size = sizeof args, .job = "job", .key = "left", .timeout_ms = rig->timeout_ms};
    gf_keys *keys = NULL;
    const gf_code code = gf_put(rig->client[0], &args, "7", true, &rig->error);
    rig_check(rig, "put", code, GF_OK);
    if (code == GF_OK)
        rig_check(rig, "read", gf_read(rig->client[0], &args, &keys, &rig->error), GF_OK);
    if (keys != NULL && (keys->n != 1 || strcmp(keys->list[0].value, "7") != 0))
        rig_fail(rig, "the read has not seen the put");
    gf_keys_free(keys);
}

const struct scenario job_scenarios[] = {
    {"start", NULL, NULL, start, true},
    {"start-admin", with_admin, NULL, start, true},
    {"start-two-listeners", with_two_listeners, NULL, start, true},
    {"start-port-file", with_port_file, NULL, start, true},
    {"connect", NULL, NULL, connect_by_number, false},
    {"connect-by-name", rig_listen_on_localhost, NULL, connect_by_name, false},
    {"ping", NULL, connected, ping, false},
    {"create", NULL, connected, create, false},
    {"create-many-nodes", NULL, connected, create_many_nodes, false},
    {"create-again", NULL, connected, create_again, false},
    {"describe", NULL, created, describe, false},
    {"describe-many-nodes", NULL, many_created, describe, false},
    {"list", NULL, twenty_created, list, false},
    {"delete", NULL, created, delete, false},
    {"put-and-read", NULL, created_in_memory, put_and_read, false},
};
const size_t n_job_scenarios = sizeof job_scenarios / sizeof *job_scenarios;
