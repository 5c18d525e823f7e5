"""What a browser gets over https, with a token as its password, and with an admin key."""

import base64
import http.client
import json
import subprocess

import pytest
from server import BIN, Server
from test_tls import SecureServer, any_server
from test_tokens import narrow

KEY = "0123456789abcdef" * 2


@pytest.fixture(scope="module")
def secure():
    with SecureServer() as server:
        yield server


def browse(address, path, password=None, is_secure=True):
    """Returns the answer and its body."""
    headers = {"Accept": "text/html,*/*"}
    if password is not None:
        headers["Authorization"] = "Basic " + base64.b64encode(f"me:{password}".encode()).decode()
    connection = http.client.HTTPConnection(*address, timeout=30)
    if is_secure:
        connection = http.client.HTTPSConnection(*address, timeout=30, context=any_server())
    try:
        connection.request("GET", path, headers=headers)
        answer = connection.getresponse()
        return answer, answer.read()
    finally:
        connection.close()


@pytest.mark.parametrize("password", [None, "", "secret", "gf1,key=" + "A" * 43])
def test_a_refusal_tells_how_to_enter_a_token(secure, password):
    answer, body = browse(secure.address, "/", password)
    assert answer.status == 401 and answer.headers["WWW-Authenticate"].startswith("Basic")
    assert answer.headers.get_content_type() == "text/plain"
    assert b"as the password" in body and b"gradfoldctl token new --role reader" in body
    assert b"GRADFOLD_TOKEN" not in body and b"gradfold token" not in body


def test_a_browser_without_https_is_told_to_use_it(secure):
    answer, body = browse(secure.address, "/", is_secure=False)
    assert answer.status == 426 and b"https" in body and b"GRADFOLD_TOKEN" not in body


def test_a_token_is_a_password_and_tells_which_jobs_it_shows(secure):
    assert browse(secure.address, "/", secure.token())[0].status == 200
    assert "only" not in json.loads(browse(secure.address, "/v1/jobs", secure.token())[1])
    token = narrow(secure.token(), "role=reader", "job=mine")
    assert json.loads(browse(secure.address, "/v1/jobs", token)[1])["only"] == "mine"


def test_the_command_fails_with_a_refused_token(secure):
    done = subprocess.run(
        [f"{BIN[0]}/gradfoldctl", "dashboard", "--port=0"],
        env={
            "GRADFOLD_SERVER": "{}:{}".format(*secure.address),
            "GRADFOLD_TOKEN": secure.token().rsplit("=", 1)[0] + "=" + "A" * 43,
        },
        capture_output=True,
        text=True,
        timeout=60,
        check=False,
    )
    assert (done.returncode, done.stdout) == (1, "")
    assert "was not issued by this server" in done.stderr


def test_an_admin_key_works_without_its_final_slash():
    with Server(environment={"GRADFOLDD_ADMIN_KEY": KEY}) as server:
        answer, _ = browse(server.admin, f"/{KEY}", is_secure=False)
        assert (answer.status, answer.headers["Location"]) == (302, f"./{KEY}/")
        for path in ("/", f"/{KEY[:-1]}", f"/{KEY[:-1]}0"):
            answer, body = browse(server.admin, path, is_secure=False)
            assert answer.status == 404 and KEY not in f"{answer.headers}{body}"
