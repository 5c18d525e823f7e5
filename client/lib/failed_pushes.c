#include "lib/failed_pushes.h"

#include <stdlib.h>

#include "lib/push.h"

enum {
    PASSED_MAX = 256 /* failed pushes that are kept although the program has moved on */
};

struct failed_push {
    struct list entry;      /* in client.failed_pushes, the oldest first */
    atomic_uint references; /* the handle's, and the operation's until the program has the error */
    struct push_identity identity;
    uint64_t content; /* push_hash_content() */
    uint64_t job_id;  /* 0: the handle did not know the job yet */
    uint64_t round;
    uint32_t worker;
    atomic_bool is_silent;      /* only the pull has failed, and the program does not know that */
    bool is_passed;             /* the next push of the worker was a different one */
    struct job_address address; /* the texts lie behind this structure */
};

static struct failed_push *failed_push_in(struct list *entry)
{
    return list_entry(entry, struct failed_push, entry);
}

void failed_push_release(struct failed_push *failed)
{
    if (failed != nullptr && atomic_fetch_sub(&failed->references, 1) == 1)
        free(failed);
}

void failed_push_note_seen(struct failed_push *failed)
{
    if (failed != nullptr)
        atomic_store(&failed->is_silent, false);
    failed_push_release(failed);
}

static void failed_push_forget(struct failed_push *failed)
{
    list_remove(&failed->entry);
    failed_push_release(failed);
}

static bool is_of_same_worker(const struct failed_push *failed, const struct request *push)
{
    const uint64_t job_id = push_job_id(push);
    return failed->worker == push_message(push)->worker &&
           job_addresses_are_equal(failed->address, push_address(push)) &&
           (failed->job_id == 0 || job_id == 0 || failed->job_id == job_id);
}

/* NULL: the push repeats no failed one. */
static struct failed_push *find_repeated(gf_client *client, const struct request *push)
{
    const Gradfold__V1__Push *message = push_message(push);
    const bool is_drawn = push_has_drawn_sequence(push);
    uint64_t content = 0;
    list_each (entry, &client->failed_pushes) {
        struct failed_push *failed = failed_push_in(entry);
        if (!is_of_same_worker(failed, push) || failed->round != message->round)
            continue;
        if (!is_drawn && failed->identity.sequence == message->sequence)
            return failed;
        if (!is_drawn || failed->is_passed || atomic_load(&failed->is_silent))
            continue;
        if (content == 0)
            content = push_hash_content(push);
        if (failed->content == content)
            return failed;
    }
    return NULL;
}

/* The server itself refuses a late push to a numbered round, so only the others are kept. */
static void pass_over(gf_client *client, const struct request *push)
{
    size_t n_passed = 0;
    for (struct list *entry = client->failed_pushes.prev; entry != &client->failed_pushes;) {
        struct failed_push *failed = failed_push_in(entry);
        entry = entry->prev;
        if (is_of_same_worker(failed, push) && atomic_load(&failed->references) == 1)
            failed->is_passed = true;
        if (!failed->is_passed)
            continue;
        if (failed->round == GF_OPEN_ROUND && n_passed < PASSED_MAX)
            n_passed++;
        else
            failed_push_forget(failed);
    }
}

void failed_pushes_match(gf_client *client, struct request *push)
{
    struct failed_push *failed = find_repeated(client, push);
    if (failed == NULL) {
        pass_over(client, push);
        return;
    }
    push_repeat(push, failed->identity);
    failed_push_forget(failed);
}

struct failed_push *failed_pushes_add(gf_client *client, const struct request *push, bool is_silent)
{
    const Gradfold__V1__Push *message = push_message(push);
    const struct job_address address = push_address(push);
    struct failed_push *failed = malloc(sizeof *failed + job_address_text_bytes(address));
    if (failed == nullptr)
        return nullptr;
    *failed = (struct failed_push){.references = 2,
                                   .identity = push_identity(push),
                                   .content = push_hash_content(push),
                                   .job_id = push_job_id(push),
                                   .round = message->round,
                                   .worker = message->worker,
                                   .is_silent = is_silent,
                                   .address = job_address_copy(address, (char *)(failed + 1))};
    list_append(&client->failed_pushes, &failed->entry);
    return failed;
}

void failed_pushes_free(gf_client *client)
{
    list_each (entry, &client->failed_pushes)
        failed_push_forget(failed_push_in(entry));
}
