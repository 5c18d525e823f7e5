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


def test_the_tool_finds_the_key_among_the_variables_of_its_server(tmp_path):
    said = run_script(
        tmp_path,
        f"""
        export GRADFOLDD_ADMIN_KEY={KEY}
        gradfoldd --port-file ports 2>log &
        await test -e ports
        gradfoldctl status
        ! GRADFOLDD_ADMIN_KEY= gradfoldctl status""",
    )
    assert ": ready" in said and "http://HOST:PORT/KEY/" in said and KEY not in said
