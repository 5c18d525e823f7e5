/* Tests rounds/pins.c, rounds/saved_rows.c, rounds/snapshots.c, requests/exports.c. */
/* Simulates a job with a table and a dense node, or with dense nodes alone. An export and the
 * snapshots of a slow store read it while rounds close, and the server is killed. Each piece of an
 * export must have the values of the version that it names, and no restart may lose a push. */
#include <setjmp.h>
#include <stdarg.h>
#include <stddef.h>
#include <stdint.h>
#include <stdlib.h>
#include <string.h>

#include <cmocka.h>

#include "core/rounds/pins.h"
#include "core/state.h"
#include "core_rig.h"
#include "plan.h"

enum {
    HISTORIES = 40,
    EVENTS = 1500,
    HEIGHT = 4000,
    WIDTH = 5, /* so that rows share cache lines */
    DENSE = 7,
    ELEMENTS = HEIGHT * WIDTH + DENSE,
    PUSHED_ROWS = 4,
    PIECE_ELEMENTS = 128, /* what the rig keeps of a reply */
    WORKER = 0,
    EXPORTER = 1,
    RIVAL = 2
};

struct change {
    int64_t ids[PUSHED_ROWS];
};

struct history {
    struct rig rig;
    struct core_config config;
    struct node_spec nodes[2];
    struct part_spec spec;
    struct random random;
    struct change changes[EVENTS]; /* change i makes version i + 1 */
    unsigned n_changes;
    uint64_t exported; /* elements that the export has */
    uint64_t version;  /* of the export */
    float expected[ELEMENTS];
    unsigned overtaken, waits, exports;
};

static const uint64_t table_shape[] = {HEIGHT, WIDTH}, dense_shape[] = {DENSE};
static const uint64_t ids_shape[] = {PUSHED_ROWS}, rows_shape[] = {PUSHED_ROWS, WIDTH};

static struct part *the_part(const struct history *h)
{
    return list_entry(h->rig.core->parts.next, struct part, link);
}

static bool has_table(const struct history *h)
{
    return h->nodes[0].rows > 0;
}

static void begin_history(struct history *h, uint64_t seed, bool with_table)
{
    memset(h, 0, sizeof *h);
    h->random.state = seed;
    h->config = rig_config();
    h->config.records = true;
    h->config.logged_bytes_min = 1 + random_below(&h->random, 4 << 20);
    h->nodes[0] = (struct node_spec){"t",
                                     DTYPE_F32,
                                     table_shape,
                                     2,
                                     .requires_grad = true,
                                     .rows = with_table ? PUSHED_ROWS : 0};
    h->nodes[1] = (struct node_spec){"d", DTYPE_F32, dense_shape, 1, .requires_grad = true};
    h->spec = (struct part_spec){
        .job = "job", .name = "", .nodes = h->nodes, .n_nodes = 2, .rules = rig_rules(1)};
    h->spec.rules.holds_weights = true;
    assert_true(rig_init(&h->rig, &h->config));
    rig_create(&h->rig, WORKER, &h->spec);
    const struct push_offer zeros = {
        .job = "job", .part = "", .is_initial = true, .final = true, .weight = 1};
    rig_push(&h->rig, WORKER, &zeros, nullptr);
    while (h->rig.rounds_closed == 0)
        rig_advance(&h->rig, 1000); /* the store fails now and then */
    h->rig.hold_pins = true;
}

/* Each push adds 1 to the dense node, and to its rows if there is a table. */
static void push(struct history *h)
{
    struct {
        int64_t ids[PUSHED_ROWS];
        float values[PUSHED_ROWS * WIDTH + DENSE];
    } body;
    for (size_t i = 0; i < PUSHED_ROWS; i++)
        body.ids[i] = h->changes[h->n_changes].ids[i] = (int64_t)random_below(&h->random, HEIGHT);
    for (size_t i = 0; i < PUSHED_ROWS * WIDTH + DENSE; i++)
        body.values[i] = 1;
    const struct contribution tensors[] = {{0, DTYPE_I64, ids_shape, 1},
                                           {0, DTYPE_F32, rows_shape, 2},
                                           {1, DTYPE_F32, dense_shape, 1}};
    const struct push_offer offer = {
        .job = "job",
        .part = "",
        .round = ++h->n_changes,
        .final = true,
        .weight = 1,
        .contributions = has_table(h) ? tensors : tensors + 2,
        .n_contributions = has_table(h) ? 3 : 1,
        .body_bytes = has_table(h) ? sizeof body.ids + sizeof body.values : DENSE * sizeof(float)};
    rig_forget(&h->rig);
    rig_push(&h->rig, WORKER, &offer, has_table(h) ? (void *)&body : body.values);
    assert_int_equal(rig_last(&h->rig)->error.code, CODE_OK);
}

static void expect_version(struct history *h, uint64_t version)
{
    h->version = version;
    for (size_t i = 0; i < ELEMENTS; i++)
        h->expected[i] = i < HEIGHT * WIDTH ? 0 : (float)version;
    for (uint64_t v = 0; v < version && has_table(h); v++)
        for (size_t i = 0; i < PUSHED_ROWS * WIDTH; i++)
            h->expected[(size_t)h->changes[v].ids[i / WIDTH] * WIDTH + i % WIDTH] += 1;
}

