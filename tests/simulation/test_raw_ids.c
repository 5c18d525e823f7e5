/* Tests rounds/arrays.c, rounds/id_index.c, rounds/id_tables.c, rounds/rates.c, requests/new_rows.c,
 * requests/growth.c. */
/* Simulates a job with two tables of raw ids and SGD with a momentum. Pushes are held, discarded or
 * refused, creators enlarge the job, an export and a slow store read it, and the server is killed.
 * Pulls and exports must agree with a model that has a plain array for all possible ids. */
#include <setjmp.h>
#include <stdarg.h>
#include <stddef.h>
#include <stdint.h>
#include <stdlib.h>
#include <string.h>

#include <cmocka.h>

#include "core/rounds/id_tables.h"
#include "core/rounds/pins.h"
#include "core/state.h"
#include "core_rig.h"
#include "plan.h"

enum {
    HISTORIES = 8,
    EVENTS = 5000,
    TABLES = 2,
    KEYS = 6000, /* so that the arrays pass from small blocks to mappings */
    WIDTH = 5,
    PUSHED_ROWS = 24,
    PIECE_BYTES = 512, /* what the rig keeps of a reply */
    WORKERS_MAX = 200,
    WORKER = 0,
    EXPORTER = 1
};

static const float FIRST_VALUE = 0.25f, MOMENTUM = 0.5f;
static const uint64_t SPREAD = 0x9e3779b97f4a7c15, UNSPREAD = 0xf1de83e19937733d; /* inverses */
static const uint64_t table_shape[] = {0, WIDTH}, rows_shape[] = {PUSHED_ROWS, WIDTH};
static const enum array_kind exported_kinds[] = {ARRAY_WEIGHTS, ARRAY_IDS, ARRAY_FIRST_STATE};

struct model {
    uint64_t rows[TABLES];
    bool is_stored[TABLES][KEYS];
    float weights[TABLES][KEYS], buffers[TABLES][KEYS]; /* all columns are alike */
};

struct history {
    struct rig rig;
    struct core_config config;
    struct optimizer sgd;
    struct uniform init;
    struct node_spec nodes[TABLES];
    struct part_spec spec;
    struct random random;
    uint64_t sequence;
    struct model model;  /* with all accepted pushes */
    bool has_held_push;  /* the open round has one, of the last worker */
    struct model pinned; /* the version of the export */
    bool is_exporting;
    unsigned array;       /* of the export: 3 for each table */
    uint64_t array_bytes; /* of it, which the export has */
    unsigned char exported[3][KEYS * WIDTH * sizeof(float)];
    unsigned exports, refusals, discarded;
};

static struct part *the_part(const struct history *h)
{
    return list_entry(h->rig.core->parts.next, struct part, link);
}

static uint64_t below(struct history *h, uint64_t n)
{
    return random_below(&h->random, n);
}

static void begin_history(struct history *h, uint64_t seed)
{
    memset(h, 0, sizeof *h);
    h->random.state = seed;
    h->config = rig_config_of(64 << 20);
    h->config.records = true;
    h->config.logged_bytes_min = 1 + below(h, 1 << 20);
    h->sgd = (struct optimizer){OPTIMIZER_SGD, .numbers = {1, [NUMBER_MOMENTUM] = MOMENTUM}};
    h->init = (struct uniform){FIRST_VALUE, FIRST_VALUE, seed};
    for (size_t t = 0; t < TABLES; t++) {
        h->nodes[t] =
            (struct node_spec){"",        DTYPE_F32,      table_shape,     2, .requires_grad = true,
                               .rows = 1, .capacity = 50, .init = &h->init};
        for (size_t key = 0; key < KEYS; key++)
            h->model.weights[t][key] = FIRST_VALUE;
    }
    h->spec = (struct part_spec){.job = "job",
                                 .name = "",
                                 .nodes = h->nodes,
                                 .n_nodes = TABLES,
                                 .rules = rig_rules(1),
                                 .optimizer = &h->sgd};
    h->spec.rules.quorum = 1;
    h->spec.rules.holds_weights = h->spec.rules.sums_by_default = true;
    assert_true(rig_init(&h->rig, &h->config));
    rig_create(&h->rig, WORKER, &h->spec);
    const struct push_offer nothing = {
        .job = "job", .part = "", .is_initial = true, .final = true, .weight = 1};
    rig_push(&h->rig, WORKER, &nothing, nullptr);
    while (h->rig.rounds_closed == 0)
        rig_advance(&h->rig, 1000); /* the store fails now and then */
    h->rig.hold_pins = true;
}

