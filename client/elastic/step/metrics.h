/* Named numbers that travel with the gradients.
 *
 * The server can only add. So each micro-batch has an array of its own, to which no other one adds.
 * Its first element is 1, and each further one has 4 bytes of a list: a double and a name, then the
 * next. The mean of the array is the array times its part of the step's weight. The first element
 * tells that factor, and the others are small enough to be rounded back. */
#pragma once

#include "elastic/step/means.h"

enum {
    METRICS_BYTES = 4000,
    METRICS_MICROBATCHES_MAX = 4096,
    METRICS_PLOTTED = 16,
    PLOTTED_NAME_BYTES = 63
};

/* The metrics of a step, on their way to the dashboard. */
struct plotted_metrics {
    uint64_t step;
    size_t n;
    char names[METRICS_PLOTTED][PLOTTED_NAME_BYTES + 1];
    double values[METRICS_PLOTTED];
};

struct metrics {
    /* The metrics of the micro-batch that is being computed. */
    uint8_t list[(METRICS_WORDS - 1) * sizeof(uint32_t)];
    size_t bytes;
    double array[METRICS_WORDS];

    /* The metrics of the whole step. */
    gf_metric *means; /* each entry owns its name */
    double *weights;
    size_t n;
};

void metrics_free(struct metrics *metrics);

/* Returns false if the list is full. */
bool metrics_add(struct metrics *metrics, const char *name, double value);

/* Returns the array for the micro-batch, and empties the list. NULL: the list was empty. */
const double *metrics_take(struct metrics *metrics);

/* Sets `means` from those of a step. Returns false without memory. */
bool metrics_read(struct metrics *metrics, const struct means *means);

/* Takes the first means of metrics_read() whose names fit. A pair "+NAME" and "#NAME" is a sum and
 * a count, and becomes their quotient NAME. */
void metrics_choose_plotted(const struct metrics *metrics, uint64_t step,
                            struct plotted_metrics *plotted);
