"""Tests of the private CA, using real openssl commands and TLS handshakes."""

from __future__ import annotations

import json
import shutil
import socket
import ssl
import threading
import time
from pathlib import Path

import pytest

from fogactors.deploy.certs import NAMES, create_certs
from fogactors.deploy.env import COOKIE
from fogactors.deploy.secrets import CERTIFICATES, of_certs
from fogactors.errors import ConfigError
from tests.support.errors import Mentions, raises
from tests.support.tls import set_expiry

pytestmark = pytest.mark.system


def handshake(folder: Path, name: str, client_folder: Path | None = None) -> None:
    """Perform a TLS handshake with strict verification. Raise `ssl.SSLError` if it fails.

    The client trusts the CA in `client_folder`, or by default in the server's `folder`.
    """
    server = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
    server.load_cert_chain(folder / "server.crt", folder / "server.key")
    client = ssl.create_default_context(cafile=str((client_folder or folder) / "ca.crt"))
    client.verify_flags |= ssl.VERIFY_X509_STRICT  # Python 3.13's default
    left, right = socket.socketpair()
    left.settimeout(10)
    right.settimeout(10)

    def serve() -> None:
        try:
            with server.wrap_socket(left, server_side=True) as ours:
                ours.recv(1)
        except OSError:  # Only the client's result matters.
            left.close()

    thread = threading.Thread(target=serve)
    thread.start()
    try:
        with client.wrap_socket(right, server_hostname=name) as theirs:
            theirs.send(b"x")
    finally:
        right.close()
        thread.join(10)
    assert not thread.is_alive()


def test_server_certificate_is_valid_for_listed_names(tmp_path):
    folder = tmp_path / "certs"
    found = create_certs(folder, ["fog.example", "10.0.0.11"])
    assert found.made == ("ca.key", "ca.crt", "server.key", "server.crt")
    assert set(found.names) == {*NAMES, "fog.example", "10.0.0.11"}
    for name in found.names:
        handshake(folder, name)
    with pytest.raises(ssl.SSLCertVerificationError, match="rabbitmq4"):
        handshake(folder, "rabbitmq4")


def test_keys_are_private_and_no_temporary_files_remain(tmp_path):
    folder = tmp_path / "certs"
    create_certs(folder)
    assert {each.name: each.stat().st_mode & 0o777 for each in folder.iterdir() if each.suffix == ".key"} == {
        "ca.key": 0o600,
        "server.key": 0o600,
    }
    assert folder.stat().st_mode & 0o777 == 0o700
    assert sorted(each.name for each in folder.iterdir()) == ["ca.crt", "ca.key", "server.crt", "server.key"]


@pytest.mark.slow
def test_valid_certificate_is_reused_and_renewal_keeps_ca(tmp_path):
    create_certs(tmp_path)
    ca, server = (tmp_path / "ca.crt").read_bytes(), (tmp_path / "server.crt").read_bytes()
    assert create_certs(tmp_path).made == ()
    assert (tmp_path / "server.crt").read_bytes() == server
    assert create_certs(tmp_path, ["10.0.0.11"]).made == ("server.key", "server.crt")
    assert create_certs(tmp_path, ["10.0.0.11"]).made == ()
    assert create_certs(tmp_path, renew=True).made == ("server.key", "server.crt")
    assert (tmp_path / "ca.crt").read_bytes() == ca
    handshake(tmp_path, "redis")


def test_expiring_certificate_is_renewed(tmp_path):
    create_certs(tmp_path, days=29)
    assert create_certs(tmp_path).made == ("server.key", "server.crt")
    assert create_certs(tmp_path).made == ()


def test_certificate_with_mismatched_key_is_renewed(tmp_path):
    create_certs(tmp_path / "a")
    create_certs(tmp_path / "b")
    (tmp_path / "b" / "server.key").replace(tmp_path / "a" / "server.key")
    assert create_certs(tmp_path / "a").made == ("server.key", "server.crt")
    handshake(tmp_path / "a", "rabbitmq1")