/* -- Workers -- */

struct body {
    uint64_t ids[PUSHED_ROWS];
    float values[PUSHED_ROWS][WIDTH];
};

/* Returns false, and changes nothing, if a table has no room for its new rows. */
static bool claim_in_model(struct history *h, const struct body *bodies)
{
    static struct model before;
    before = h->model;
    for (size_t t = 0; t < TABLES; t++) {
        for (size_t i = 0; i < PUSHED_ROWS; i++) {
            bool *is_stored = &h->model.is_stored[t][bodies[t].ids[i] * UNSPREAD];
            h->model.rows[t] += !*is_stored;
            *is_stored = true;
        }
        if (h->model.rows[t] > h->nodes[t].capacity) {
            h->model = before;
            return false;
        }
    }
    return true;
}

static void update_model(struct model *model, size_t t, const struct body *body, float lr)
{
    for (size_t i = 0; i < PUSHED_ROWS; i++) {
        float gradient = 0;
        bool is_first = true;
        for (size_t k = 0; k < PUSHED_ROWS; k++) {
            gradient += body->ids[k] == body->ids[i] ? body->values[k][0] : 0;
            is_first &= body->ids[k] != body->ids[i] || k >= i;
        }
        if (!is_first)
            continue;
        const uint64_t key = body->ids[i] * UNSPREAD;
        model->buffers[t][key] = MOMENTUM * model->buffers[t][key] + gradient;
        model->weights[t][key] -= lr * model->buffers[t][key];
    }
}

/* Only the last worker makes pushes that are not final, and it makes no others. */
static void push(struct history *h)
{
    const uint32_t workers = h->spec.rules.world_size;
    const uint32_t worker = workers == 1 ? 0 : (uint32_t)below(h, workers);
    const bool is_held = workers > 1 && worker == workers - 1;
    struct body bodies[TABLES];
    for (size_t t = 0; t < TABLES; t++)
        for (size_t i = 0; i < PUSHED_ROWS; i++) {
            bodies[t].ids[i] = below(h, 1 + below(h, KEYS)) * SPREAD;
            const float value = (float)below(h, 17) - 8;
            for (size_t k = 0; k < WIDTH; k++)
                bodies[t].values[i][k] = value;
        }
    const struct contribution tensors[] = {{0, DTYPE_I64, rows_shape, 1},
                                           {0, DTYPE_F32, rows_shape, 2},
                                           {1, DTYPE_I64, rows_shape, 1},
                                           {1, DTYPE_F32, rows_shape, 2}};
    const double lr = 0.01 * (double)below(h, 10), own_lr = 0.125;
    const struct push_offer offer = {.job = "job",
                                     .part = "",
                                     .worker = worker,
                                     .sequence = ++h->sequence,
                                     .final = !is_held,
                                     .weight = 1,
                                     .has_lr = lr > 0,
                                     .lr = lr,
                                     .lr_nodes = &(uint32_t){1},
                                     .lrs = &own_lr,
                                     .n_lrs = 1,
                                     .contributions = tensors,
                                     .n_contributions = 4,
                                     .body_bytes = sizeof bodies};
    rig_forget(&h->rig);
    rig_push(&h->rig, WORKER, &offer, bodies);
    const bool fits = claim_in_model(h, bodies);
    assert_int_equal(rig_last(&h->rig)->error.code, fits ? CODE_OK : CODE_RESOURCE_EXHAUSTED);
    h->refusals += !fits;
    if (!fits)
        return;
    h->discarded += h->has_held_push && !is_held;
    h->has_held_push = is_held;
    if (is_held)
        return;
    update_model(&h->model, 0, &bodies[0], lr > 0 ? (float)lr : 1);
    update_model(&h->model, 1, &bodies[1], (float)own_lr);
}

