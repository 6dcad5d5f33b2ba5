"""TLS-only servers with certificates from a private certificate authority."""

from __future__ import annotations

import base64
import http.client
import json
import ssl
import subprocess
import tempfile
import time
from collections.abc import Mapping
from pathlib import Path
from typing import Any

from tests.roles.sentinel.lan import OUTSIDE
from tests.services import RabbitMQ, RedisServer, ServiceFailed
from tests.services.releases import Release
from tests.services.routes import HOME

_NAMES = f"subjectAltName=DNS:localhost,IP:127.0.0.1,IP:{OUTSIDE}"
# Before OpenSSL 3.4, only `openssl ca` accepts an exact expiry, and it requires a configuration file.
_SIGNING = """
[ca]
default_ca = signing
[signing]
database = {folder}/index
new_certs_dir = {folder}
rand_serial = yes
default_md = sha256
copy_extensions = copy
policy = policy
x509_extensions = extensions
[policy]
commonName = supplied
[extensions]
subjectKeyIdentifier = hash
authorityKeyIdentifier = keyid:always
"""


def _openssl(*words: str | Path) -> None:
    done = subprocess.run(["openssl", *map(str, words)], capture_output=True, text=True, check=False)
    if done.returncode:
        raise ServiceFailed(f"openssl {words[0]}: {done.stderr}")


def make_authority(folder: Path, name: str, days: int = 2, issuer: Path | None = None) -> Path:
    """Create a certificate authority and return its certificate's path. The key is in the same directory.

    If `issuer` is given, the result is an intermediate CA that is signed by that authority.
    """
    ca = folder / f"{name}.pem"
    curve = ("-newkey", "ec", "-pkeyopt", "ec_paramgen_curve:prime256v1", "-nodes", "-days", str(days))
    usage = ("-addext", "keyUsage=critical,keyCertSign")  # Python 3.13 rejects a CA without this extension.
    signer = ("-CA", issuer, "-CAkey", issuer.with_suffix(".key")) if issuer else ()
    files = ("-keyout", ca.with_suffix(".key"), "-out", ca)
    _openssl("req", "-x509", *curve, *usage, *signer, *files, "-subj", f"/CN={name}")
    return ca


def make_certificate(ca: Path, name: str, days: int = 2) -> tuple[Path, Path]:
    """Create a loopback certificate signed by `ca`, and return the paths of the certificate and its key.

    If `days` is 0, the certificate expires immediately.
    """
    certificate, key, request = (ca.parent / f"{name}{end}" for end in (".crt", ".key.pem", ".csr"))
    curve = ("-newkey", "ec", "-pkeyopt", "ec_paramgen_curve:prime256v1", "-nodes")
    _openssl("req", "-new", *curve, "-keyout", key, "-out", request, "-subj", f"/CN={name}", "-addext", _NAMES)
    signer = ("-CA", ca, "-CAkey", ca.with_suffix(".key"), "-days", str(days), "-copy_extensions", "copy")
    _openssl("x509", "-req", "-in", request, *signer, "-out", certificate)
    return certificate, key


def set_expiry(certificate: Path, ca: Path, at: float) -> None:
    """Sign a certificate again so that it expires at the Unix time `at`. The CA's key is next to `ca`."""
    dates = [time.strftime("%Y%m%d%H%M%SZ", time.gmtime(moment)) for moment in (at - 86_400, at)]
    with tempfile.TemporaryDirectory() as name:
        folder = Path(name)
        (folder / "index").touch()
        (folder / "ca.cnf").write_text(_SIGNING.format(folder=folder))
        signer = ("-config", folder / "ca.cnf", "-cert", ca, "-keyfile", ca.with_suffix(".key"))
        key = ("-key", certificate.with_suffix(".key"), "-copy_extensions", "copy")
        _openssl("x509", "-x509toreq", "-in", certificate, *key, "-out", folder / "request")
        validity = ("-startdate", dates[0], "-enddate", dates[1])
        _openssl("ca", "-batch", "-notext", *signer, *validity, "-in", folder / "request", "-out", certificate)


