# A Docker host for test_docker.py: a container with an engine of its own, and a clone of gradfold.
FROM debian:trixie-slim
RUN apt-get update && \
    apt-get install -q -y --no-install-recommends ca-certificates curl docker-buildx docker-cli \
        docker-compose docker.io iproute2 openssl && \
    rm -rf /var/lib/apt/lists/* /var/cache/apt/*
COPY . /gradfold
WORKDIR /gradfold
# With cgroup v2, a group that has processes cannot pass its controllers on. So the processes move.
ENTRYPOINT ["sh", "-ec", "\
    if cd /sys/fs/cgroup && [ -e cgroup.controllers ]; then \
        mkdir -p init && xargs -rn1 <cgroup.procs >init/cgroup.procs; \
        sed 's/[^ ]*/+&/g' cgroup.controllers >cgroup.subtree_control; \
    fi; \
    exec dockerd --data-root /hosts/$(hostname)"]
