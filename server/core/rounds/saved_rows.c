/* Bytes are saved in cells of a cache line, whatever the size of a row. The reader never touches a
 * saved cell of the weights, and a fold changes no other. So the fold itself needs no lock. */
#include "core/rounds/saved_rows.h"

#include <pthread.h>
#include <stdlib.h>
#include <string.h>

#include "core/rounds/memory.h"
#include "core/rounds/weights.h"

constexpr uint64_t CELL_BYTES = 64;
constexpr uint64_t PAGE_CELLS = 64; /* the bits of page.saved */
constexpr uint64_t PAGE_BYTES = PAGE_CELLS * CELL_BYTES;
constexpr uint64_t TABLE_SHARE = 20;
constexpr uint64_t AHEAD_ROWS =
    8; /* rows lie far apart, so they are fetched before they are needed */

struct cell {
    uint32_t next; /* in its page, or among the spare cells; 0: none */
    uint16_t index;
    bool is_of_table;
    unsigned char data[CELL_BYTES];
};

struct page {
    uint64_t saved; /* one bit for each cell */
    uint32_t first; /* the list of its saved cells; 0: empty */
};

struct saved_rows {
    pthread_mutex_t mutex;
    const unsigned char *weights;
    uint64_t bytes;
    uint64_t read_pages; /* the reader is past so many pages */
    uint64_t table_cells, table_cells_max;
    uint64_t all_table_cells;
    uint32_t last_cell; /* later cells have never been used, and take no memory yet */
    uint32_t spare;
    struct cell *cells; /* from index 1 on */
    struct page pages[];
};

struct sizes {
    uint64_t bytes, pages, all_table_cells, table_cells, cells;
};

static uint64_t cells_under(uint64_t bytes)
{
    return (bytes + 2 * CELL_BYTES - 2) / CELL_BYTES; /* the bytes need not be aligned */
}

static uint64_t row_bytes(const struct node *table)
{
    return table_width(table) * dtype_size(table->dtype);
}

static struct sizes sizes_of(const struct tape *tape)
{
    uint64_t bytes = 0, all_table_cells = 0, dense_cells = 0;
    for (const struct node *n = tape->nodes; n < tape->nodes + tape->size; n++) {
        bytes = n->offset + n->bytes;
        *(n->rows > 0 ? &all_table_cells : &dense_cells) += cells_under(n->bytes);
    }
    const uint64_t table_cells = least(all_table_cells, bytes / TABLE_SHARE / sizeof(struct cell));
    return (struct sizes){.bytes = bytes,
                          .pages = bytes / PAGE_BYTES + 1,
                          .all_table_cells = all_table_cells,
                          .table_cells = table_cells,
                          .cells = 1 + table_cells + dense_cells};
}

uint64_t saved_rows_bytes(const struct tape *tape)
{
    const struct sizes sizes = sizes_of(tape);
    return sizes.pages * sizeof(struct page) + sizes.cells * sizeof(struct cell);
}

struct saved_rows *saved_rows_new(const struct tape *tape, const unsigned char *weights)
{
    const struct sizes sizes = sizes_of(tape);
    struct saved_rows *saved =
        sizes.cells > UINT32_MAX ? nullptr : calloc(1, sizeof *saved + saved_rows_bytes(tape));
    if (saved == nullptr)
        return nullptr;
    pthread_mutex_init(&saved->mutex, nullptr);
    saved->weights = weights;
    saved->bytes = sizes.bytes;
    saved->all_table_cells = sizes.all_table_cells;
    saved->table_cells_max = sizes.table_cells;
    saved->cells = (void *)(saved->pages + sizes.pages);
    return saved;
}

void saved_rows_free(struct saved_rows *saved)
{
    if (saved != nullptr)
        pthread_mutex_destroy(&saved->mutex);
    free(saved);
}

/* -- Saving -- */

uint64_t saved_rows_cost(const struct node *table, uint64_t n)
{
    return row_bytes(table) == 0 ? 0 : n * cells_under(row_bytes(table));
}

bool saved_rows_fit(struct saved_rows *saved, uint64_t cost)
{
    pthread_mutex_lock(&saved->mutex);
    const uint64_t read = saved->read_pages * PAGE_BYTES, max = saved->table_cells_max;
    const bool fits =
        saved->table_cells + cost <= grown_allowance(max, read, saved->bytes) ||
        least(saved->all_table_cells, cells_under(left_of(saved->bytes, read))) <= max;
    pthread_mutex_unlock(&saved->mutex);
    return fits;
}

