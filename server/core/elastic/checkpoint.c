#include "core/elastic/checkpoint.h"

#include <inttypes.h>
#include <stdlib.h>
#include <string.h>

#include "core/elastic/elastic_job.h"
#include "core/rounds/admission.h"
#include "core/rounds/memory.h"
#include "core/rounds/pushes.h"
#include "core/state.h"

enum {
    PIECE_OWN_BYTES = 1024, /* the structures of a piece, and its records in a store's memory */
    SPARE_PIECES = 2        /* room for pieces that arrive twice, or that a pull still reads */
};

static const char no_memory[] = "memory is exhausted";

/* -- Pieces -- */

static int compare_piece_names(const struct piece_name *a, const struct piece_name *b)
{
    if (a->hash != b->hash)
        return a->hash < b->hash ? -1 : 1;
    if (a->check != b->check)
        return a->check < b->check ? -1 : 1;
    return (a->bytes > b->bytes) - (a->bytes < b->bytes);
}

/* Both point to a pointer to a name. A piece begins with its name. */
static int compare_name_pointers(const void *a, const void *b)
{
    return compare_piece_names(*(void *const *)a, *(void *const *)b);
}

static struct piece *find_among(struct piece *const *table, size_t n, struct piece_name name)
{
    const void *key = &name;
    struct piece *const *found =
        n == 0 ? NULL : bsearch(&key, table, n, sizeof *table, compare_name_pointers);
    return found == NULL ? NULL : *found;
}

struct piece *piece_find(const struct checkpoints *all, struct piece_name name)
{
    return find_among(all->table, all->n_table, name);
}

struct piece_name push_piece_name(const struct push *push)
{
    return (struct piece_name){push->print.contributions[0], push->print.contributions[1],
                               (uint32_t)push->body_bytes};
}

static bool table_reserve(struct checkpoints *all, size_t more)
{
    if (all->n_table + more <= all->capacity)
        return true;
    const size_t capacity = most(all->n_table + more, all->capacity + all->capacity / 2);
    struct piece **table = realloc(all->table, capacity * sizeof *table);
    all->table = table != NULL ? table : all->table;
    uint64_t *kept = realloc(all->kept, capacity * sizeof *kept);
    all->kept = kept != NULL ? kept : all->kept;
    if (table != NULL && kept != NULL)
        all->capacity = capacity;
    return table != NULL && kept != NULL;
}

/* Appends a missing piece to the table, which must have room. NULL: there is no memory. */
static struct piece *table_append(struct checkpoints *all, struct piece_name name)
{
    struct piece *piece = malloc(sizeof *piece);
    if (piece == NULL)
        return NULL;
    *piece = (struct piece){.name = name, .refs = 1, .words = name.bytes / sizeof(int32_t)};
    piece->node = (struct node){.name = "",
                                .shape = &piece->words,
                                .ndim = 1,
                                .dtype = DTYPE_I32,
                                .elements = piece->words,
                                .bytes = name.bytes};
    list_init(&piece->link);
    return all->table[all->n_table++] = piece;
}

static void table_sort(struct checkpoints *all)
{
    if (all->n_table > 1)
        qsort(all->table, all->n_table, sizeof *all->table, compare_name_pointers);
}

void piece_store(struct checkpoints *all, struct piece *piece, struct push *push)
{
    piece->push = push;
    piece->serial = ++all->last_serial;
    list_append(&all->stored, &piece->link);
    all->n_missing--;
}

void piece_unref(struct core *core, struct piece *piece)
{
    if (piece == NULL || --piece->refs > 0)
        return;
    if (piece->push != NULL)
        push_end(core, piece->push);
    free(piece);
}

