/* Prints gradients as text. */
#pragma once

#include <stdio.h>

#include "graph.h"

/* Prints "ID CONTRIBUTIONS ELEMENT…" with floats in hexadecimal. */
void print_gradient(FILE *file, const struct node *node, size_t id, uint64_t contributions,
                    const void *elements);
