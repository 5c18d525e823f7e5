#include "record_store.h"

#include <stdlib.h>
#include <string.h>

#include "base/must.h"
#include "core/restore.h"
#include "core/rounds/pins.h"
#include "core/rounds/pushes.h"
#include "memory/pool.h"

struct kept_record {
    struct list link;
    struct record record;
    struct part_spec spec; /* PART */
    void *list;            /* the nodes of a spec, the terms of a push, or the sums' nodes */
    size_t list_bytes;
    unsigned char *copy; /* of the body or the sums */
    uint64_t bytes;
    double *rates;  /* of the push */
    char *settings; /* of the spec */
    char *witness;  /* of the checkpoint */
};

/* The sums of a round that is not closed yet. */
struct copied_sums {
    struct stored_body stored; /* first: the core passes it on */
    unsigned char copy[];
};

static void *copy_of(const void *from, size_t bytes)
{
    void *copy = malloc(bytes + 1);
    must(copy != NULL);
    if (bytes > 0)
        memcpy(copy, from, bytes);
    return copy;
}

static void *keep_list(struct kept_record *k, const void *from, size_t bytes)
{
    k->list_bytes = bytes;
    return k->list = copy_of(from, bytes);
}

void record_store_init(struct record_store *store)
{
    list_init(&store->kept);
}

static void forget_contents(struct kept_record *k)
{
    free(k->list);
    free(k->copy);
    k->list = k->copy = NULL;
    k->bytes = 0;
}

static void forget(struct kept_record *k)
{
    forget_contents(k);
    list_remove(&k->link);
    free(k->rates);
    free(k->settings);
    free(k->witness);
    free(k);
}

void record_store_free(struct record_store *store)
{
    list_each (link, &store->kept)
        forget(list_entry(link, struct kept_record, link));
}

static struct kept_record *find_part(const struct record_store *store, uint64_t part)
{
    list_each (link, &store->kept) {
        struct kept_record *k = list_entry(link, struct kept_record, link);
        if (k->record.kind == RECORD_PART && k->record.part == part)
            return k;
    }
    return NULL;
}

static void forget_part(struct record_store *store, uint64_t part)
{
    list_each (link, &store->kept) {
        struct kept_record *k = list_entry(link, struct kept_record, link);
        if (k->record.part == part)
            forget(k);
    }
}

/* Of a retired round, only the last final push of each worker and client stays, without its body. */
static void retire(struct record_store *store, struct kept_record *k)
{
    if (k->record.kind != RECORD_PUSH || !k->record.push.key.digest.final) {
        forget(k);
        return;
    }
    forget_contents(k);
    for (struct list *link = k->link.prev; link != &store->kept; link = link->prev) {
        struct kept_record *older = list_entry(link, struct kept_record, link);
        if (older->record.kind == RECORD_PUSH && older->record.part == k->record.part &&
            older->record.push.key.worker == k->record.push.key.worker &&
            older->record.push.key.client == k->record.push.key.client) {
            forget(older);
            return;
        }
    }
}

/* Drops what nobody needs of the round that is retired now. */
static void close_round(struct record_store *store, uint64_t part, uint64_t closed)
{
    struct record *created = &find_part(store, part)->record;
    if (closed >= created->round + created->spec->rules.retain_rounds)
        created->round = closed - created->spec->rules.retain_rounds + 1;
    list_each (link, &store->kept) {
        struct kept_record *k = list_entry(link, struct kept_record, link);
        if (k->record.part != part || k->record.kind == RECORD_PART ||
            k->record.kind == RECORD_RESERVATION || k->record.kind == RECORD_BLOB ||
            k->record.kind == RECORD_ELASTIC_JOB)
            continue;
        if (k->record.round < created->round || k->record.kind == RECORD_RESIDUALS)
            retire(store, k);
    }
}

static void keep_rates(struct kept_record *k)
{
    if (k->record.push.rates != nullptr)
        k->record.push.rates = k->rates =
            copy_of(k->record.push.rates, k->record.push.n_terms * sizeof *k->rates);
}