/* Marks the pieces of the checkpoint. Returns the staging of those that were not marked before. */
static uint64_t mark_pieces(const struct checkpoint *checkpoint)
{
    uint64_t bytes = 0;
    for (size_t i = 0; i < checkpoint->n_pieces; i++) {
        struct piece *piece = checkpoint->pieces[i];
        if (!piece->is_marked)
            bytes += piece->name.bytes + sizeof(struct push) + sizeof(struct term);
        piece->is_marked = true;
    }
    return bytes;
}

/* Drops the pieces that no checkpoint and no loan lists, and leaves no piece marked. */
static void drop_unlisted(struct core *core, struct checkpoints *all)
{
    size_t n = 0;
    for (size_t i = 0; i < all->n_table; i++)
        all->table[i]->is_marked = false;
    mark_pieces(&all->current);
    mark_pieces(&all->pending);
    for (size_t i = 0; i < all->n_table; i++) {
        struct piece *piece = all->table[i];
        if (piece->is_marked || piece->loans > 0) {
            piece->is_marked = false;
            all->table[n++] = piece;
        } else {
            list_remove(&piece->link);
            piece_unref(core, piece);
        }
    }
    all->n_table = n;
}

/* -- Checkpoints -- */

static void checkpoint_free(struct checkpoint *checkpoint)
{
    free(checkpoint->pieces);
    free(checkpoint->serials);
    *checkpoint = (struct checkpoint){.pieces = NULL};
}

static bool checkpoint_allocate(struct checkpoint *checkpoint, size_t n_pieces)
{
    checkpoint->pieces = malloc(n_pieces * sizeof *checkpoint->pieces);
    checkpoint->serials = malloc(n_pieces * sizeof *checkpoint->serials);
    checkpoint->n_pieces = n_pieces;
    return checkpoint->pieces != NULL && checkpoint->serials != NULL;
}

static void keep_record_room(struct core *core, struct checkpoints *all, uint64_t bytes)
{
    core->kept_record_bytes += bytes - all->kept_record_bytes;
    all->kept_record_bytes = bytes;
}

void checkpoints_init(struct checkpoints *all)
{
    *all = (struct checkpoints){.table = NULL};
    list_init(&all->stored);
    list_init(&all->loans);
}

void checkpoints_end(struct core *core, struct checkpoints *all)
{
    loans_end_all(core, all);
    checkpoint_free(&all->current);
    checkpoint_free(&all->pending);
    drop_unlisted(core, all);
    keep_record_room(core, all, 0);
    free(all->missing);
    free(all->table);
    free(all->kept);
    checkpoints_init(all);
}

uint64_t checkpoints_record_room(const struct checkpoints *all, size_t n_listed)
{
    return 2 * RECORD_OWN_BYTES + all->spec_bytes +
           (all->n_table + all->current.n_pieces + 2 * n_listed) * sizeof(uint64_t);
}

static enum code check_listed_pieces(const struct save_offer *offer, struct error *error)
{
    if (offer->n_pieces == 0 || offer->n_pieces > LIMIT_PIECES)
        return error_set(error, CODE_INVALID_ARGUMENT, "a checkpoint has 1 to %d pieces, not %zu",
                         LIMIT_PIECES, offer->n_pieces);
    for (size_t i = 0; i < offer->n_pieces; i++)
        if (offer->pieces[i].bytes == 0 || offer->pieces[i].bytes % sizeof(int32_t) != 0)
            return error_set(error, CODE_INVALID_ARGUMENT,
                             "piece %zu has %" PRIu32 " bytes, which is no positive multiple of 4",
                             i, offer->pieces[i].bytes);
    return CODE_OK;
}

