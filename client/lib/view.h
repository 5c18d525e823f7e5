/* Views: the sums of a pull with `view`. They lie in memory of the server (link/view_pin.h), or in
 * memory of the view if the connection shares none. */
#pragma once

#include "lib/client.h"

/* Makes an empty view. NULL: there is no memory. */
gf_view *view_new(void);

/* Sets the `data` of each gradient to new memory of the view. */
gf_code view_place(gf_view *view, gf_gradient *gradients, size_t n, gf_error *error);

/* Returns at least `bytes` zeros, valid as long as the view. NULL: there is no memory. */
const void *view_zeros(gf_client *client, gf_view *view, uint64_t bytes);

/* Transfers the pin to the view, so the server keeps the sums until the view is freed. */
void view_hold(gf_client *client, gf_view *view, struct view_pin *pin);

/* Separates all views from the handle, which is being closed. */
void views_closed(gf_client *client);