/* Inserts the record in front of a link. */
static void keep_at(struct list *after, const struct record *record)
{
    struct kept_record *k = calloc(1, sizeof *k);
    must(k != NULL);
    k->record = *record;
    list_append(after, &k->link);
    if (record->kind == RECORD_PART) {
        k->spec = *record->spec;
        keep_list(k, k->spec.nodes, k->spec.n_nodes * sizeof *k->spec.nodes);
        k->spec.nodes = k->list;
        if (k->spec.has_elastic_spec)
            k->spec.elastic_spec.settings = k->settings =
                copy_of(k->spec.elastic_spec.settings, strlen(k->spec.elastic_spec.settings) + 1);
        k->record.spec = &k->spec;
    } else if (record->kind == RECORD_ELASTIC_JOB) {
        struct elastic_change *change = &k->record.elastic;
        change->blobs = keep_list(k, change->blobs, change->n_blobs * sizeof(uint64_t));
        change->kept = NULL;
        change->n_kept = 0;
        if (change->has_spec)
            change->spec.settings = k->settings =
                copy_of(change->spec.settings, strlen(change->spec.settings) + 1);
        if (change->witness != NULL)
            change->witness = k->witness = copy_of(change->witness, strlen(change->witness) + 1);
    } else if (record->kind == RECORD_TOMBSTONE) {
        k->record.tombstone.job =
            keep_list(k, record->tombstone.job, strlen(record->tombstone.job) + 1);
    } else if (record->kind == RECORD_RENAMED) {
        k->record.new_name = keep_list(k, record->new_name, strlen(record->new_name) + 1);
    } else if (record_kind_has_body(record->kind)) {
        keep_list(k, record->push.terms, record->push.n_terms * sizeof(struct term));
        k->bytes = record->push.n_terms == 0 ? 0 : record->push.key.digest.body_bytes;
        k->copy = copy_of(record->push.body, k->bytes);
        keep_rates(k);
    } else if (record->kind == RECORD_SUMS && !record->sums.replace_pushes) {
        k->record.sums.fold_again = true;
    } else if (record->kind == RECORD_RESIDUALS ||
               (record->kind == RECORD_SUMS && record->sums.nodes != NULL)) {
        keep_list(k, record->sums.nodes, record->sums.n_nodes * sizeof(struct node_sum));
        k->bytes = record->sums.bytes;
        const struct copied_sums *sums = (const void *)record->sums.stored;
        k->copy = copy_of(sums == NULL ? record->sums.data : sums->copy, k->bytes);
    }
}

void record_store_copy(struct record_store *to, const struct record_store *from)
{
    list_each (link, &from->kept) {
        const struct kept_record *original = list_entry(link, struct kept_record, link);
        if (original->record.kind == RECORD_PART || original->record.kind == RECORD_ELASTIC_JOB ||
            original->record.kind == RECORD_TOMBSTONE || original->record.kind == RECORD_RENAMED) {
            keep_at(&to->kept, &original->record);
            continue;
        }
        struct kept_record *k = copy_of(original, sizeof *k);
        k->list = k->list != NULL ? copy_of(k->list, k->list_bytes) : NULL;
        k->copy = k->copy != NULL ? copy_of(k->copy, k->bytes) : NULL;
        if (k->rates != nullptr)
            keep_rates(k);
        list_init(&k->link);
        list_append(&to->kept, &k->link);
    }
}

static void forget_reservation(struct record_store *store, uint64_t part)
{
    list_each (link, &store->kept) {
        struct kept_record *k = list_entry(link, struct kept_record, link);
        if (k->record.part == part && k->record.kind == RECORD_RESERVATION)
            forget(k);
    }
}

/* Drops what a newer record of a training replaces. */
static void forget_training(struct record_store *store, const struct record *newer)
{
    list_each (link, &store->kept) {
        struct kept_record *k = list_entry(link, struct kept_record, link);
        const bool is_dropped_piece = k->record.kind == RECORD_BLOB &&
                                      !elastic_change_keeps(&newer->elastic, k->record.round);
        if (k->record.part == newer->part &&
            (k->record.kind == RECORD_ELASTIC_JOB || is_dropped_piece))
            forget(k);
    }
}

static void forget_bodies(struct record_store *store, const struct record *sums, bool is_snapshot)
{
    list_each (link, &store->kept) {
        struct kept_record *k = list_entry(link, struct kept_record, link);
        if (k->record.kind == RECORD_PUSH && k->record.part == sums->part &&
            (k->record.round == sums->round || (is_snapshot && k->record.round < sums->round)))
            forget_contents(k);
        if (is_snapshot && k->record.kind == RECORD_SUMS && k->record.part == sums->part &&
            k->record.round < sums->round) { /* only the newest snapshot has its bytes */
            forget_contents(k);
            k->record.sums = (typeof(k->record.sums)){.fold_again = true};
        }
    }
}

