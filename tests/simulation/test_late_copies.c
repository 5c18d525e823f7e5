/* Tests rounds/last_pushes.c. */
/* Simulates asynchronous training behind a proxy that delivers any copy of a push at any later
 * time. Clients share worker numbers, lose answers, time out and are replaced, and the server is
 * killed. Each client behaves as the library does. No push may count twice, and the server must
 * decide each repetition of a client's newest push while it has room for all clients. */
#include <setjmp.h>
#include <stdarg.h>
#include <stddef.h>
#include <stdint.h>
#include <stdlib.h>
#include <string.h>

#include <cmocka.h>

#include "core_rig.h"
#include "plan.h"

enum {
    HISTORIES = 300,
    EVENTS = 200,
    CLIENTS = 4,
    WORKERS = 2
};

struct copied_push {
    uint64_t client_id;
    struct push_offer offer;
    bool has_counted;
    bool is_given_up; /* its call has timed out, and the program has moved on */
};

struct async_client {
    uint64_t id;
    uint32_t worker;
    uint64_t begun_round;
    struct copied_push *unanswered; /* NULL: none */
};

struct history {
    struct rig rig;
    struct core_config config;
    struct part_spec spec;
    struct random random;
    struct async_client clients[CLIENTS];
    struct copied_push pushes[EVENTS];
    unsigned n_pushes, n_counted, n_undecided, n_duplicates;
    uint64_t clients_made;
};

static const uint64_t one[] = {1};
static const struct node_spec node = {
    .name = "w", .dtype = DTYPE_F32, .shape = one, .ndim = 1, .requires_grad = true};
static const struct contribution tensor = {0, DTYPE_F32, one, 1};

static void begin_history(struct history *h, uint64_t seed)
{
    memset(h, 0, sizeof *h);
    h->random.state = seed;
    h->config = rig_config();
    h->config.records = true;
    h->config.logged_bytes_min = 1 + random_below(&h->random, 1 << 20);
    h->spec = (struct part_spec){
        .job = "job", .name = "", .nodes = &node, .n_nodes = 1, .rules = rig_rules(WORKERS)};
    h->spec.rules.quorum = 1;
    h->spec.rules.holds_weights = true;
    h->spec.rules.retain_rounds = 1 + (uint32_t)random_below(&h->random, 3);
    assert_true(rig_init(&h->rig, &h->config));
    rig_create(&h->rig, 0, &h->spec);
    const struct push_offer zeros = {
        .job = "job", .part = "", .is_initial = true, .final = true, .weight = 1};
    rig_push(&h->rig, 0, &zeros, NULL);
    while (rig_last(&h->rig)->error.code == CODE_OK && h->rig.rounds_closed == 0)
        rig_advance(&h->rig, 1000); /* the store fails now and then */
}

/* The proxy delivers one copy, on a connection of its own. */
static const struct rig_reply *deliver(struct history *h, struct copied_push *push)
{
    const float body = 1;
    rig_lose(&h->rig, 1);
    rig_forget(&h->rig);
    h->rig.peers[1].client_id = push->client_id;
    rig_push(&h->rig, 1, &push->offer, &body);
    const struct rig_reply *reply = rig_last(&h->rig);
    assert_int_equal(reply->error.code, CODE_OK);
    if (reply->verdict == VERDICT_ACCEPTED) {
        assert_false(push->has_counted);
        push->has_counted = true;
        h->n_counted++;
    }
    assert_true(reply->verdict != VERDICT_DUPLICATE || push->has_counted);
    h->n_duplicates += reply->verdict == VERDICT_DUPLICATE;
    h->n_undecided += reply->verdict == 0;
    return reply;
}

static struct copied_push *new_push(struct history *h, const struct async_client *client)
{
    struct copied_push *push = &h->pushes[h->n_pushes++];
    *push = (struct copied_push){.client_id = client->id,
                                 .offer = {.job = "job",
                                           .part = "",
                                           .any_round = true,
                                           .has_earliest_round = true,
                                           .earliest_round = client->begun_round,
                                           .worker = client->worker,
                                           .sequence = h->n_pushes,
                                           .final = true,
                                           .weight = 1,
                                           .contributions = &tensor,
                                           .n_contributions = 1,
                                           .body_bytes = sizeof(float)}};
    return push;
}

/* True if an earlier push of the client may have counted in a round that the client does not know. */
static bool is_overtaken(const struct history *h, const struct copied_push *push)
{
    for (const struct copied_push *p = h->pushes; p < push; p++)
        if (p->client_id == push->client_id && p->is_given_up)
            return true;
    return false;
}

static void take_turn(struct history *h, struct async_client *client)
{
    if (client->unanswered == NULL)
        client->unanswered = new_push(h, client);
    struct copied_push *push = client->unanswered;
    if (random_below(&h->random, 4) == 0) /* the copy stays in the proxy */
        return;
    const struct rig_reply *reply = deliver(h, push);
    if (random_below(&h->random, 4) == 0) /* the answer is lost */
        return;
    assert_true(reply->verdict != 0 || is_overtaken(h, push));
    if (client->begun_round < reply->round)
        client->begun_round = reply->round;
    client->unanswered = NULL;
}

static void replace_client(struct history *h, struct async_client *client)
{
    *client = (struct async_client){.id = ++h->clients_made,
                                    .worker = (uint32_t)random_below(&h->random, WORKERS)};
}

static void play_history(struct history *h)
{
    for (unsigned i = 0; i < CLIENTS; i++)
        replace_client(h, &h->clients[i]);
    for (unsigned event = 0; event < EVENTS; event++) {
        struct async_client *client = &h->clients[random_below(&h->random, CLIENTS)];
        const uint64_t kind = random_below(&h->random, 40);
        if (kind == 0) {
            rig_restart(&h->rig, &h->config);
        } else if (kind == 1) {
            replace_client(h, client);
        } else if (kind == 2 && client->unanswered != NULL) {
            client->unanswered->is_given_up = true;
            client->unanswered = NULL;
        } else if (kind < 12 && h->n_pushes > 0) {
            deliver(h, &h->pushes[random_below(&h->random, h->n_pushes)]);
        } else {
            take_turn(h, client);
        }
    }
}

static float pull_weight(struct history *h)
{
    float weight;
    rig_forget(&h->rig);
    rig_pull(&h->rig, 2, &(struct pull_offer){.job = "job", .part = ""});
    assert_int_equal(rig_last(&h->rig)->error.code, CODE_OK);
    memcpy(&weight, rig_last(&h->rig)->sums, sizeof weight);
    return weight;
}

static void no_push_counts_twice(void **)
{
    static struct history h;
    unsigned n_undecided = 0, n_duplicates = 0;
    for (uint64_t seed = 1; seed <= HISTORIES; seed++) {
        begin_history(&h, seed);
        play_history(&h);
        assert_int_equal((unsigned)pull_weight(&h), h.n_counted);
        n_undecided += h.n_undecided;
        n_duplicates += h.n_duplicates;
        rig_free(&h.rig);
    }
    assert_true(n_undecided > 0 && n_duplicates > 0);
}

int main(void)
{
    const struct CMUnitTest tests[] = {cmocka_unit_test(no_push_counts_twice)};
    return cmocka_run_group_tests_name("late copies", tests, NULL, NULL);
}