def copy_into(home: Path, ca: Path, name: str, days: int = 2) -> None:
    """Copy the certificates and key into the server's directory, which may be the only one that it can access."""
    certificate, key = make_certificate(ca, name, days)
    for source, target in ((ca, "ca.pem"), (certificate, "cert.pem"), (key, "key.pem")):
        (home / target).write_bytes(source.read_bytes())
        (home / target).chmod(0o644)


class TlsRabbitMQ(RabbitMQ):
    """A RabbitMQ server that serves AMQP and the management API only over TLS, on the usual plaintext ports."""

    def __init__(
        self,
        ca: Path,
        version: str = "4.3",
        advanced: str | None = None,
        days: int = 2,
        settings: Mapping[str, str] | None = None,
    ) -> None:
        files = {"cacertfile": f"{HOME}/ca.pem", "certfile": f"{HOME}/cert.pem", "keyfile": f"{HOME}/key.pem"}
        verify = {"ssl_options.verify": "verify_none", "ssl_options.fail_if_no_peer_cert": "false"}
        super().__init__(
            version,
            settings={
                f"{room}.{key}": value for room in ("ssl_options", "management.ssl") for key, value in files.items()
            }
            | verify
            | {"management.ssl.ip": "127.0.0.1"}
            | dict(settings or {}),
            advanced=advanced,
        )
        self._ca = ca
        self._days = days

    @property
    def management_url(self) -> str:
        return super().management_url.replace("http:", "https:") + f"?cafile={self._ca}"

    def amqp_url_for(self, user: str, password: str, vhost: str = "/fog") -> str:
        return super().amqp_url_for(user, password, vhost).replace("amqp:", "amqps:") + f"?cafile={self._ca}"

    def write_configuration(self) -> None:
        super().write_configuration()
        copy_into(self.home, self._ca, "rabbitmq", self._days)
        path = self.home / "rabbitmq.conf"
        lines = [f"management.ssl.port = {self.management_port}"]
        for line in path.read_text().splitlines():
            if line.startswith("listeners.tcp.1"):
                lines += ["listeners.tcp = none", f"listeners.ssl.1 = 127.0.0.1:{self.port}"]
            elif not line.startswith("management.tcp."):
                lines.append(line)
        path.write_text("\n".join(lines) + "\n")

    def _call(self, method: str, path: str, body: object) -> object:
        context = ssl.create_default_context(cafile=str(self._ca))
        connection = http.client.HTTPSConnection("127.0.0.1", self.management_port, timeout=30, context=context)
        login = base64.b64encode(f"fogadmin:{self.password}".encode()).decode()
        headers = {"Authorization": f"Basic {login}", "Content-Type": "application/json"}
        try:
            connection.request(method, path, None if body is None else json.dumps(body), headers)
            response = connection.getresponse()
            text = response.read().decode()
        finally:
            connection.close()
        if response.status >= 400:
            raise ServiceFailed(f"{method} {path}: {response.status} {text}")
        answer: Any = json.loads(text) if text else None
        return answer


REDIS_TLS_FILES = {
    "tls-ca-cert-file": f"{HOME}/ca.pem",
    "tls-cert-file": f"{HOME}/cert.pem",
    "tls-key-file": f"{HOME}/key.pem",
}


class TlsRedis(RedisServer):
    """A Redis server whose only port uses TLS."""

    def __init__(self, ca: Path, days: int = 2, release: Release | None = None) -> None:
        super().__init__(config=REDIS_TLS_FILES | {"port": "0", "tls-auth-clients": "no"}, release=release)
        self._ca = ca
        self._days = days

    def url_for(self, user: str, password: str) -> str:
        return super().url_for(user, password).replace("redis:", "rediss:") + f"?ssl_ca_certs={self._ca}"

    def write_configuration(self) -> None:
        self._config["tls-port"] = str(self.port)
        super().write_configuration()
        copy_into(self.home, self._ca, "redis", self._days)
