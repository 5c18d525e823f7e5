/* Tells people how two states differ. */
#pragma once

#include "gradfold/elastic.h"

enum {
    DIFFERENCE_TEXT_MAX = 200
};

/* Returns false if the states are equal. Otherwise writes a text such as "2 of 6 arrays differ,
 * 'head.bias' by 3.1e-02 of its largest value". All arrays must be valid. */
bool state_difference(const gf_state *a, const gf_state *b, char text[static DIFFERENCE_TEXT_MAX]);
