#include "elastic/step/metrics.h"

#include <math.h>
#include <stdlib.h>
#include <string.h>

#include "lib/float_mode.h"

_Static_assert(METRICS_BYTES + sizeof(double) < (METRICS_WORDS - 1) * sizeof(uint32_t),
               "an empty name ends the list");

static void forget_means(struct metrics *metrics)
{
    while (metrics->n > 0)
        free((void *)(uintptr_t)metrics->means[--metrics->n].name);
}

void metrics_free(struct metrics *metrics)
{
    forget_means(metrics);
    free(metrics->means);
    free(metrics->weights);
}

bool metrics_add(struct metrics *metrics, const char *name, double value)
{
    const size_t name_bytes = strlen(name) + 1;
    if (sizeof value + name_bytes > METRICS_BYTES - metrics->bytes)
        return false;
    memcpy(metrics->list + metrics->bytes, &value, sizeof value);
    memcpy(metrics->list + metrics->bytes + sizeof value, name, name_bytes);
    metrics->bytes += sizeof value + name_bytes;
    return true;
}

const double *metrics_take(struct metrics *metrics)
{
    if (metrics->bytes == 0)
        return NULL;
    metrics->array[0] = 1;
    for (size_t i = 1; i < METRICS_WORDS; i++) {
        uint32_t word;
        memcpy(&word, metrics->list + (i - 1) * sizeof word, sizeof word);
        metrics->array[i] = word;
    }
    memset(metrics->list, 0, metrics->bytes);
    metrics->bytes = 0;
    return metrics->array;
}

/* Until the end of metrics_read(), `mean` is a sum. */
static bool add_to_mean(struct metrics *metrics, const char *name, double value, double weight)
{
    size_t i = 0;
    while (i < metrics->n && strcmp(metrics->means[i].name, name) != 0)
        i++;
    if (i == metrics->n) {
        gf_metric *means = realloc(metrics->means, (i + 1) * sizeof *means);
        if (means == NULL)
            return false;
        metrics->means = means;
        double *weights = realloc(metrics->weights, (i + 1) * sizeof *weights);
        if (weights == NULL)
            return false;
        metrics->weights = weights;
        means[i].name = strdup(name);
        if (means[i].name == NULL)
            return false;
        means[i].mean = weights[i] = 0;
        metrics->n++;
    }
    metrics->means[i].mean += value * weight;
    metrics->weights[i] += weight;
    return true;
}

/* Validates the list, because another worker has written it. */
static bool read_microbatch(struct metrics *metrics, const double *array, uint32_t step_weight)
{
    uint8_t list[sizeof metrics->list + 1] = {0};
    const double weight = round(array[0] * step_weight);
    for (size_t i = 1; i < METRICS_WORDS && weight > 0; i++) {
        const double number = round(array[i] / array[0]);
        const uint32_t word = number >= 0 && number <= UINT32_MAX ? (uint32_t)number : 0;
        memcpy(list + (i - 1) * sizeof word, &word, sizeof word);
    }
    for (size_t at = 0; at < METRICS_BYTES && list[at + sizeof(double)] != '\0';) {
        const char *name = (const char *)list + at + sizeof(double);
        double value;
        memcpy(&value, list + at, sizeof value);
        if (!add_to_mean(metrics, name, value, weight))
            return false;
        at += sizeof value + strlen(name) + 1;
    }
    return true;
}

bool metrics_read(struct metrics *metrics, const struct means *means)
{
    const struct layout *layout = means->layout;
    const float_mode mode = float_mode_reset();
    bool has_memory = true;
    forget_means(metrics);
    for (size_t i = layout_metrics(layout, 0); i < layout->n_arrays && has_memory; i++)
        if (means_has_array(means, i))
            has_memory = read_microbatch(metrics, means_array(means, i), means_weight(means, i));
    for (size_t i = 0; i < metrics->n; i++)
        metrics->means[i].mean /= metrics->weights[i];
    float_mode_set(mode);
    return has_memory;
}

/* NULL: the name has not the sign `sign`, or there is no such metric. */
static const gf_metric *find_partner(const struct metrics *metrics, const char *name, char sign,
                                     char partner_sign)
{
    for (const gf_metric *other = metrics->means;
         name[0] == sign && other < metrics->means + metrics->n; other++)
        if (other->name[0] == partner_sign && strcmp(other->name + 1, name + 1) == 0)
            return other;
    return NULL;
}

void metrics_choose_plotted(const struct metrics *metrics, uint64_t step,
                            struct plotted_metrics *plotted)
{
    plotted->step = step;
    plotted->n = 0;
    for (size_t i = 0; i < metrics->n && plotted->n < METRICS_PLOTTED; i++) {
        const gf_metric *metric = &metrics->means[i];
        const gf_metric *count = find_partner(metrics, metric->name, '+', '#');
        const char *name = metric->name + (count != NULL);
        if (strlen(name) > PLOTTED_NAME_BYTES ||
            find_partner(metrics, metric->name, '#', '+') != NULL)
            continue;
        memcpy(plotted->names[plotted->n], name, strlen(name) + 1);
        plotted->values[plotted->n++] = count != NULL ? metric->mean / count->mean : metric->mean;
    }
}
