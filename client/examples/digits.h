/* The model of worker.c: softmax regression on images of handwritten digits. It uses no
 * gradfold. table.c has a model of its own for the same images. */
#ifndef EXAMPLES_DIGITS_H
#define EXAMPLES_DIGITS_H

#include <math.h>
#include <stdbool.h>
#include <stdint.h>
#include <stdio.h>
#include <string.h>

enum {
    IMAGES = 1797,
    TRAINING_IMAGES = 1500,
    INPUTS = 65,
    CLASSES = 10,
    BATCH = 8
};

static float images[IMAGES][INPUTS]; /* 8 x 8 pixels, and a constant 1 for the bias */
static int labels[IMAGES];
static float weights[CLASSES][INPUTS];

/* Each line of the file has 64 grey values from 0 to 16, and then the digit. */
static bool load_images(const char *path)
{
    FILE *file = fopen(path, "r");
    if (file == NULL)
        return false;
    bool is_read = true;
    for (int i = 0; i < IMAGES && is_read; i++) {
        for (int j = 0; j < INPUTS - 1 && is_read; j++) {
            is_read = fscanf(file, "%f,", &images[i][j]) == 1;
            images[i][j] /= 16;
        }
        images[i][INPUTS - 1] = 1;
        if (is_read)
            is_read = fscanf(file, "%d", &labels[i]) == 1 && labels[i] >= 0 && labels[i] < CLASSES;
    }
    fclose(file);
    return is_read;
}

/* Turns the digits' scores into probabilities, and returns the likeliest digit. */
static int softmax(float scores[CLASSES])
{
    float total = 0;
    int best = 0;
    for (int c = 0; c < CLASSES; c++) {
        scores[c] = expf(scores[c]);
        total += scores[c];
        best = scores[c] > scores[best] ? c : best;
    }
    for (int c = 0; c < CLASSES; c++)
        scores[c] /= total;
    return best;
}

/* Returns the likeliest digit, and gives the probability of each. */
static inline int predict(const float image[INPUTS], float probabilities[CLASSES])
{
    for (int c = 0; c < CLASSES; c++) {
        probabilities[c] = 0;
        for (int j = 0; j < INPUTS; j++)
            probabilities[c] += weights[c][j] * image[j];
    }
    return softmax(probabilities);
}

/* Returns the mean cross-entropy loss of the batch with this number, and writes its gradient. */
static inline double compute_gradient(uint64_t batch, float gradient[CLASSES][INPUTS])
{
    double loss = 0;
    memset(gradient, 0, sizeof weights);
    for (uint64_t n = batch * BATCH; n < (batch + 1) * BATCH; n++) {
        const uint64_t i = n % TRAINING_IMAGES;
        float probabilities[CLASSES];
        predict(images[i], probabilities);
        loss -= log((double)probabilities[labels[i]]) / (double)BATCH;
        for (int c = 0; c < CLASSES; c++)
            for (int j = 0; j < INPUTS; j++)
                gradient[c][j] +=
                    (probabilities[c] - (float)(c == labels[i])) * images[i][j] / (float)BATCH;
    }
    return loss;
}

static inline void update_weights(float gradient[CLASSES][INPUTS])
{
    for (int c = 0; c < CLASSES; c++)
        for (int j = 0; j < INPUTS; j++)
            weights[c][j] -= gradient[c][j]; /* SGD with the learning rate 1 */
}

/* right: how many test images got the right digit. */
static void print_result(int right, const void *model, size_t model_bytes)
{
    unsigned long long hash = 0xcbf29ce484222325; /* FNV-1a */
    for (size_t i = 0; i < model_bytes; i++)
        hash = (hash ^ ((const unsigned char *)model)[i]) * 0x100000001b3;
    printf("test accuracy %.1f %%, weights %016llx\n", 100.0 * right / (IMAGES - TRAINING_IMAGES),
           hash);
}

static inline void print_accuracy_and_hash(void)
{
    float probabilities[CLASSES];
    int right = 0;
    for (int i = TRAINING_IMAGES; i < IMAGES; i++)
        right += predict(images[i], probabilities) == labels[i];
    print_result(right, weights, sizeof weights);
}

#endif
