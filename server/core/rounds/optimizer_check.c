#include "core/rounds/optimizer_check.h"

#include <float.h>
#include <inttypes.h>
#include <string.h>

#include "base/checked.h"
#include "core/rounds/id_tables.h"

/* -- Checking -- */

static enum code check_number(const struct optimizer *optimizer, enum optimizer_number number,
                              struct error *error)
{
    const double value = optimizer->numbers[number];
    const char *kind = optimizer_name(optimizer->kind), *name = optimizer_number_name(number);
    if (!optimizer_has_number(optimizer->kind, number))
        return value == 0 ? CODE_OK
                          : error_set(error, CODE_INVALID_ARGUMENT, "%s has no %s", kind, name);
    if (number == NUMBER_BETA1 || number == NUMBER_BETA2)
        return value >= 0 && value < 1
                   ? CODE_OK
                   : error_set(error, CODE_INVALID_ARGUMENT,
                               "%s: %s is %g, and must be at least 0 and below 1", kind, name,
                               value);
    const double low = number == NUMBER_EPS ? FLT_MIN : 0; /* eps keeps a division defined */
    const double high = number == NUMBER_LR ? RATE_MAX : FLT_MAX;
    if (!(value >= low && value <= high))
        return error_set(error, CODE_INVALID_ARGUMENT,
                         "%s: %s is %g, and must be from %.2g to %.7g", kind, name, value, low,
                         high);
    return CODE_OK;
}

/* nullptr is allowed. */
static enum code check_optimizer(const struct optimizer *optimizer, struct error *error)
{
    if (optimizer == nullptr)
        return CODE_OK;
    if (optimizer->kind == OPTIMIZER_UNSET || (unsigned)optimizer->kind >= OPTIMIZER_KINDS)
        return error_set(error, CODE_INVALID_ARGUMENT, "the optimizer %d is unknown",
                         (int)optimizer->kind);
    for (enum optimizer_number number = 0; number < OPTIMIZER_NUMBERS; number++)
        if (check_number(optimizer, number, error) != CODE_OK)
            return error->code;
    if (optimizer->nesterov && optimizer->numbers[NUMBER_MOMENTUM] == 0)
        return error_set(error, CODE_INVALID_ARGUMENT, "nesterov needs SGD with a momentum");
    if (optimizer->rowwise && optimizer->kind != OPTIMIZER_ADAGRAD)
        return error_set(error, CODE_INVALID_ARGUMENT, "rowwise needs Adagrad");
    return CODE_OK;
}

static enum code check_raw_ids(const struct node_spec *node, struct error *error)
{
    uint64_t width, bytes;
    if (node->capacity == 0)
        return node->stored_rows == 0
                   ? CODE_OK
                   : error_set(error, CODE_INVALID_ARGUMENT, "stored_rows needs a capacity");
    if (node->rows == 0 || node->shape[0] != 0 || node->capacity > INT64_MAX)
        return error_set(error, CODE_INVALID_ARGUMENT,
                         "a table with raw ids has `rows`, a capacity below 2^63, and no fixed "
                         "number of rows in its shape");
    if (!shape_size((enum dtype)node->dtype, node->shape + 1, node->ndim - 1, &width, &bytes) ||
        bytes > LIMIT_ROW_BYTES)
        return error_set(error, CODE_RESOURCE_EXHAUSTED, "a row has at most %d bytes",
                         LIMIT_ROW_BYTES);
    const uint64_t most = node->capacity < ID_INDEX_ROWS_MAX ? node->capacity : ID_INDEX_ROWS_MAX;
    if (node->stored_rows > most || node->stored_rows * bytes > MEMORY_BYTES_MAX / 4)
        return error_set(error, CODE_RESOURCE_EXHAUSTED,
                         "%" PRIu64 " initial rows exceed the capacity of %" PRIu64,
                         node->stored_rows, most);
    return CODE_OK;
}

/* Such a table has no bytes, so no limit bounds its rows, or the size of a rowwise state. */
static bool has_empty_rows(const struct node_spec *node)
{
    for (size_t d = 1; d < node->ndim; d++)
        if (node->shape[d] == 0)
            return true;
    return false;
}

static enum code check_held_node(const struct part_spec *spec, const struct node_spec *node,
                                 struct error *error)
{
    const struct optimizer *optimizer = part_spec_optimizer(node, spec->optimizer);
    const struct uniform *init = node->init;
    if (check_optimizer(node->optimizer, error) != CODE_OK)
        return error->code;
    if (node->rows == 0 && optimizer != nullptr && optimizer->rowwise)
        return error_set(error, CODE_INVALID_ARGUMENT,
                         "rowwise needs a table, and this node has no `rows`. Give that optimizer "
                         "only to the tables");
    if (optimizer != nullptr && optimizer->rowwise && has_empty_rows(node))
        return error_set(error, CODE_INVALID_ARGUMENT, "rowwise needs rows that have elements");
    if (node->rows == 0 && init != nullptr)
        return error_set(
            error, CODE_INVALID_ARGUMENT,
            "`init` needs a table, and this node has no `rows`. Give it initial weights");
    if (init != nullptr &&
        !(init->low >= -FLT_MAX && init->low <= init->high && init->high <= FLT_MAX))
        return error_set(
            error, CODE_INVALID_ARGUMENT,
            "`init` goes from %g to %g. It needs two finite numbers, the smaller first", init->low,
            init->high);
    return check_raw_ids(node, error);
}