static const struct rig_reply *pull_piece(struct history *h, int peer, uint64_t first, uint64_t n)
{
    static const uint64_t both[] = {0, 1};
    const bool in_table = first < HEIGHT * WIDTH;
    const struct pull_offer ask = {
        .job = "job",
        .part = "",
        .nodes = both + !in_table,
        .n_nodes = in_table && first + n > HEIGHT * WIDTH ? 2 : 1,
        .piece = {true, first == 0, in_table ? first : first - HEIGHT * WIDTH, n}};
    rig_forget(&h->rig);
    rig_pull(&h->rig, peer, &ask);
    return rig_last(&h->rig);
}

static void export_piece(struct history *h)
{
    if (h->exported == 0 && the_part(h)->n_closing > 0)
        return; /* the first piece would wait */
    const uint64_t n = least(1 + random_below(&h->random, PIECE_ELEMENTS), ELEMENTS - h->exported);
    const struct rig_reply *reply = pull_piece(h, EXPORTER, h->exported, n);
    assert_int_equal(reply->error.code, CODE_OK);
    if (h->exported == 0)
        expect_version(h, h->n_changes);
    assert_int_equal(reply->round, h->version);
    assert_memory_equal(reply->sums, h->expected + h->exported, n * sizeof(float));
    h->overtaken += round_newest_closed(the_part(h))->number > h->version;
    h->exported = (h->exported + n) % ELEMENTS;
    h->exports += h->exported == 0;
}

static void store_piece(struct history *h)
{
    struct list *link = list_first(&h->rig.copies);
    if (link == nullptr)
        return;
    struct sums_copy *copy = list_entry(link, struct action, link)->copy;
    if (!record_store_read_pin(copy, 1 + random_below(&h->random, 20000)))
        return;
    record_store_keep_sums(&h->rig.records, copy);
    rig_stored(&h->rig, copy);
}

static void play_history(struct history *h)
{
    for (unsigned event = 0; event < EVENTS; event++) {
        const uint64_t kind = random_below(&h->random, 1000);
        h->waits += the_part(h)->n_closing > 0;
        if (kind == 0) {
            rig_restart(&h->rig, &h->config);
            h->rig.hold_pins = true;
            h->exported = 0;
        } else if (kind < 150 && the_part(h)->n_closing < 3) {
            push(h);
        } else if (kind < 300) {
            store_piece(h);
        } else {
            export_piece(h);
        }
        rig_advance(&h->rig, 1);
    }
    for (h->exports = 0; h->exports < 2; rig_advance(&h->rig, 1)) {
        store_piece(h);
        export_piece(h);
    }
    assert_int_equal(h->version, h->n_changes);
}

static void readers_get_one_version(void **)
{
    static struct history h;
    unsigned overtaken = 0, waits = 0;
    for (uint64_t seed = 1; seed <= HISTORIES; seed++) {
        begin_history(&h, seed, seed % 4 != 0);
        play_history(&h);
        overtaken += h.overtaken;
        waits += h.waits;
        rig_free(&h.rig);
    }
    assert_true(overtaken > 0 && waits > 0);
}

static void stalled_export_ends_only_if_a_round_waits(void **)
{
    static struct history h;
    begin_history(&h, 1, true);
    h.rig.hold_pins = false;
    export_piece(&h);
    rig_advance(&h.rig, 10 * STALLED_EXPORT_MS);
    export_piece(&h);
    while (the_part(&h)->n_closing == 0)
        push(&h);
    rig_advance(&h.rig, STALLED_EXPORT_MS - 1);
    export_piece(&h);
    assert_int_equal(peer_advanced_ms(&h.rig.peers[WORKER]), h.rig.now_ms);
    rig_advance(&h.rig, STALLED_EXPORT_MS - 1);
    assert_int_equal(the_part(&h)->n_closing, 1);
    rig_advance(&h.rig, 1);
    rig_advance(&h.rig, RETRY_MS);
    assert_int_equal(the_part(&h)->n_closing, 0);
    assert_int_equal(pull_piece(&h, EXPORTER, h.exported, 1)->error.code, CODE_STALE_ROUND);
    rig_free(&h.rig);
}

static void second_export_waits_for_the_first(void **)
{
    static struct history h;
    begin_history(&h, 1, true);
    export_piece(&h);
    assert_int_equal(pull_piece(&h, RIVAL, 0, 1)->error.code, CODE_UNAVAILABLE);
    assert_int_equal(pull_piece(&h, RIVAL, 500, 1)->error.code, CODE_STALE_ROUND);
    rig_lose(&h.rig, EXPORTER);
    assert_int_equal(pull_piece(&h, RIVAL, 0, 1)->error.code, CODE_OK);
    assert_int_equal(pull_piece(&h, RIVAL, ELEMENTS - 1, 2)->error.code, CODE_INVALID_ARGUMENT);
    rig_delete(&h.rig, WORKER, "job");
    assert_int_equal(pull_piece(&h, RIVAL, 1, 1)->error.code, CODE_NOT_FOUND);
    rig_free(&h.rig);
}

int main(void)
{
    const struct CMUnitTest tests[] = {cmocka_unit_test(readers_get_one_version),
                                       cmocka_unit_test(stalled_export_ends_only_if_a_round_waits),
                                       cmocka_unit_test(second_export_waits_for_the_first)};
    return cmocka_run_group_tests_name("pinned readers", tests, nullptr, nullptr);
}
