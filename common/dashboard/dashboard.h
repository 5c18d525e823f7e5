/* The dashboard, for gradfoldd and for `gradfoldctl dashboard`. Both answer the same requests for
 * JSON. */
#pragma once

#include <microhttpd.h>
#include <stdbool.h>

/* Is there a file with this path, such as "/"? */
bool dashboard_has(const char *path);

/* Makes the answer to a request for a file, with all headers. Returns NULL without memory. */
struct MHD_Response *dashboard_file(const char *path);

/* Makes an answer that sends the browser from "/KEY" to "/KEY/", where the page's relative links
 * work. Returns NULL without memory. */
struct MHD_Response *dashboard_redirect(const char *key);

/* A browser will show the answer to a person, so it should not be JSON. */
bool dashboard_is_navigation(struct MHD_Connection *connection);

/* Adds the headers of all answers. type: for Content-Type */
void dashboard_add_headers(struct MHD_Response *response, const char *type);

/* Is it "localhost:7434", "127.0.0.1" or "[::1]:7434"? Any other name in a request from this
 * machine may be that of a web page that tries to read the jobs through a browser. */
bool dashboard_allows_host(const char *host);