static void save_cell(struct saved_rows *saved, uint64_t number, bool is_of_table)
{
    struct page *page = &saved->pages[number / PAGE_CELLS];
    const uint16_t index = number % PAGE_CELLS;
    if (page->saved >> index & 1)
        return;
    const uint32_t at = saved->spare != 0 ? saved->spare : ++saved->last_cell;
    struct cell *cell = &saved->cells[at];
    saved->spare = cell->next;
    cell->next = page->first;
    cell->index = index;
    cell->is_of_table = is_of_table;
    const uint64_t offset = number * CELL_BYTES;
    memcpy(cell->data, saved->weights + offset, least(CELL_BYTES, saved->bytes - offset));
    page->first = at;
    page->saved |= UINT64_C(1) << index;
    saved->table_cells += is_of_table;
}

static void save_range(struct saved_rows *saved, uint64_t offset, uint64_t bytes, bool is_of_table)
{
    const uint64_t first = most(offset / CELL_BYTES, saved->read_pages * PAGE_CELLS);
    for (uint64_t number = first; bytes > 0 && number * CELL_BYTES < offset + bytes; number++)
        save_cell(saved, number, is_of_table);
}

static uint64_t row_offset(const struct node *table, uint64_t bytes, const unsigned char *ids,
                           uint64_t i)
{
    uint64_t id;
    memcpy(&id, ids + i * sizeof id, sizeof id);
    return table->offset + id * bytes;
}

void saved_rows_keep(struct saved_rows *saved, const struct node *table, const unsigned char *ids,
                     uint64_t n)
{
    const uint64_t bytes = row_bytes(table);
    pthread_mutex_lock(&saved->mutex);
    for (uint64_t i = 0; i < n; i++) {
        const uint64_t ahead = row_offset(table, bytes, ids, least(i + AHEAD_ROWS, n - 1));
        __builtin_prefetch(&saved->pages[ahead / PAGE_BYTES]);
        __builtin_prefetch(saved->weights + ahead);
        save_range(saved, row_offset(table, bytes, ids, i), bytes, true);
    }
    pthread_mutex_unlock(&saved->mutex);
}

void saved_rows_keep_dense(struct saved_rows *saved, uint64_t offset, uint64_t bytes)
{
    pthread_mutex_lock(&saved->mutex);
    save_range(saved, offset, bytes, false);
    pthread_mutex_unlock(&saved->mutex);
}

/* -- Reading -- */

/* A range of the weights, and where its copy goes. */
struct request {
    uint64_t begin, end;
    unsigned char *to;
};

/* `from` has the version's bytes from `offset` on. */
static void copy_overlap(const struct request *request, const unsigned char *from, uint64_t offset,
                         uint64_t bytes)
{
    const uint64_t begin = most(offset, request->begin), end = least(offset + bytes, request->end);
    if (begin < end)
        memcpy(request->to + (begin - request->begin), from + (begin - offset), end - begin);
}

static void read_page(const struct saved_rows *saved, uint64_t number,
                      const struct request *request)
{
    const struct page *page = &saved->pages[number];
    const uint64_t offset = number * PAGE_BYTES;
    uint64_t unsaved = offset; /* where a run of unsaved cells begins */
    for (uint64_t bits = page->saved; bits != 0; bits &= bits - 1) {
        const uint64_t cell = offset + (uint64_t)__builtin_ctzll(bits) * CELL_BYTES;
        copy_overlap(request, saved->weights + unsaved, unsaved, cell - unsaved);
        unsaved = cell + CELL_BYTES;
    }
    if (unsaved < saved->bytes)
        copy_overlap(request, saved->weights + unsaved, unsaved, offset + PAGE_BYTES - unsaved);
    for (uint32_t at = page->first; at != 0; at = saved->cells[at].next)
        copy_overlap(request, saved->cells[at].data, offset + saved->cells[at].index * CELL_BYTES,
                     CELL_BYTES);
}

static void pass_page(struct saved_rows *saved)
{
    struct page *page = &saved->pages[saved->read_pages++];
    while (page->first != 0) {
        const uint32_t at = page->first;
        struct cell *cell = &saved->cells[at];
        page->first = cell->next;
        cell->next = saved->spare;
        saved->spare = at;
        saved->table_cells -= cell->is_of_table;
    }
}

void saved_rows_read(struct saved_rows *saved, uint64_t offset, uint64_t bytes, unsigned char *to)
{
    const struct request request = {offset, offset + bytes, to};
    pthread_mutex_lock(&saved->mutex);
    for (uint64_t number = offset / PAGE_BYTES; number * PAGE_BYTES < request.end; number++)
        read_page(saved, number, &request);
    while (saved->read_pages < request.end / PAGE_BYTES)
        pass_page(saved);
    pthread_mutex_unlock(&saved->mutex);
}