/* The snapshot takes the place of the RECORD_SUMS of its round. */
static void keep_snapshot(struct record_store *store, const struct record *snapshot)
{
    struct record sums = *snapshot;
    sums.kind = RECORD_SUMS;
    sums.sums.replace_pushes = true;
    forget_bodies(store, &sums, true);
    close_round(store, sums.part, sums.round);
    list_each (link, &store->kept) {
        struct kept_record *k = list_entry(link, struct kept_record, link);
        if (k->record.kind == RECORD_SUMS && k->record.part == sums.part &&
            k->record.round == sums.round) {
            keep_at(link, &sums);
            forget(k);
        }
    }
}

/* The larger spec takes the place of the RECORD_PART. */
static void keep_growth(struct record_store *store, const struct record *grown)
{
    struct kept_record *old = find_part(store, grown->part);
    struct record part = old->record;
    part.spec = grown->spec;
    keep_at(&old->link, &part);
    forget(old);
}

void record_store_write(struct record_store *store, const struct list *records)
{
    list_each (link, records) {
        const struct record *record = list_entry(link, struct record, link);
        if (record->kind == RECORD_GONE) {
            forget_part(store, record->part);
            continue;
        }
        if (record->kind == RECORD_SNAPSHOT) {
            keep_snapshot(store, record);
            continue;
        }
        if (record->kind == RECORD_GROWN) {
            keep_growth(store, record);
            continue;
        }
        if (record->kind == RECORD_RESERVATION)
            forget_reservation(store, record->part);
        if (record->kind == RECORD_ELASTIC_JOB)
            forget_training(store, record);
        const bool has_weights =
            record->kind == RECORD_SUMS && find_part(store, record->part)->spec.rules.holds_weights;
        must(!has_weights || record->sums.stored == nullptr || record->sums.replace_pushes);
        if (record->kind == RECORD_SUMS && record->sums.replace_pushes)
            forget_bodies(store, record, has_weights);
        if (record->kind == RECORD_SUMS && (!has_weights || record->sums.replace_pushes))
            close_round(store, record->part, record->round);
        keep_at(&store->kept, record);
    }
}

/* -- Copies of sums -- */

static struct stored_body *copy_sums(const unsigned char *data, uint64_t bytes)
{
    struct copied_sums *sums = calloc(1, sizeof *sums + bytes);
    must(sums != NULL);
    memcpy(sums->copy, data, bytes);
    return &sums->stored;
}

bool record_store_read_pin(struct sums_copy *copy, uint64_t bytes)
{
    if (copy->stored.sums == nullptr)
        copy->stored.sums = calloc(1, sizeof(struct copied_sums) + copy->bytes);
    struct copied_sums *sums = (void *)copy->stored.sums;
    must(sums != nullptr);
    const uint64_t at = copy->pin->read, left = copy->bytes - at;
    pin_read(copy->pin, at, bytes < left ? bytes : left, sums->copy + at);
    return bytes >= left;
}

void record_store_keep_sums(struct record_store *store, struct sums_copy *copy)
{
    unsigned turn = ++store->copied_sums % 16;
    copy->failed = turn % 8 == 7;
    if (copy->pin != nullptr) {
        record_store_read_pin(copy, UINT64_MAX);
        return;
    }
    if (turn % 8 == 0) /* the record carries them */
        return;
    copy->stored.sums = copy_sums(copy->data, copy->bytes);
    if (copy->residuals_bytes > 0)
        copy->stored.residuals = copy_sums(copy->residuals, copy->residuals_bytes);
}

void record_store_forget_sums(struct stored_sums stored)
{
    free(stored.sums);
    free(stored.residuals);
}

/* Memory that the core can take over. */
static unsigned char *lend(const struct kept_record *k)
{
    unsigned char *data = pool_new_block(k->bytes);
    must(data != NULL);
    memcpy(data, k->copy, k->bytes);
    return data;
}

static struct record restored(const struct kept_record *k)
{
    struct record record = k->record;
    if (record_kind_has_body(record.kind)) {
        record.push.terms = k->list;
        record.push.n_terms = k->list == NULL ? 0 : record.push.n_terms;
        record.push.body = k->bytes > PUSH_INLINE_BYTES ? lend(k) : k->copy;
    } else if ((record.kind == RECORD_SUMS || record.kind == RECORD_RESIDUALS) && k->list != NULL) {
        record.sums.nodes = k->list;
        record.sums.data = lend(k);
    }
    return record;
}

enum code record_store_restore(struct record_store *store, struct core *core, uint64_t now_ms,
                               struct error *error)
{
    list_each (link, &store->kept) {
        const struct record record = restored(list_entry(link, struct kept_record, link));
        if (core_restore(core, &record, now_ms, error) != CODE_OK)
            return error->code;
    }
    return core_end_restore(core, 0, error);
}
