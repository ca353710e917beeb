"""TLS, certificates and passwords."""

import asyncio
import os
import subprocess
import sys
from pathlib import Path

import pytest
from support import command, until

import understudy
from understudy import Client, Security, errors, prefix
from understudy.testing import Cluster


@pytest.fixture(scope="module")
def certs(tmp_path_factory):
    folder = tmp_path_factory.mktemp("secure") / "certs"
    command("cert", "node", "n1", "--dir", folder)
    command("cert", "user", "admin", "--dir", folder)
    return folder


@pytest.fixture(scope="module", autouse=True)
def admin(certs):
    """Starts the server, and returns a function that runs commands as its admin."""
    security = Security(ca=certs / "ca.crt", cert=certs / "user-admin.crt", key=certs / "user-admin.key")
    flags = [f"--tls-ca={security.ca}", f"--tls-cert={certs}/node-{{name}}.crt", f"--tls-key={certs}/node-{{name}}.key"]

    def run(line, **options):
        environment = os.environ | {"UNDERSTUDY_USER": ""}
        command(*line.split(), "--tls-cert", security.cert, "--tls-key", security.key, env=environment, **options)

    with Cluster(1, flags=flags, security=security) as cluster, pytest.MonkeyPatch.context() as patch:
        patch.setenv("UNDERSTUDY_ENDPOINTS", cluster.endpoints)
        patch.setenv("UNDERSTUDY_CLIENT_CA", str(security.ca))
        run("user add admin --role admin --no-password")
        run("role add shop --prefix shop/ --read --write")
        run("user add shop --role shop", input="a long secret\n")
        run("access enable")
        yield run


@pytest.fixture
def shop(monkeypatch, tmp_path):
    (tmp_path / "password").write_text("a long secret\n")
    monkeypatch.setenv("UNDERSTUDY_USER", "shop")
    monkeypatch.setenv("UNDERSTUDY_PASSWORD_FILE", str(tmp_path / "password"))
    with Client() as client:
        yield client


def test_a_certificate_names_the_user(certs, monkeypatch):
    async def main():
        async with understudy.asyncio.Client() as db:
            return await db.put("anywhere", "v")

    monkeypatch.setenv("UNDERSTUDY_CLIENT_CERT", str(certs / "user-admin.crt"))
    monkeypatch.setenv("UNDERSTUDY_CLIENT_KEY", str(certs / "user-admin.key"))
    assert asyncio.run(main())


def test_a_user_has_only_its_grants(shop):
    with shop.lock("shop/door"), pytest.raises(errors.PermissionDenied):
        shop.put("elsewhere", "v")


def test_tokens_are_replaced_when_they_are_revoked_or_expire(admin, shop):
    with shop.watch(prefix("shop/")) as watch:
        admin("config set token_lifetime=1s")
        admin("user passwd shop", input="a long secret\n")
        shop.put("shop/timer", "v", ttl=1.5)
        until(lambda: shop.get("shop/timer") is None)
        assert [next(watch).changes[0].value for _ in range(2)] == [b"v", None]
    admin("config set token_lifetime=1h")


@pytest.mark.parametrize("identity", [{}, {"user": "shop", "password": "wrong"}, {"token": "wrong"}])
def test_wrong_credentials_are_final(certs, identity):
    security = Security(ca=certs / "ca.crt", **identity)
    assert "'wrong'" not in repr(security)
    with Client(security=security) as db, pytest.raises(errors.Unauthenticated):
        db.put("shop/k", "v")


def test_another_ca_is_final(tmp_path):
    command("cert", "node", "n1", "--dir", tmp_path / "other")
    with Client(security=Security(ca=tmp_path / "other/ca.crt")) as db, pytest.raises(errors.TlsError):
        db.put("shop/k", "v")


def test_credentials_do_no_harm_without_access_control(understudy_server):
    assert understudy_server.client(security=Security(user="later", password="a long secret")).put("k", "v")


@pytest.mark.parametrize("saved", [b"a long secret", b"\xef\xbb\xbfa long secret\r\n"])
def test_a_password_file_may_come_from_windows(shop, tmp_path, saved):
    (tmp_path / "password").write_bytes(saved)
    with Client() as db:
        assert db.put("shop/k", "v")


def test_a_password_file_is_read_again_after_a_refusal(admin, shop, tmp_path, request):
    request.addfinalizer(lambda: admin("user passwd shop", input="a long secret\n"))
    assert shop.put("shop/k", "v")
    (tmp_path / "password").write_text("another long secret\n")
    admin("user passwd shop", input="another long secret\n")
    assert shop.put("shop/k", "v")


def test_a_password_from_a_pipe_serves_several_clients(shop, monkeypatch):
    readable, writable = os.pipe()
    with open(readable), open(writable, "w") as pipe:
        pipe.write("a long secret\n")
        pipe.close()
        monkeypatch.setenv("UNDERSTUDY_PASSWORD_FILE", f"/dev/fd/{readable}")
        security = Security.from_environment()
    for _ in range(2):
        with Client(security=security) as db:
            assert db.put("shop/k", "v")


def test_children_work_with_tls_a_password_and_a_host_name(shop):
    endpoints = os.environ["UNDERSTUDY_ENDPOINTS"].replace("127.0.0.1", "localhost")
    program = [sys.executable, "-B", Path(__file__).parent / "programs/forks.py", "shop/", "10"]
    environment = os.environ | {"UNDERSTUDY_ENDPOINTS": endpoints}
    assert subprocess.check_output(program, env=environment, text=True, timeout=120) == "done\n"


@pytest.mark.parametrize("encoding", ["utf-16", "utf-16-le", "latin-1"])
def test_a_password_file_in_another_encoding_is_refused(tmp_path, encoding):
    (tmp_path / "password").write_text("ein Schlüssel", encoding)
    with pytest.raises(errors.InvalidArgument, match="save it as UTF-8"):
        Client(security=Security(user="shop", password_file=tmp_path / "password"))