/* An export has the ids of the table T as the tensor "T.ids". */
static enum code check_name_of_ids(const struct part_spec *spec, const size_t *tables,
                                   size_t n_tables, const char *name, struct error *error)
{
    const char *dot = strrchr(name, '.');
    if (dot == nullptr || dot == name || strcmp(dot, ".ids") != 0)
        return CODE_OK;
    const size_t n = (size_t)(dot - name);
    for (size_t i = 0; i < n_tables; i++) {
        const char *table = spec->nodes[tables[i]].name;
        if (strncmp(table, name, n) == 0 && table[n] == '\0')
            return error_set(error, CODE_INVALID_ARGUMENT,
                             "the name '%.80s' stands for the ids of the table '%.80s'", name,
                             table);
    }
    return CODE_OK;
}

static bool uses_optimizers(const struct part_spec *spec)
{
    for (const struct node_spec *n = spec->nodes; n < spec->nodes + spec->n_nodes; n++)
        if (n->optimizer != nullptr || n->init != nullptr || n->capacity > 0 || n->stored_rows > 0)
            return true;
    return spec->optimizer != nullptr;
}

enum code optimizers_check(const struct part_spec *spec, struct error *error)
{
    if (spec->n_nodes == 0 ? spec->optimizer == nullptr : !uses_optimizers(spec))
        return CODE_OK;
    if (!spec->rules.holds_weights)
        return error_set(error, CODE_INVALID_ARGUMENT,
                         "an optimizer, `init` and `capacity` need a job that holds weights. "
                         "Pass `initial`, which may be empty");
    if (check_optimizer(spec->optimizer, error) != CODE_OK)
        return error->code;
    size_t tables[LIMIT_ID_TABLES], n_tables = 0;
    for (size_t i = 0; i < spec->n_nodes; i++) {
        if (check_held_node(spec, &spec->nodes[i], error) != CODE_OK) {
            error_prefix(error, "node %zu '%.80s': ", i, spec->nodes[i].name);
            return error->code;
        }
        if (spec->nodes[i].capacity > 0 && n_tables == LIMIT_ID_TABLES)
            return error_set(error, CODE_RESOURCE_EXHAUSTED,
                             "a job has at most %d tables with raw ids", LIMIT_ID_TABLES);
        if (spec->nodes[i].capacity > 0)
            tables[n_tables++] = i;
    }
    for (size_t i = 0; i < spec->n_nodes; i++)
        if (check_name_of_ids(spec, tables, n_tables, spec->nodes[i].name, error) != CODE_OK)
            return error->code;
    return CODE_OK;
}

/* -- Comparing -- */

static enum code compare_optimizer(const struct optimizer *is, const struct optimizer *asked,
                                   struct error *error)
{
    if (is->kind != asked->kind)
        return error_set(error, CODE_ALREADY_EXISTS, "the optimizer is %s, not %s",
                         optimizer_name(is->kind), optimizer_name(asked->kind));
    for (enum optimizer_number number = 0; number < OPTIMIZER_NUMBERS; number++)
        if (is->numbers[number] != asked->numbers[number])
            return error_set(error, CODE_ALREADY_EXISTS, "%s is %.15g, not %.15g%s",
                             optimizer_number_name(number), is->numbers[number],
                             asked->numbers[number],
                             number == NUMBER_LR ? " (a push can carry its own)" : "");
    if (is->nesterov != asked->nesterov)
        return error_set(error, CODE_ALREADY_EXISTS, "nesterov is %s", is->nesterov ? "on" : "off");
    if (is->rowwise != asked->rowwise)
        return error_set(error, CODE_ALREADY_EXISTS, "rowwise is %s", is->rowwise ? "on" : "off");
    return CODE_OK;
}

static enum code compare_held_node(const struct held_node *held, const struct node_spec *node,
                                   struct error *error)
{
    const struct uniform *is = &held->init, *asked = node->init;
    if (held->has_own_optimizer != (node->optimizer != nullptr))
        return error_set(error, CODE_ALREADY_EXISTS, "it has %s optimizer of its own",
                         held->has_own_optimizer ? "an" : "no");
    if ((held->table != nullptr) != (node->capacity > 0))
        return error_set(error, CODE_ALREADY_EXISTS, "it takes %sraw ids",
                         held->table != nullptr ? "" : "no ");
    if (held->has_init != (asked != nullptr) ||
        (held->has_init &&
         (is->low != asked->low || is->high != asked->high || is->seed != asked->seed)))
        return held->has_init ? error_set(error, CODE_ALREADY_EXISTS,
                                          "init is Uniform(%.15g, %.15g, seed=%" PRIu64 ")",
                                          is->low, is->high, is->seed)
                              : error_set(error, CODE_ALREADY_EXISTS, "it has no init");
    return node->optimizer == nullptr ? CODE_OK
                                      : compare_optimizer(&held->optimizer, node->optimizer, error);
}

enum code optimizers_compare(const struct part *part, const struct part_spec *spec,
                             struct error *error)
{
    const struct optimizer add = {.kind = OPTIMIZER_ADD};
    enum code code = compare_optimizer(&part->optimizer,
                                       spec->optimizer != nullptr ? spec->optimizer : &add, error);
    for (size_t i = 0; i < spec->n_nodes && code == CODE_OK; i++) {
        code = compare_held_node(&part->held[i], &spec->nodes[i], error);
        if (code != CODE_OK)
            error_prefix(error, "node %zu: ", i);
    }
    /* Without a named reduction, changes are added, but gradients are averaged. */
    if (code == CODE_OK && part_has_optimizers(part) &&
        part->rules.sums_by_default != spec->rules.sums_by_default &&
        part->optimizer_kinds >> OPTIMIZER_SGD != 0)
        code = error_set(error, CODE_ALREADY_EXISTS, "it was created %s reduction=\"sum\"",
                         part->rules.sums_by_default ? "without" : "with");
    if (code != CODE_OK)
        error_prefix(error, "the job exists with a different spec: ");
    return code;
}
