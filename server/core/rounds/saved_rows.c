/* Bytes are saved in cells of a cache line, whatever the size of a row. The reader never touches a
 * saved cell of the weights, and a fold changes no other. So the fold itself needs no lock. */
#include "core/rounds/saved_rows.h"

#include <pthread.h>
#include <stdlib.h>
#include <string.h>

#include "core/rounds/memory.h"
#include "fold/rows.h"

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

static struct sizes sizes_of(struct saved_sizes image)
{
    const uint64_t bytes = image.bytes, ends = 2 * image.n_arrays;
    const uint64_t dense_cells = image.dense_bytes / CELL_BYTES + ends;
    const uint64_t all_table_cells = (bytes - image.dense_bytes) / CELL_BYTES + ends;
    const uint64_t table_cells = least(all_table_cells, bytes / TABLE_SHARE / sizeof(struct cell));
    return (struct sizes){.bytes = bytes,
                          .pages = bytes / PAGE_BYTES + 1,
                          .all_table_cells = all_table_cells,
                          .table_cells = table_cells,
                          .cells = 1 + table_cells + dense_cells};
}

uint64_t saved_rows_bytes(struct saved_sizes image)
{
    const struct sizes sizes = sizes_of(image);
    return sizes.pages * sizeof(struct page) + sizes.cells * sizeof(struct cell);
}

struct saved_rows *saved_rows_new(struct saved_sizes image)
{
    const struct sizes sizes = sizes_of(image);
    struct saved_rows *saved =
        sizes.cells > UINT32_MAX ? nullptr : calloc(1, sizeof *saved + saved_rows_bytes(image));
    if (saved == nullptr)
        return nullptr;
    pthread_mutex_init(&saved->mutex, nullptr);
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

void saved_rows_lock(struct saved_rows *saved)
{
    if (saved != nullptr)
        pthread_mutex_lock(&saved->mutex);
}

void saved_rows_unlock(struct saved_rows *saved)
{
    if (saved != nullptr)
        pthread_mutex_unlock(&saved->mutex);
}

/* -- Saving -- */

uint64_t saved_rows_cost(uint64_t row_bytes, uint64_t n)
{
    return row_bytes == 0 ? 0 : n * cells_under(row_bytes);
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

static void save_cell(struct saved_rows *saved, const struct image_span *span, uint64_t number,
                      bool is_of_table)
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
    const uint64_t offset = number * CELL_BYTES - span->offset;
    memcpy(cell->data, *span->data + offset, least(CELL_BYTES, span->bytes - offset));
    page->first = at;
    page->saved |= UINT64_C(1) << index;
    saved->table_cells += is_of_table;
}

/* `at` is in the span. */
static void save_range(struct saved_rows *saved, const struct image_span *span, uint64_t at,
                       uint64_t bytes, bool is_of_table)
{
    const uint64_t offset = span->offset + at;
    const uint64_t first = most(offset / CELL_BYTES, saved->read_pages * PAGE_CELLS);
    for (uint64_t number = first; bytes > 0 && number * CELL_BYTES < offset + bytes; number++)
        save_cell(saved, span, number, is_of_table);
}

static uint64_t row_offset(const struct changed_rows *rows, uint64_t i)
{
    return rows->offset + id_at(rows->numbers, i) * rows->row_bytes;
}

void saved_rows_keep(struct saved_rows *saved, const struct image_span *span,
                     const struct changed_rows *rows)
{
    pthread_mutex_lock(&saved->mutex);
    for (uint64_t i = 0; i < rows->n; i++) {
        const uint64_t ahead = row_offset(rows, least(i + AHEAD_ROWS, rows->n - 1));
        if (ahead < span->bytes) {
            __builtin_prefetch(&saved->pages[(span->offset + ahead) / PAGE_BYTES]);
            __builtin_prefetch(*span->data + ahead);
        }
        if (row_offset(rows, i) < span->bytes)
            save_range(saved, span, row_offset(rows, i), rows->row_bytes, true);
    }
    pthread_mutex_unlock(&saved->mutex);
}

void saved_rows_keep_dense(struct saved_rows *saved, const struct image_span *span, uint64_t offset,
                           uint64_t bytes)
{
    pthread_mutex_lock(&saved->mutex);
    save_range(saved, span, offset, bytes, false);
    pthread_mutex_unlock(&saved->mutex);
}

/* -- Reading -- */

/* A range of the image, and where its copy goes. */
struct request {
    const struct image_span *span;
    uint64_t begin, end;
    unsigned char *to;
};

/* Copies what the request has of the range from `begin` to `end`. `from` has the version's bytes from
 * `offset` on. */
static void copy_overlap(const struct request *request, const unsigned char *from, uint64_t offset,
                         uint64_t begin, uint64_t end)
{
    begin = most(begin, request->begin);
    end = least(end, request->end);
    if (begin < end)
        memcpy(request->to + (begin - request->begin), from + (begin - offset), end - begin);
}

static void read_page(const struct saved_rows *saved, uint64_t number,
                      const struct request *request)
{
    const struct page *page = &saved->pages[number];
    const struct image_span *span = request->span;
    const uint64_t offset = number * PAGE_BYTES;
    uint64_t unsaved = offset; /* where a run of unsaved cells begins */
    for (uint64_t bits = page->saved; bits != 0; bits &= bits - 1) {
        const uint64_t cell = offset + (uint64_t)__builtin_ctzll(bits) * CELL_BYTES;
        copy_overlap(request, *span->data, span->offset, unsaved, cell);
        unsaved = cell + CELL_BYTES;
    }
    copy_overlap(request, *span->data, span->offset, unsaved, offset + PAGE_BYTES);
    for (uint32_t at = page->first; at != 0; at = saved->cells[at].next) {
        const uint64_t cell = offset + saved->cells[at].index * CELL_BYTES;
        copy_overlap(request, saved->cells[at].data, cell, cell, cell + CELL_BYTES);
    }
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

void saved_rows_read(struct saved_rows *saved, const struct image_span *span, uint64_t offset,
                     uint64_t bytes, unsigned char *to)
{
    const struct request request = {span, offset, offset + bytes, to};
    pthread_mutex_lock(&saved->mutex);
    for (uint64_t number = offset / PAGE_BYTES; number * PAGE_BYTES < request.end; number++)
        read_page(saved, number, &request);
    while (saved->read_pages < request.end / PAGE_BYTES)
        pass_page(saved);
    pthread_mutex_unlock(&saved->mutex);
}
