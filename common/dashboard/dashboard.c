/* The files of the dashboard. The build compresses them and puts them into the program. */
#include "dashboard/dashboard.h"

#include <stdint.h>
#include <stdio.h>
#include <string.h>
#include <strings.h>

static const unsigned char page[] = {
#embed "index.html.gz"
};
static const unsigned char style[] = {
#embed "dashboard.css.gz"
};
static const unsigned char script[] = {
#embed "dashboard.js.gz"
};
static const unsigned char icon[] = {
#embed "icon.svg.gz"
};
static const unsigned char charts[] = {
#embed "dygraph.js.gz"
};

static const struct dashboard_file {
    const char *path, *type;
    const unsigned char *data;
    size_t bytes;
} files[] = {
    {"/", "text/html; charset=utf-8", page, sizeof page},
    {"/dashboard.css", "text/css; charset=utf-8", style, sizeof style},
    {"/dashboard.js", "text/javascript; charset=utf-8", script, sizeof script},
    {"/icon.svg", "image/svg+xml", icon, sizeof icon},
    {"/dygraph.js", "text/javascript; charset=utf-8", charts, sizeof charts},
};

static const struct dashboard_file *find_file(const char *path)
{
    for (size_t i = 0; i < sizeof files / sizeof *files; i++)
        if (strcmp(files[i].path, path) == 0)
            return &files[i];
    return NULL;
}

bool dashboard_has(const char *path)
{
    return find_file(path) != NULL;
}

void dashboard_add_headers(struct MHD_Response *response, const char *type)
{
    MHD_add_response_header(response, "Content-Type", type);
    MHD_add_response_header(response, "Cache-Control", "no-store");
    MHD_add_response_header(response, "X-Content-Type-Options", "nosniff");
}

struct MHD_Response *dashboard_file(const char *path)
{
    const struct dashboard_file *file = find_file(path);
    struct MHD_Response *response = MHD_create_response_from_buffer(
        file->bytes, (void *)(uintptr_t)file->data, MHD_RESPMEM_PERSISTENT);
    if (response == nullptr)
        return nullptr;
    dashboard_add_headers(response, file->type);
    MHD_add_response_header(response, "Content-Encoding", "gzip");
    MHD_add_response_header(response, "Content-Security-Policy",
                            "default-src 'self'; base-uri 'none'; form-action 'none'; "
                            "frame-ancestors 'none'");
    return response;
}

struct MHD_Response *dashboard_redirect(const char *key)
{
    char location[512];
    struct MHD_Response *response = MHD_create_response_from_buffer(0, "", MHD_RESPMEM_PERSISTENT);
    snprintf(location, sizeof location, "./%s/", key);
    if (response != NULL)
        MHD_add_response_header(response, "Location", location);
    return response;
}

bool dashboard_is_navigation(struct MHD_Connection *connection)
{
    const char *accept = MHD_lookup_connection_value(connection, MHD_HEADER_KIND, "Accept");
    return accept != NULL && strstr(accept, "text/html") != NULL;
}

bool dashboard_allows_host(const char *host)
{
    static const char local[] = "localhost";
    size_t n = host[0] == '[' ? strcspn(host, "]") + 1 : strcspn(host, ":");
    return strncmp(host, "[::1]", 5) == 0 ||
           (n == sizeof local - 1 && strncasecmp(host, local, n) == 0) ||
           (strncmp(host, "127.", 4) == 0 && strspn(host, "0123456789.") == n);
}
