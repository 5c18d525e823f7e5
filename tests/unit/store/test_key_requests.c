/* Tests key_table.c. */
/* Puts and reads in generated histories, with a real store, against a small model. */
#include <stdio.h>
#include <stdlib.h>
#include <string.h>
#include <sys/stat.h>
#include <unistd.h>

#include "core/rounds/part.h"
#include "core_rig.h"
#include "folder.h"
#include "store/disk_store.h"

static const char *const names[] = {"a", "a/", "a/b", "a/bc", "ab", "b", "b/\xc3\xa4"}; /* sorted */
static const char *const prefixes[] = {"", "a", "a/", "a/b", "b", "b/", "c"};

enum {
    NAMES = sizeof names / sizeof *names,
    PREFIXES = sizeof prefixes / sizeof *prefixes,
    WRITERS = 3,
    READERS = 4, /* the peers from 1 on; peer 0 puts */
    BYTES_MAX = 3000
};

struct model_key {
    uint64_t version; /* 0: absent */
    uint64_t bytes;   /* of the value, which all are `letter` */
    char letter;
};

struct model_writer {
    struct put_offer offer; /* its last put */
    char letter;
    uint64_t answer;
    bool has_changed_keys; /* so a restarted server knows the answer, too */
    bool is_known;         /* the server must repeat the answer */
};

struct model_reader {
    struct key_choice chosen;
    uint64_t version; /* of the last answer */
    bool has_news;    /* a chosen key has changed since the last answer */
    bool waits;
    uint64_t until_ms;
};

static struct world {
    struct rig rig;
    const struct folder *folder;
    unsigned seed;
    bool is_full;
    uint64_t newest; /* the highest version that a client has heard of */
    struct reply reply;
    struct model_key keys[NAMES];
    struct model_writer writers[WRITERS];
    struct model_reader readers[READERS];
} w;

static unsigned draw(unsigned n)
{
    return (unsigned)rand_r(&w.seed) % n;
}

/* -- The model -- */

static bool is_chosen(struct key_choice chosen, const char *name)
{
    return chosen.exact ? strcmp(name, chosen.prefix) == 0 : strstr(name, chosen.prefix) == name;
}

static void model_set(size_t key, struct model_key to)
{
    for (struct model_reader *r = w.readers; r < w.readers + READERS; r++)
        r->has_news |= is_chosen(r->chosen, names[key]) && w.keys[key].version != to.version;
    w.keys[key] = to;
}

static void expect_keys(const struct key_table *table, struct key_choice chosen)
{
    struct key_range range = key_table_find(table, chosen);
    for (size_t i = 0; i < NAMES; i++) {
        if (w.keys[i].version == 0 || !is_chosen(chosen, names[i]))
            continue;
        assert_true(range.begin < range.end);
        const struct key_value *value = table->values[range.begin++];
        assert_string_equal(value->key, names[i]);
        assert_int_equal(value->version, w.keys[i].version);
        assert_int_equal(value->bytes, w.keys[i].bytes);
        for (uint64_t at = 0; at < value->bytes; at++)
            assert_true(value->data[at] == (unsigned char)w.keys[i].letter);
    }
    assert_int_equal(range.begin, range.end);
}

/* -- The server -- */

static struct key_table *table(void)
{
    return &job_find_part(core_find_job(w.rig.core, "job"), "keys")->key_table;
}

static bool has_room(struct store *store, uint64_t bytes)
{
    return !w.is_full && disk_store_has_room(store, bytes);
}

static void keep_own_reply(struct rig *rig, const struct action *action)
{
    if (action != NULL && action->kind == ACTION_REPLY && action->reply->peer == rig->peers)
        w.reply = *action->reply;
}

static void write_log(void)
{
    struct disk_task task;
    while (disk_store_take_task(w.rig.store, &task)) {
        disk_task_run(&task);
        assert_int_equal(disk_store_end_task(w.rig.store, &task), DISK_MOVED);
    }
}

