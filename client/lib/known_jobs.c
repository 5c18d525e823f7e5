#include "lib/known_jobs.h"

#include <stdlib.h>
#include <string.h>

#include "lib/client.h"
#include "lib/spread_job.h"
#include "link/clock.h"
#include "link/report.h"
#include "link/request_queue.h"

enum {
    /* Most remembered parts; beyond that, the least recently used one is forgotten. */
    KNOWN_MAX = 16384,
    ANSWER_WAIT_MS = 250, /* how long gf_job_create() waits for the other servers */
    QUESTION_MS = 10000   /* how long the answers of the other servers are still accepted */
};

struct known_job {
    struct list entry;
    struct job_address address; /* the texts lie behind this structure */
    uint64_t id;                /* id of the part; 0: unknown */
    const struct link *also_on; /* another server that has the part; NULL: none was found */
    struct own_rounds own;
    struct spread_job *spread; /* of the first share; NULL: the part is none */
};

static const char *part_name(struct job_address address)
{
    return address.part != NULL ? address.part : "";
}

size_t job_address_text_bytes(struct job_address address)
{
    return strlen(address.job) + strlen(part_name(address)) + 2;
}

struct job_address job_address_copy(struct job_address address, char *room)
{
    char *part = stpcpy(room, address.job) + 1;
    memcpy(part, part_name(address), strlen(part_name(address)) + 1);
    return (struct job_address){address.link, room, part};
}

bool job_addresses_are_equal(struct job_address a, struct job_address b)
{
    return a.link == b.link && strcmp(a.job, b.job) == 0 && strcmp(part_name(a), part_name(b)) == 0;
}

static void known_job_free(struct known_jobs *jobs, struct known_job *known)
{
    list_remove(&known->entry);
    jobs->n--;
    spread_job_release(known->spread);
    free(known);
}

static struct known_job *known_job_find(struct known_jobs *jobs, struct job_address address)
{
    list_each (entry, &jobs->list) {
        struct known_job *known = list_entry(entry, struct known_job, entry);
        if (!job_addresses_are_equal(known->address, address))
            continue;
        list_remove(entry);
        list_append(jobs->list.next, entry);
        return known;
    }
    return NULL;
}

/* Finds the part, or adds it. NULL: there is no memory. */
static struct known_job *known_job_need(struct known_jobs *jobs, struct job_address address)
{
    struct known_job *known = known_job_find(jobs, address);
    if (known != NULL ||
        (known = calloc(1, sizeof *known + job_address_text_bytes(address))) == NULL)
        return known;
    known->address = job_address_copy(address, (char *)(known + 1));
    if (jobs->n == KNOWN_MAX)
        known_job_free(jobs, list_entry(jobs->list.prev, struct known_job, entry));
    list_append(jobs->list.next, &known->entry);
    jobs->n++;
    return known;
}

gf_code job_refuse_second_copy(struct job_address address, const struct link *other,
                               gf_error *error)
{
    return report(error, GF_ALREADY_EXISTS,
                  "cannot use job '%.80s' on %.60s: %.60s has it. Its workers have different lists "
                  "of servers. Give all the same list, in the same order. If both servers have the "
                  "job, save each copy with `gradfoldctl export --server ADDRESS JOB FILE`, and "
                  "then delete the unwanted one",
                  address.job, address.link->text, other->text);
}

/* known: NULL is allowed. */
static gf_code known_job_check(const struct known_job *known, gf_error *error)
{
    if (known == NULL || known->also_on == NULL)
        return GF_OK;
    return job_refuse_second_copy(known->address, known->also_on, error);
}

gf_code known_jobs_id(gf_client *client, struct job_address address, uint64_t *id, gf_error *error)
{
    pthread_mutex_lock(&client->lock);
    const struct known_job *known = known_job_find(&client->known_jobs, address);
    *id = known != NULL ? known->id : 0;
    const gf_code code = known_job_check(known, error);
    pthread_mutex_unlock(&client->lock);
    return code;
}

void known_jobs_learn(gf_client *client, struct job_address address, uint64_t id, bool replaces)
{
    struct known_job *known = known_job_need(&client->known_jobs, address);
    if (known == NULL || (!replaces && known->id != 0))
        return;
    if (known->id != 0 && known->id != id) { /* the pushes were for a deleted job */
        known->own = (struct own_rounds){0};
        spread_job_release(known->spread);
        known->spread = NULL;
    }
    known->id = id;
}

void known_jobs_learn_spread(gf_client *client, struct spread_job *job)
{
    struct job_address address = {.job = job->name};
    for (uint32_t share = job->layout.n_shares; share-- > 0;) {
        address.link = spread_link(client, job->name, share);
        known_jobs_learn(client, address, job->ids[share], true);
    }
    struct known_job *first = known_job_find(&client->known_jobs, address);
    if (first == NULL)
        return;
    if (first->spread != NULL && memcmp(first->spread->ids, job->ids, sizeof job->ids) == 0)
        return; /* it remembers the handle's pushes */
    spread_job_release(first->spread);
    atomic_fetch_add(&job->references, 1);
    first->spread = job;
    atomic_store(&client->known_jobs.has_spread, true);
}

