# Tests tunnel.c, route.c.
"""A browser on another machine, or behind a published port of a container, has no token."""

from cluster import run_script

KEY = "0123456789abcdef" * 2


def test_only_the_admin_key_replaces_https_and_the_token_for_other_machines(tmp_path):
    said = run_script(
        tmp_path,
        f"""
        ip address add 10.9.0.1/32 dev lo
        gradfoldd --listen 127.0.0.1:1 --admin 0.0.0.0:80 --port-file plain 2>log &
        await test -e plain
        GRADFOLDD_ADMIN_KEY={KEY} \\
            gradfoldd --listen 127.0.0.1:2 --admin 0.0.0.0:81 --port-file keyed 2>log &
        await test -e keyed
        status() {{
            exec 3<>/dev/tcp/10.9.0.1/$1
            env printf 'GET %s HTTP/1.0\\r\\nHost: any.example\\r\\n\\r\\n' $2 >&3
            read -r _ status _ <&3
            echo $status
        }}
        status 80 /v1/jobs
        status 81 /v1/jobs
        status 81 /{KEY[:-1]}0/v1/jobs
        status 81 /{KEY}/v1/jobs""",
    )
    assert said.split() == ["426", "404", "404", "200"]


def test_the_admin_key_opens_nothing_on_the_port_for_workers(tmp_path):
    said = run_script(
        tmp_path,
        f"""
        GRADFOLDD_ADMIN_KEY={KEY} gradfoldd --listen 0.0.0.0:7433 --port-file ports 2>log &
        await test -e ports
        for path in /v1/jobs /{KEY}/v1/jobs; do
            exec 3<>/dev/tcp/127.0.0.1/7433
            env printf 'GET %s HTTP/1.0\\r\\n\\r\\n' $path >&3
            read -r _ status _ <&3
            echo $status
        done
        gradfoldctl status""",
    )
    assert said.split()[:2] == ["426", "404"] and ": ready" in said