/* key_version: stands for the clock. */
static void start(uint64_t now_ms, uint64_t key_version)
{
    struct disk_store_sizes sizes = disk_store_sizes_for(1 << 30);
    struct core_config config = rig_config_of(1 << 30);
    struct store_summary summary;
    struct error error;
    sizes.compact = 64 << 10;
    sizes.ahead = 16 << 10;
    config.key_version = key_version;
    struct store *store = disk_store_new(&sizes);
    rig_init_stored(&w.rig, config, store);
    w.rig.now_ms = now_ms;
    w.rig.has_room = has_room;
    w.rig.watch = keep_own_reply;
    store->folder = dup(w.folder->fd);
    assert_int_equal(disk_store_open(store, &error), CODE_OK);
    assert_int_equal(store_restore(store, w.rig.core, now_ms, &summary, &error), CODE_OK);
    rig_advance(&w.rig, 0);
}

static void kill_server(void)
{
    assert_false(w.rig.store_failed);
    write_log();
    rig_kill(&w.rig);
    rig_free(&w.rig);
}

static void create(void)
{
    const struct part_spec spec = {
        .job = "job", .name = "keys", .internal = true, .rules = rig_rules(1)};
    rig_create(&w.rig, 0, &spec);
    assert_int_equal(w.reply.error.code, CODE_OK);
}

static void begin(void **state, unsigned seed)
{
    w = (struct world){.folder = *state, .seed = seed};
    for (size_t i = 0; i < READERS; i++)
        w.readers[i].chosen = (struct key_choice){prefixes[draw(PREFIXES)], draw(3) == 0};
    unlinkat(w.folder->fd, "log", 0);
    start(1, 0);
    create();
}

static enum code send_put(struct put_offer offer, char letter)
{
    static unsigned char data[LIMIT_VALUE_BYTES + 1];
    offer.job = "job";
    offer.part = "keys";
    offer.data = memset(data, letter, offer.bytes);
    rig_step(&w.rig, (struct event){.kind = EVENT_PUT, .peer = w.rig.peers, .put = &offer});
    return w.reply.error.code;
}

static void send_read(size_t reader, struct key_choice chosen, uint64_t after, uint64_t wait_ms)
{
    const struct read_offer offer = {"job", "keys", chosen, after, wait_ms, false};
    rig_step(&w.rig,
             (struct event){.kind = EVENT_READ, .peer = &w.rig.peers[1 + reader], .read = &offer});
}

/* -- What happens in a history -- */

/* Exactly the reads that have news, or whose time is over, must have been answered. */
static void expect_answers(enum code code)
{
    for (size_t i = 0; i < READERS; i++) {
        struct model_reader *r = &w.readers[i];
        size_t answers = 0;
        for (const struct rig_reply *a = w.rig.replies; a < w.rig.replies + w.rig.n_replies; a++)
            answers += a->peer == &w.rig.peers[1 + i] && a->error.code == code;
        const bool is_due = r->has_news || r->until_ms <= w.rig.now_ms || code != CODE_OK;
        assert_int_equal(answers, r->waits && is_due);
        r->waits &= answers == 0;
        if (answers == 0 || code != CODE_OK)
            continue;
        expect_keys(table(), r->chosen);
        r->version = table()->version;
        r->has_news = false;
        w.newest = w.newest > r->version ? w.newest : r->version;
    }
    rig_forget(&w.rig);
}

static void read_keys(void)
{
    const size_t i = draw(READERS);
    struct model_reader *r = &w.readers[i];
    const uint64_t wait_ms = 1 + draw(100);
    if (r->waits)
        return;
    send_read(i, r->chosen, r->version, wait_ms);
    r->waits = true;
    r->until_ms = w.rig.now_ms + wait_ms;
    if (r->version != table()->version) /* the answer may come early */
        r->has_news |= w.rig.n_replies > 0;
}

