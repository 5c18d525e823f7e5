/* A sorted array serves prefixes, and no choice of keys makes it slow. */
#include "core/rounds/key_table.h"

#include <stdlib.h>
#include <string.h>

#include "core/limits.h"

_Static_assert(sizeof(struct key_value) + 4 * sizeof(struct key_value *) < KEY_OWN_BYTES,
               "the cost of a value includes its place in the array");

uint64_t key_value_cost(const struct key_value *value)
{
    return KEY_OWN_BYTES + strlen(value->key) + value->bytes;
}

uint64_t key_table_bytes(const struct key_table *table)
{
    return table->value_bytes + table->n_answers * sizeof *table->answers;
}

/* Counts the keys whose first n bytes sort before those of the text. or_equal: and those in which
 * they are equal. */
static size_t count_before(const struct key_table *table, const char *text, size_t n, bool or_equal)
{
    size_t low = 0, high = table->n_values;
    while (low < high) {
        const size_t middle = low + (high - low) / 2;
        const int order = strncmp(table->values[middle]->key, text, n);
        if (order < 0 || (order == 0 && or_equal))
            low = middle + 1;
        else
            high = middle;
    }
    return low;
}

struct key_range key_table_find(const struct key_table *table, struct key_choice choice)
{
    const size_t n = strlen(choice.prefix) + choice.exact; /* the final NUL counts, too */
    return (struct key_range){count_before(table, choice.prefix, n, false),
                              count_before(table, choice.prefix, n, true)};
}

/* Returns the array with room for one more element. NULL: there is no memory. */
static void *with_room(void *array, size_t n, size_t *room, size_t size)
{
    if (n < *room)
        return array;
    void *larger = realloc(array, (2 * n + 8) * size);
    if (larger != NULL)
        *room = 2 * n + 8;
    return larger;
}

struct key_value *key_table_prepare(struct key_table *table, const struct key_value *value)
{
    struct key_value **values =
        with_room(table->values, table->n_values, &table->values_room, sizeof(struct key_value *));
    if (values == NULL)
        return NULL;
    table->values = values;
    const size_t key_bytes = strlen(value->key) + 1;
    struct key_value *kept = malloc(sizeof *kept + key_bytes + value->bytes);
    if (kept == NULL)
        return NULL;
    unsigned char *behind = (unsigned char *)(kept + 1);
    *kept = *value;
    kept->key = memcpy(behind, value->key, key_bytes);
    kept->data = behind + key_bytes;
    if (value->bytes > 0)
        memcpy(behind + key_bytes, value->data, value->bytes);
    return kept;
}

void key_table_insert(struct key_table *table, size_t at, struct key_value *kept)
{
    memmove(&table->values[at + 1], &table->values[at],
            (table->n_values++ - at) * sizeof(struct key_value *));
    table->values[at] = kept;
    table->value_bytes += key_value_cost(kept);
}

void key_table_erase(struct key_table *table, struct key_range range)
{
    if (range.begin == range.end)
        return;
    for (size_t i = range.begin; i < range.end; i++) {
        table->value_bytes -= key_value_cost(table->values[i]);
        free(table->values[i]);
    }
    memmove(&table->values[range.begin], &table->values[range.end],
            (table->n_values - range.end) * sizeof(struct key_value *));
    table->n_values -= range.end - range.begin;
}

const struct put_answer *key_table_answer(const struct key_table *table, uint64_t writer)
{
    for (size_t i = table->n_answers; i > 0; i--)
        if (table->answers[i - 1].writer == writer)
            return &table->answers[i - 1];
    return NULL;
}

bool key_table_prepare_answer(struct key_table *table)
{
    struct put_answer *answers =
        with_room(table->answers, table->n_answers, &table->answers_room, sizeof *answers);
    if (answers != NULL)
        table->answers = answers;
    return answers != NULL;
}

void key_table_remember(struct key_table *table, struct put_answer answer)
{
    const struct put_answer *last = key_table_answer(table, answer.writer);
    if (last != NULL || table->n_answers == LIMIT_WRITERS) {
        const size_t at = last == NULL ? 0 : (size_t)(last - table->answers);
        memmove(&table->answers[at], &table->answers[at + 1],
                (--table->n_answers - at) * sizeof answer);
    }
    table->answers[table->n_answers++] = answer;
}

void key_table_free(struct key_table *table)
{
    key_table_erase(table, (struct key_range){0, table->n_values});
    free(table->values);
    free(table->answers);
}
