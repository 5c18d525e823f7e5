/* The stories. Each function must print exactly the text file of its name. */
#pragma once

#include "stage.h"

struct story {
    const char *file; /* without .txt */
    const char *title;
    void (*play)(struct stage *stage);
};

extern const struct story stories[];
extern const size_t n_stories;