static void decide(struct model_writer *writer)
{
    const struct put_offer *offer = &writer->offer;
    size_t k = 0;
    while (k < NAMES && strcmp(names[k], offer->key) != 0)
        k++;
    const struct model_key old = k < NAMES ? w.keys[k] : (struct model_key){0};
    const enum code code = send_put(*offer, writer->letter);
    const bool fails = offer->has_if_version && offer->if_version != old.version;
    assert_int_equal(code, w.is_full && !fails ? CODE_UNAVAILABLE : CODE_OK);
    writer->answer = w.reply.version;
    writer->is_known = code == CODE_OK;
    writer->has_changed_keys = code == CODE_OK && !fails;
    assert_false(w.reply.unrecorded);
    if (!writer->has_changed_keys)
        assert_int_equal(writer->answer, 0);
    else
        assert_true(writer->answer > w.newest);
    w.newest = w.newest > writer->answer ? w.newest : writer->answer;
    if (writer->answer == 0)
        return;
    if (offer->has_value)
        model_set(k, (struct model_key){writer->answer, offer->bytes, writer->letter});
    for (size_t i = 0; i < NAMES && !offer->has_value; i++)
        if (is_chosen((struct key_choice){offer->key, offer->exact}, names[i]))
            model_set(i, (struct model_key){0});
}

static void put_anew(void)
{
    struct model_writer *writer = &w.writers[draw(WRITERS)];
    const size_t k = draw(NAMES);
    const bool has_value = draw(5) > 0;
    writer->letter = draw(4) > 0 ? 'x' : 'y';
    writer->offer = (struct put_offer){.key = has_value ? names[k] : prefixes[draw(PREFIXES)],
                                       .has_value = has_value,
                                       .bytes = has_value && draw(4) > 0 ? BYTES_MAX : 0,
                                       .exact = draw(2),
                                       .has_if_version = draw(2),
                                       .if_version = w.keys[draw(4) > 0 ? k : draw(NAMES)].version,
                                       .writer = 1 + (uint64_t)(writer - w.writers),
                                       .sequence = writer->offer.sequence + 1};
    decide(writer);
}

static void put_again(void)
{
    struct model_writer *writer = &w.writers[draw(WRITERS)];
    struct put_offer earlier = writer->offer;
    if (earlier.sequence == 0)
        return;
    if (!writer->is_known) {
        decide(writer);
        return;
    }
    assert_int_equal(send_put(writer->offer, writer->letter), CODE_OK);
    assert_int_equal(w.reply.version, writer->answer);
    earlier.sequence--;
    assert_int_equal(send_put(earlier, 'z'), CODE_CONFLICT);
}

/* The clock of the new server is behind, unless the store has nothing to tell the version by. */
static void restart(void)
{
    const uint64_t now_ms = w.rig.now_ms + draw(200);
    const uint64_t clock = table()->version == 0 ? w.newest : 0;
    kill_server();
    start(now_ms, clock);
    for (size_t i = 0; i < WRITERS; i++) { /* the server may or may not know the other answers */
        w.writers[i].is_known = w.writers[i].has_changed_keys;
        w.writers[i].offer.sequence += !w.writers[i].is_known && w.writers[i].offer.sequence > 0;
    }
    for (size_t i = 0; i < READERS; i++)
        w.readers[i].waits = false;
}

static void delete_and_create(void)
{
    rig_delete(&w.rig, 0, "job");
    expect_answers(CODE_NOT_FOUND);
    assert_int_equal(send_put((struct put_offer){.key = "a", .writer = 1}, 0), CODE_NOT_FOUND);
    create();
    for (size_t i = 0; i < NAMES; i++)
        model_set(i, (struct model_key){0});
    for (size_t i = 0; i < READERS; i++) /* a reader that has seen no key has missed nothing */
        w.readers[i].has_news &= w.readers[i].version > 0;
    memset(w.writers, 0, sizeof w.writers);
}

static void take_step(void)
{
    const unsigned what = draw(200);
    w.is_full = what < 10;
    if (what < 90) {
        put_anew();
    } else if (what < 120) {
        put_again();
    } else if (what < 160) {
        read_keys();
    } else if (what < 192) {
        rig_advance(&w.rig, draw(30));
    } else if (what < 195) {
        const size_t i = draw(READERS);
        rig_lose(&w.rig, 1 + (int)i);
        w.readers[i].waits = false;
    } else if (what < 199) {
        restart();
    } else {
        delete_and_create();
    }
}