/* Fills listed->pieces, and appends the unknown ones to the table. False: there is no memory. */
static bool resolve_pieces(struct checkpoints *all, const struct save_offer *offer,
                           struct checkpoint *listed)
{
    const size_t n = offer->n_pieces, n_known = all->n_table;
    const struct piece_name **sorted = malloc(n * sizeof *sorted);
    bool has_memory = sorted != NULL && table_reserve(all, n);
    for (size_t i = 0; has_memory && i < n; i++)
        sorted[i] = &offer->pieces[i];
    if (has_memory)
        qsort(sorted, n, sizeof *sorted, compare_name_pointers);
    struct piece *piece = NULL;
    for (size_t i = 0; has_memory && i < n; i++) {
        if (piece == NULL || compare_piece_names(&piece->name, sorted[i]) != 0)
            piece = find_among(all->table, n_known, *sorted[i]);
        if (piece == NULL)
            piece = table_append(all, *sorted[i]);
        listed->pieces[sorted[i] - offer->pieces] = piece;
        has_memory = piece != NULL;
    }
    free(sorted);
    table_sort(all);
    return has_memory;
}

/* Sets `missing` to the first index of each missing piece. Returns the bytes of these pieces. */
static uint64_t list_missing(const struct checkpoint *listed, uint32_t *missing, size_t *n_missing)
{
    uint64_t bytes = 0;
    for (size_t i = 0; i < listed->n_pieces; i++) {
        struct piece *piece = listed->pieces[i];
        if (piece->push != NULL || piece->is_marked)
            continue;
        piece->is_marked = true;
        missing[(*n_missing)++] = (uint32_t)i;
        bytes += piece->name.bytes;
    }
    for (size_t i = 0; i < *n_missing; i++)
        listed->pieces[missing[i]]->is_marked = false;
    return bytes;
}

/* The next checkpoint will lack about as much as this one. To reserve that now refuses a state that
 * is too large in the first steps, when little is lost. */
static struct reservation reservation_for_list(const struct part *part,
                                               const struct checkpoint *listed,
                                               uint64_t missing_bytes)
{
    const struct checkpoints *all = &part->training->checkpoints;
    struct reservation reservation = part->reservation;
    uint64_t largest = 0;
    for (size_t i = 0; i < listed->n_pieces; i++)
        largest = most(largest, listed->pieces[i]->name.bytes);
    const uint64_t new_bytes = mark_pieces(listed), old_bytes = mark_pieces(&all->current);
    const uint64_t other_bytes = all->current.pieces == NULL ? 0 : most(old_bytes, missing_bytes);
    const uint64_t needed = new_bytes + other_bytes;
    if (needed + largest > reservation.staging) /* the spare room takes small changes */
        reservation.staging = needed + SPARE_PIECES * largest + needed / 64;
    reservation.keys = most(reservation.keys, 2 * listed->n_pieces * PIECE_OWN_BYTES);
    return reservation;
}

enum code checkpoints_list(struct core *core, const struct save_offer *offer, struct reply *reply)
{
    struct checkpoints *all = &reply->part->training->checkpoints;
    if (check_listed_pieces(offer, &reply->error) != CODE_OK)
        return reply->error.code;
    struct checkpoint listed = {.step = offer->step, .hash = offer->hash};
    uint32_t *missing = malloc(offer->n_pieces * sizeof *missing);
    size_t n_missing = 0;
    uint64_t missing_bytes = 0;
    enum code code;
    if (checkpoint_allocate(&listed, offer->n_pieces) && missing != NULL &&
        resolve_pieces(all, offer, &listed)) {
        missing_bytes = list_missing(&listed, missing, &n_missing);
        const struct reservation needed = reservation_for_list(reply->part, &listed, missing_bytes);
        code = admission_grow(core, reply->part, &needed, reply);
    } else {
        code = error_set(&reply->error, CODE_RESOURCE_EXHAUSTED, no_memory);
    }
    checkpoint_free(code == CODE_OK ? &all->pending : &listed);
    free(code == CODE_OK ? all->missing : missing);
    if (code == CODE_OK) {
        all->pending = listed;
        all->missing = missing;
        all->n_missing = n_missing;
        all->saved_bytes = missing_bytes;
        keep_record_room(core, all, checkpoints_record_room(all, listed.n_pieces));
    }
    drop_unlisted(core, all);
    return code;
}

