gradfold_layer(admin
    SOURCES activity.c admin.c answer.c elastic_json.c history.c http.c job_json.c metrics.c
        outlook.c route.c text.c tunnel.c
    LINKS dashboard access unauthenticated tls core log base PkgConfig::UV PkgConfig::MICROHTTPD m
)