struct spread_job *known_jobs_spread(gf_client *client, const char *job, const gf_part *part)
{
    if (job == NULL)
        return NULL;
    pthread_mutex_lock(&client->lock);
    const struct known_job *known =
        known_job_find(&client->known_jobs, client_job_address(client, job, part));
    struct spread_job *spread = known != NULL ? known->spread : NULL;
    if (spread != NULL)
        atomic_fetch_add(&spread->references, 1);
    pthread_mutex_unlock(&client->lock);
    return spread;
}

struct own_rounds *known_jobs_own_rounds(gf_client *client, struct job_address address, bool adds)
{
    struct known_jobs *jobs = &client->known_jobs;
    struct known_job *known = adds ? known_job_need(jobs, address) : known_job_find(jobs, address);
    return known != NULL ? &known->own : NULL;
}

void known_jobs_forget(gf_client *client, const char *job, const char *part)
{
    list_each (entry, &client->known_jobs.list) {
        struct known_job *known = list_entry(entry, struct known_job, entry);
        if ((job == NULL || strcmp(known->address.job, job) == 0) &&
            (part == NULL || strcmp(known->address.part, part) == 0))
            known_job_free(&client->known_jobs, known);
    }
}

/* -- Asking the other servers ------------------------------------------------------------------ */

/* A request for the parts of a job. It frees itself, because no call may be waiting for it. */
struct question {
    struct request request;
    gf_client *client;
    struct job_address address; /* the texts lie behind this structure */
    uint32_t number;
};

/* A part with the same name and a different number lies on another server by design. */
bool parts_include(const Gradfold__V1__ListJobsResult *parts, struct job_address address,
                   uint32_t number)
{
    for (size_t i = 0; i < parts->n_jobs && i < parts->n_numbers; i++)
        if (parts->numbers[i] == number && strcmp(parts->jobs[i], part_name(address)) == 0)
            return true;
    return false;
}

static gf_code question_accept(struct link *link, struct request *request,
                               const Gradfold__V1__Response *response, gf_error *error)
{
    const struct question *question = (struct question *)request;
    struct known_job *known = known_job_find(&question->client->known_jobs, question->address);
    (void)error;
    if (known != NULL && parts_include(response->list_jobs, question->address, question->number))
        known->also_on = link;
    return GF_OK;
}

static const struct request_kind question_kind = {
    .what = "list jobs",
    .result = GRADFOLD__V1__RESPONSE__RESULT_LIST_JOBS,
    .accept = question_accept,
};

static void question_ended(struct request *request)
{
    gf_client *client = ((struct question *)request)->client;
    client->known_jobs.questions[request->link - client->links]--;
    client->driver.news = true;
    request_free(request);
}

static gf_code question_submit(gf_client *client, struct link *link, struct job_address address,
                               uint32_t number, gf_error *error)
{
    Gradfold__V1__ListJobs list = GRADFOLD__V1__LIST_JOBS__INIT;
    struct question *question = calloc(1, sizeof *question + job_address_text_bytes(address));
    if (question == NULL)
        return report(error, GF_CLIENT_NO_MEMORY, "no memory for a request");
    question->request.kind = &question_kind;
    question->request.ended = question_ended;
    question->client = client;
    question->address = job_address_copy(address, (char *)(question + 1));
    question->number = number;
    list.job = (char *)(uintptr_t)address.job;
    request_begin(link, &question->request, QUESTION_MS);
    const gf_code code =
        request_pack(&question->request, REQUEST(list_jobs, LIST_JOBS, &list), error);
    if (code != GF_OK) {
        request_free(&question->request);
        return code;
    }
    client->known_jobs.questions[link - client->links]++;
    request_submit(&question->request);
    return GF_OK;
}

struct awaited {
    const gf_client *client;
    bool servers[SERVERS_MAX]; /* true for each server whose answer is worth waiting for */
};

static bool awaited_have_answered(const void *what)
{
    const struct awaited *awaited = what;
    const gf_client *client = awaited->client;
    for (size_t i = 0; i < client->n_links; i++)
        if (awaited->servers[i] && client->known_jobs.questions[i] > 0 &&
            client->links[i].last_error.code == GF_OK)
            return false;
    return true;
}

gf_code known_jobs_ask_others(gf_client *client, struct job_address address, uint32_t number,
                              gf_error *error)
{
    struct awaited awaited = {.client = client};
    gf_code code = GF_OK;
    if (client->n_links == 1 || address.job[0] == '\0')
        return GF_OK;
    pthread_mutex_lock(&client->lock);
    struct known_job *known = known_job_need(&client->known_jobs, address);
    if (known != NULL)
        known->also_on = NULL;
    for (size_t i = 0; i < client->n_links && code == GF_OK; i++) {
        if (&client->links[i] == address.link)
            continue;
        awaited.servers[i] = client->known_jobs.questions[i] == 0;
        code = question_submit(client, &client->links[i], address, number, error);
    }
    event_loop_until(client, awaited_have_answered, &awaited, clock_now_ms() + ANSWER_WAIT_MS);
    if (code == GF_OK)
        code = known_job_check(known_job_find(&client->known_jobs, address), error);
    pthread_mutex_unlock(&client->lock);
    return code;
}