void checkpoints_commit(struct core *core, struct checkpoints *all)
{
    checkpoint_free(&all->current);
    all->current = all->pending;
    all->pending = (struct checkpoint){.pieces = NULL};
    drop_unlisted(core, all);
    keep_record_room(core, all, 0);
}

void checkpoints_describe(struct checkpoints *all, struct training_change *change)
{
    struct checkpoint *current = &all->current;
    for (size_t i = 0; i < current->n_pieces; i++)
        current->serials[i] = current->pieces[i]->serial;
    change->step = current->step;
    change->hash = current->hash;
    change->non_finite = current->non_finite;
    change->pieces = current->serials;
    change->n_pieces = current->n_pieces;
    change->kept = all->kept;
    change->n_kept = 0;
    list_each (link, &all->stored)
        all->kept[change->n_kept++] = list_entry(link, struct piece, link)->serial;
}

/* -- Loans -- */

bool loan_begin(struct checkpoints *all, struct loan *loan)
{
    const struct checkpoint *current = &all->current;
    if (current->pieces == NULL)
        return true;
    if ((loan->pieces = malloc(current->n_pieces * sizeof *loan->pieces)) == NULL)
        return false;
    loan->from = all;
    loan->n_pieces = current->n_pieces;
    for (size_t i = 0; i < loan->n_pieces; i++)
        (loan->pieces[i] = current->pieces[i])->loans++;
    list_append(&all->loans, &loan->link);
    return true;
}

void loan_end(struct core *core, struct loan *loan)
{
    if (loan->from == NULL)
        return;
    for (size_t i = 0; i < loan->n_pieces; i++)
        loan->pieces[i]->loans--;
    drop_unlisted(core, loan->from);
    list_remove(&loan->link);
    free(loan->pieces);
    *loan = (struct loan){.from = NULL};
}

bool loans_end_all(struct core *core, struct checkpoints *all)
{
    const bool has_loans = !list_empty(&all->loans);
    list_each (link, &all->loans)
        loan_end(core, list_entry(link, struct loan, link));
    return has_loans;
}

/* -- Restoring: until its end, the table is ascending by serial -- */

const char *checkpoints_restore_piece(struct checkpoints *all, uint64_t serial, struct push *push)
{
    if (serial <= all->last_serial || serial == UINT64_MAX)
        return "the pieces of a checkpoint are not in their order";
    struct piece *piece = table_reserve(all, 1) ? table_append(all, push_piece_name(push)) : NULL;
    if (piece == NULL)
        return no_memory;
    all->last_serial = serial - 1;
    all->n_missing = 1;
    piece_store(all, piece, push);
    return NULL;
}

static int compare_serial(const void *serial, const void *piece)
{
    const uint64_t a = *(const uint64_t *)serial, b = (*(struct piece *const *)piece)->serial;
    return (a > b) - (a < b);
}

const char *checkpoints_restore(struct checkpoints *all, const struct training_change *change)
{
    struct checkpoint *current = &all->current;
    checkpoint_free(current);
    if (change->n_pieces == 0)
        return NULL;
    *current = (struct checkpoint){
        .step = change->step, .hash = change->hash, .non_finite = change->non_finite};
    const char *why = checkpoint_allocate(current, change->n_pieces) ? NULL : no_memory;
    for (size_t i = 0; why == NULL && i < change->n_pieces; i++) {
        struct piece **found = all->n_table == 0
                                   ? NULL
                                   : bsearch(&change->pieces[i], all->table, all->n_table,
                                             sizeof *found, compare_serial);
        if (found == NULL)
            why = "a checkpoint lacks a piece";
        else
            current->pieces[i] = *found;
    }
    if (why != NULL)
        checkpoint_free(current);
    return why;
}

void checkpoints_end_restore(struct checkpoints *all)
{
    table_sort(all);
}
