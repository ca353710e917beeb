"""Runs examples/python/shop.py."""

import json
import re
import runpy
import socket
import subprocess
import sys
from contextlib import ExitStack
from urllib.parse import urlencode
from urllib.request import HTTPCookieProcessor, ProxyHandler, Request, build_opener

import pytest
from support import ROOT

EXAMPLES = ROOT / "examples/python"


def test_the_recipes_show_the_code_of_the_service():
    page = (ROOT / "docs/guide/recipes.md").read_text().split("## A web service")[1].split("## An outbox")[0]
    service = (EXAMPLES / "shop.py").read_text().replace("\n\n\n", "\n\n")
    assert [block in service for block in re.findall(r"```python\n(.*?)```", page, re.DOTALL)] == [True, True]


def test_the_service_takes_each_payment_once_through_a_failover(understudy_cluster):
    with ExitStack() as stack:

        def start(*arguments, **options):
            process = stack.enter_context(subprocess.Popen([sys.executable, "-B", *arguments], cwd=EXAMPLES, **options))
            stack.callback(process.terminate)
            return process

        listener = stack.enter_context(socket.create_server(("127.0.0.1", 0)))
        descriptor = listener.fileno()
        start(
            "-m", "gunicorn", "--preload", "--workers=2", f"--bind=fd://{descriptor}", "shop:app", pass_fds=[descriptor]
        )
        worker = start("shop.py", stdout=subprocess.PIPE, text=True)
        browser = build_opener(ProxyHandler({}), HTTPCookieProcessor())

        def call(method, path, **form):
            url = f"http://127.0.0.1:{listener.getsockname()[1]}{path}"
            with browser.open(Request(url, urlencode(form).encode() or None, method=method), timeout=60) as answer:
                return json.load(answer)

        call("POST", "/login", user="ann")
        amounts = list(range(1, 16))
        for cents in amounts:
            assert call("PUT", f"/payments/{cents:02}", cents=cents) == {"cents": cents}
            if cents == 7:
                understudy_cluster.kill_primary()
            assert call("PUT", f"/payments/{cents:02}", cents=999) == {"cents": cents}

        first = call("GET", "/payments")
        second = call("GET", f"/payments?cursor={first['cursor']}")
        assert (first["cents"] + second["cents"], second["cursor"]) == (amounts, None)
        assert call("GET", "/revenue") == {"cents": sum(amounts)}

        missing = {f"ann has paid {cents}\n" for cents in amounts}
        while missing:
            missing.discard(next(worker.stdout))


@pytest.fixture(scope="module")
def app(understudy_session_server):
    shop = runpy.run_path(str(EXAMPLES / "shop.py"))
    with shop["db"]:
        yield shop["app"]


def browser_of(app, user):
    browser = app.test_client()
    browser.post("/login", data={"user": user})
    return browser


def test_a_cursor_shows_nothing_of_other_users(app):
    for cents, user in enumerate(["ann", "bob", "cy"], 1):
        browser_of(app, user).put("/payments/1", data={"cents": cents})
    bob = browser_of(app, "bob")
    assert [bob.get(f"/payments?cursor={cursor}").json["cents"] for cursor in ("00", "ff")] == [[2], []]
    assert bob.get("/payments?cursor=no").status_code == 400


def test_a_request_needs_a_session_and_is_limited(app):
    assert app.test_client().get("/revenue").status_code == 401
    browser = browser_of(app, "eager")
    assert [browser.get("/revenue").status_code for _ in range(101)] == [200] * 100 + [429]
