/* Translates the gf_rows of a pull into their messages. */
#pragma once

#include "gradfold/gradfold.h"
#include "proto/header.h"

/* Checks and copies args->rows, of which there must be some. *rows is one block for free(), and is
 * set on success only. It has the order that the server needs. */
gf_code pulled_rows_copy(const gf_pull_args *args, Gradfold__V1__RowIds ***rows, gf_error *error);

/* Checks args->rows, and adds the number of their ids to *n_ids. */
gf_code pulled_rows_count(const gf_pull_args *args, size_t *n_ids, gf_error *error);