static void pull_rows(struct history *h)
{
    const uint64_t table = below(h, TABLES);
    uint64_t ids[PUSHED_ROWS];
    float rows[PUSHED_ROWS][WIDTH];
    for (size_t i = 0; i < PUSHED_ROWS; i++) {
        const uint64_t key = below(h, 1 + below(h, KEYS));
        ids[i] = key * SPREAD;
        for (size_t k = 0; k < WIDTH; k++)
            rows[i][k] = h->model.weights[table][key];
    }
    const struct pull_offer ask = {
        .job = "job",
        .part = "",
        .nodes = &table,
        .n_nodes = 1,
        .n_rows = 1,
        .rows = &(struct row_ids){0, (const unsigned char *)ids, sizeof ids}};
    rig_forget(&h->rig);
    rig_pull(&h->rig, EXPORTER, &ask);
    assert_int_equal(rig_last(&h->rig)->error.code, CODE_OK);
    assert_memory_equal(rig_last(&h->rig)->sums, rows, sizeof rows);
}

/* The creator may have smaller numbers, too. */
static void create_again(struct history *h)
{
    struct node_spec nodes[TABLES];
    struct part_spec spec = h->spec;
    spec.nodes = nodes;
    spec.rules.world_size = 1;
    if (!h->has_held_push && below(h, 8) == 0 && h->spec.rules.world_size < WORKERS_MAX)
        spec.rules.world_size = h->spec.rules.world_size *= 3;
    for (size_t t = 0; t < TABLES; t++) {
        nodes[t] = h->nodes[t];
        nodes[t].capacity = 1 + below(h, 3 * nodes[t].capacity);
        nodes[t].rows = 1 + (uint32_t)below(h, PUSHED_ROWS);
        h->nodes[t].capacity = least(most(h->nodes[t].capacity, nodes[t].capacity), KEYS);
    }
    rig_forget(&h->rig);
    nodes[0].capacity = least(nodes[0].capacity, KEYS);
    nodes[1].capacity = least(nodes[1].capacity, KEYS);
    rig_create(&h->rig, WORKER, &spec);
    assert_int_equal(rig_last(&h->rig)->error.code, CODE_OK);
}

/* -- Readers -- */

static const void *pull_piece(struct history *h, const uint64_t *arrays, size_t n_arrays,
                              uint64_t first, uint64_t n)
{
    const struct pull_offer ask = {.job = "job",
                                   .part = "",
                                   .nodes = arrays,
                                   .n_nodes = n_arrays,
                                   .piece = {true, !h->is_exporting, first, n}};
    rig_forget(&h->rig);
    rig_pull(&h->rig, EXPORTER, &ask);
    assert_int_equal(rig_last(&h->rig)->error.code, CODE_OK);
    return rig_last(&h->rig)->sums;
}

static void begin_export(struct history *h)
{
    const uint64_t counts[] = {array_id(0, ARRAY_COUNT), array_id(1, ARRAY_COUNT)};
    h->pinned = h->model;
    assert_memory_equal(pull_piece(h, counts, TABLES, 0, TABLES), h->pinned.rows, sizeof counts);
    h->is_exporting = true;
    h->array = 0;
    h->array_bytes = 0;
}

static void check_exported_table(struct history *h, size_t t)
{
    for (uint64_t row = 0; row < h->pinned.rows[t]; row++) {
        const uint64_t key = id_at(h->exported[1], row) * UNSPREAD;
        assert_true(key < KEYS && h->pinned.is_stored[t][key]);
        h->pinned.is_stored[t][key] = false;
        for (size_t at = row * WIDTH * sizeof(float), k = 0; k < WIDTH; k++, at += sizeof(float)) {
            assert_memory_equal(h->exported[0] + at, &h->pinned.weights[t][key], sizeof(float));
            assert_memory_equal(h->exported[2] + at, &h->pinned.buffers[t][key], sizeof(float));
        }
    }
}

