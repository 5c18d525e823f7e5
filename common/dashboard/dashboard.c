/* The files of the dashboard. The build compresses them and puts them into the program. */
#include "dashboard/dashboard.h"

#include <stdint.h>
#include <stdio.h>
#include <string.h>
#include <strings.h>

/* Defines NAME_start and NAME_end around the contents of FILE.gz. */
#define EMBED(name, file)                                                                   \
    __asm__(".pushsection .rodata\n" #name "_start:\n"                                      \
            ".incbin \"" DASHBOARD_FOLDER "/" file ".gz\"\n" #name "_end:\n.popsection\n"); \
    extern const char name##_start[] __attribute__((visibility("hidden")));                 \
    extern const char name##_end[] __attribute__((visibility("hidden")))

EMBED(dashboard_html, "index.html");
EMBED(dashboard_css, "dashboard.css");
EMBED(dashboard_js, "dashboard.js");
EMBED(dashboard_icon, "icon.svg");
EMBED(dashboard_charts, "dygraph.js");

static const struct dashboard_file {
    const char *path, *type, *start, *end;
} files[] = {
    {"/", "text/html; charset=utf-8", dashboard_html_start, dashboard_html_end},
    {"/dashboard.css", "text/css; charset=utf-8", dashboard_css_start, dashboard_css_end},
    {"/dashboard.js", "text/javascript; charset=utf-8", dashboard_js_start, dashboard_js_end},
    {"/icon.svg", "image/svg+xml", dashboard_icon_start, dashboard_icon_end},
    {"/dygraph.js", "text/javascript; charset=utf-8", dashboard_charts_start, dashboard_charts_end},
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
        (size_t)(file->end - file->start), (void *)(uintptr_t)file->start, MHD_RESPMEM_PERSISTENT);
    if (response == NULL)
        return NULL;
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