static void histories_agree_with_the_model(void **state)
{
    for (unsigned seed = 1; seed <= 40; seed++) {
        begin(state, seed);
        for (int step = 0; step < 1000; step++) {
            take_step();
            expect_answers(CODE_OK);
            expect_keys(table(), (struct key_choice){"", false});
        }
        kill_server();
    }
}

/* -- Single cases -- */

static enum code set(const char *key, uint64_t bytes, uint64_t writer)
{
    static uint64_t sequence;
    rig_forget(&w.rig);
    return send_put((struct put_offer){.key = key,
                                       .has_value = true,
                                       .bytes = bytes,
                                       .writer = writer,
                                       .sequence = ++sequence},
                    'x');
}

static void puts_do_not_fill_the_log(void **state)
{
    struct stat log;
    begin(state, 1);
    for (int i = 0; i < 2000; i++) {
        assert_int_equal(set("value", BYTES_MAX, 1), CODE_OK);
        write_log();
    }
    assert_int_equal(fstatat(w.folder->fd, "log", &log, 0), 0);
    assert_in_range(log.st_size, 0, 2000 * BYTES_MAX / 10);
    kill_server();
}

static void the_writer_that_has_put_longest_ago_is_forgotten(void **state)
{
    begin(state, 1);
    for (uint64_t writer = 1; writer <= LIMIT_WRITERS; writer++)
        assert_int_equal(set("a", 0, writer), CODE_OK);
    assert_int_equal(set("a", 0, 1), CODE_OK);
    assert_int_equal(set("a", 0, LIMIT_WRITERS + 1), CODE_OK);
    assert_non_null(key_table_answer(table(), 1));
    assert_null(key_table_answer(table(), 2));
    assert_non_null(key_table_answer(table(), 3));
    kill_server();
}

static void keys_values_and_waiting_reads_have_limits(void **state)
{
    char key[LIMIT_KEY + 2] = "";
    begin(state, 1);
    assert_int_equal(set(key, 0, 1), CODE_INVALID_ARGUMENT);
    assert_int_equal(set(memset(key, 'k', LIMIT_KEY), 0, 0), CODE_INVALID_ARGUMENT);
    assert_int_equal(set(key, LIMIT_VALUE_BYTES + 1, 1), CODE_TOO_LARGE);
    assert_int_equal(set(key, LIMIT_VALUE_BYTES, 1), CODE_OK);
    assert_int_equal(set(memset(key, 'k', LIMIT_KEY + 1), 0, 1), CODE_INVALID_ARGUMENT);
    for (int i = 0; i <= LIMIT_WAITING_READS; i++)
        send_read(0, (struct key_choice){"none", true}, table()->version, 100);
    assert_int_equal(w.rig.n_replies, 2);
    assert_int_equal(rig_last(&w.rig)->error.code, CODE_RESOURCE_EXHAUSTED);
    rig_lose(&w.rig, 1);
    for (uint64_t bytes = LIMIT_VALUE_BYTES;; bytes = 0) {
        do
            snprintf(key, sizeof key, "n%06zu", table()->n_values);
        while (set(key, bytes, 1) == CODE_OK);
        assert_int_equal(w.reply.error.code, CODE_RESOURCE_EXHAUSTED);
        if (bytes == 0)
            break;
        assert_int_equal(table()->n_values, LIMIT_KEY_TABLE_BYTES / bytes);
        const struct put_offer all = {.key = "", .writer = 2};
        assert_int_equal(send_put(all, 0), CODE_OK);
    }
    assert_int_equal(table()->n_values, LIMIT_KEYS);
    assert_int_equal(set("n000000", 1, 1), CODE_OK);
    kill_server();
}

int main(void)
{
#define TEST(name) cmocka_unit_test_setup_teardown(name, folder_setup, folder_teardown)
    const struct CMUnitTest tests[] = {
        TEST(histories_agree_with_the_model),
        TEST(puts_do_not_fill_the_log),
        TEST(the_writer_that_has_put_longest_ago_is_forgotten),
        TEST(keys_values_and_waiting_reads_have_limits),
    };
    return cmocka_run_group_tests(tests, NULL, NULL);
}