def test_ca_key_is_required_only_for_signing(tmp_path):
    create_certs(tmp_path)
    (tmp_path / "ca.key").rename(tmp_path / "elsewhere")
    assert create_certs(tmp_path).made == ()
    with raises(ConfigError, "ca.crt", "server.key", "server.crt", "ca.key"):
        create_certs(tmp_path, renew=True)
    assert not (tmp_path / "ca.key").exists()


@pytest.mark.parametrize("name", ["a b", "a,DNS:evil", "-x", "", "x\ny"])
def test_invalid_hostname_is_rejected_before_creating_files(tmp_path, name):
    with raises(ConfigError, repr(name)):
        create_certs(tmp_path / "certs", [name])
    assert not (tmp_path / "certs").exists()


def test_missing_openssl_error_explains_what_to_install(tmp_path, monkeypatch):
    monkeypatch.setenv("PATH", str(tmp_path))
    with raises(ConfigError, "apt install openssl"):
        create_certs(tmp_path / "certs")


def test_command_creates_certificates_once(fog):
    code, out, err = fog("certs", "--host", "10.0.0.11")
    assert (code, err) == (0, "")
    first, second = out.splitlines()
    assert first == "certs: ca.key, ca.crt, server.key, server.crt"
    assert second == Mentions("rabbitmq1", "rabbitmq2", "rabbitmq3", "redis", "localhost", "127.0.0.1")
    code, out, _ = fog("certs", "--json")
    assert json.loads(out)["made"] == []


def test_renewal_keeps_the_added_host_names(tmp_path):
    create_certs(tmp_path, ["fog.example", "10.0.0.11"])
    assert {"fog.example", "10.0.0.11"} <= set(create_certs(tmp_path, renew=True).names)


def test_expired_certificate_is_renewed(tmp_path):
    create_certs(tmp_path)
    set_expiry(tmp_path / "server.crt", tmp_path / "ca.crt", time.time() - 60)
    with pytest.raises(ssl.SSLCertVerificationError, match="expired"):
        handshake(tmp_path, "redis")
    assert create_certs(tmp_path).made == ("server.key", "server.crt")
    handshake(tmp_path, "redis")


def deployed(folder: Path, target: Path) -> Path:
    """Write the files that the containers would receive to `target`, and return it."""
    target.mkdir()
    for secret in of_certs("fog", folder, {COOKIE: "cookie"}):
        (target / CERTIFICATES[secret.key]).write_bytes(secret.content)
    return target


def test_consecutive_steps_of_ca_replacement_trust_each_other(tmp_path):
    folder = tmp_path / "certs"
    create_certs(folder)
    before = deployed(folder, tmp_path / "before")
    create_certs(folder, renew_ca=True)
    during = deployed(folder, tmp_path / "during")
    assert (folder / "previous-ca.key").stat().st_mode & 0o777 == 0o600
    for file in folder.glob("previous-*"):
        file.unlink()
    after = deployed(folder, tmp_path / "after")

    for other in (before, during, after):
        handshake(during, "redis", other)
        handshake(other, "redis", during)
    for server, client in ((before, after), (after, before)):
        with pytest.raises(ssl.SSLCertVerificationError):
            handshake(server, "redis", client)


def test_unfinished_ca_replacement_is_not_overwritten(tmp_path):
    folder = tmp_path / "certs"
    create_certs(folder)
    create_certs(folder, renew_ca=True)
    copy = shutil.copytree(folder, tmp_path / "copy")
    with raises(ConfigError, "previous-ca.crt", "fogactors deploy up"):
        create_certs(folder, renew_ca=True)
    assert all(file.read_bytes() == (copy / file.name).read_bytes() for file in folder.iterdir())


def test_expiring_ca_must_be_replaced(tmp_path, monkeypatch):
    with monkeypatch.context() as patch:
        patch.setattr("fogactors.deploy.certs.CA_DAYS", 29)
        create_certs(tmp_path)
    with raises(ConfigError, "ca.crt", "fogactors deploy certs --renew-ca"):
        create_certs(tmp_path)
    create_certs(tmp_path, renew_ca=True)
    assert create_certs(tmp_path).made == ()