static void export_piece(struct history *h)
{
    const uint32_t table = h->array / 3;
    const enum array_kind kind = exported_kinds[h->array % 3];
    const uint64_t id = array_id(table, kind), size = kind == ARRAY_IDS ? 8 : 4;
    const uint64_t all = h->pinned.rows[table] * size * (kind == ARRAY_IDS ? 1 : WIDTH);
    const uint64_t n = least(1 + below(h, PIECE_BYTES / size), (all - h->array_bytes) / size);
    if (n > 0)
        memcpy(h->exported[h->array % 3] + h->array_bytes,
               pull_piece(h, &id, 1, h->array_bytes / size, n), n * size);
    if ((h->array_bytes += n * size) < all)
        return;
    h->array_bytes = 0;
    if (++h->array % 3 == 0)
        check_exported_table(h, table);
    h->is_exporting = h->array < 3 * TABLES;
    h->exports += !h->is_exporting;
}

static void store_piece(struct history *h)
{
    struct list *link = list_first(&h->rig.copies);
    if (link == nullptr)
        return;
    struct sums_copy *copy = list_entry(link, struct action, link)->copy;
    if (!record_store_read_pin(copy, 1 + below(h, 60000)))
        return;
    record_store_keep_sums(&h->rig.records, copy);
    rig_stored(&h->rig, copy);
}

/* -- Histories -- */

static void read_something(struct history *h)
{
    const bool is_settled = the_part(h)->n_closing == 0;
    if (is_settled && below(h, 8) == 0)
        pull_rows(h);
    else if (is_settled && !h->is_exporting && !h->has_held_push)
        begin_export(h);
    for (unsigned i = 0; i < 16 && h->is_exporting; i++)
        export_piece(h);
}

static void play_history(struct history *h)
{
    for (unsigned event = 0; event < EVENTS; event++) {
        const uint64_t kind = below(h, 1000);
        if (kind < 3) {
            rig_restart(&h->rig, &h->config);
            h->rig.hold_pins = true;
            h->is_exporting = false;
        } else if (kind < 30) {
            create_again(h);
        } else if (kind < 350 && the_part(h)->n_closing < 3) {
            push(h);
        } else if (kind < 550) {
            store_piece(h);
        } else {
            read_something(h);
        }
        rig_advance(&h->rig, 1);
    }
}

static void tables_follow_the_model(void **)
{
    static struct history h;
    unsigned exports = 0, refusals = 0, discarded = 0;
    uint64_t rows = 0;
    for (uint64_t seed = 1; seed <= HISTORIES; seed++) {
        begin_history(&h, seed);
        play_history(&h);
        exports += h.exports;
        refusals += h.refusals;
        discarded += h.discarded;
        rows = most(rows, h.model.rows[0]);
        while (!list_empty(&h.rig.copies))
            store_piece(&h);
        h.rig.hold_pins = false;
        rig_free(&h.rig);
    }
    assert_true(exports > HISTORIES && refusals > HISTORIES && discarded > HISTORIES);
    assert_true(rows * WIDTH * sizeof(float) > POOL_SMALL_BYTES);
}

/* The ids differ in only a few bits. */
static void regular_ids_are_found_again(void **)
{
    constexpr uint64_t IDS = 1 << 15;
    for (unsigned shift = 0; shift <= 49; shift += 7) {
        struct id_index index = {.key = shift};
        for (uint64_t i = 0; i < IDS; i++) {
            assert_true(id_index_fit(&index, i + 1));
            assert_int_equal(id_index_add(&index, i << shift), i);
        }
        assert_true(index.n_buckets * 64 < IDS * ROW_INDEX_BYTES);
        for (uint64_t i = IDS; i-- > IDS / 2;)
            id_index_remove_last(&index, i << shift);
        for (uint64_t i = 0; i < IDS; i++) {
            uint64_t id = i << shift, row;
            id_index_find(&index, (const unsigned char *)&id, 1, &row);
            assert_int_equal(row, i < IDS / 2 ? i : NO_ROW);
        }
        id_index_free(&index);
    }
}

int main(void)
{
    const struct CMUnitTest tests[] = {cmocka_unit_test(tables_follow_the_model),
                                       cmocka_unit_test(regular_ids_are_found_again)};
    return cmocka_run_group_tests_name("raw ids", tests, nullptr, nullptr);
}
