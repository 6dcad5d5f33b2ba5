"""Create a private certificate authority (CA) and the server certificate with the `openssl` command.

Every Docker host has `openssl`, so no library is needed. The keys use the P-256 elliptic curve, because its TLS
handshakes are several times faster than RSA handshakes on small machines.
"""

from __future__ import annotations

import ipaddress
import os
import re
import subprocess
import tempfile
from collections.abc import Iterable, Sequence
from contextlib import suppress
from dataclasses import dataclass
from pathlib import Path
from typing import Final

from fogactors.errors import ConfigError, FogError
from swarm.stack import MEMBERS

NAMES: Final = ("rabbitmq1", "rabbitmq2", "rabbitmq3", "redis", *MEMBERS, "localhost", "127.0.0.1")
"""The hostnames that appear in server URLs. Clients verify them against the certificate."""
CA_DAYS: Final = 3650
SERVER_DAYS: Final = 825
"""Some clients reject certificates with a longer validity period."""
_RENEW_DAYS: Final = 30
_CALL_S: Final = 60.0

_EXTENSIONS: Final = """\
[ca]
basicConstraints = critical, CA:TRUE, pathlen:0
keyUsage = critical, keyCertSign, cRLSign
subjectKeyIdentifier = hash
[server]
basicConstraints = critical, CA:FALSE
keyUsage = critical, digitalSignature
extendedKeyUsage = serverAuth
subjectKeyIdentifier = hash
authorityKeyIdentifier = keyid:always
subjectAltName = {names}
[req]
distinguished_name = none
[none]
"""


@dataclass(frozen=True, slots=True)
class Certs:
    """The certificates in a directory. `made` lists the new files, and `ends` is the server certificate's expiry."""

    folder: str
    made: tuple[str, ...]
    names: tuple[str, ...]
    ends: str


def create_certs(folder: Path, hosts: Iterable[str] = (), *, days: int = SERVER_DAYS, renew: bool = False) -> Certs:
    """Create the CA and the server certificate in `folder` if they are missing.

    The server certificate is also replaced if it expires within 30 days, if it lacks a name in `NAMES` or `hosts`, or
    if `renew` is true. It keeps the names of the old one. The private keys are readable only by their owner.

    Raises:
        ConfigError: A name is invalid, the directory is not writable, or the CA's key or certificate is missing.
        FogError: An `openssl` command failed.
    """
    earlier: tuple[str, ...] = ()
    with suppress(FogError):  # The certificate may be missing or damaged.
        earlier = _names(folder) if (folder / "server.crt").exists() else ()
    names = tuple(dict.fromkeys((*NAMES, *earlier, *hosts)))
    kinds = [f"{'IP' if _is_address(name) else 'DNS'}:{_checked(name)}" for name in names]
    made: list[str] = []
    try:
        folder.mkdir(mode=0o700, parents=True, exist_ok=True)
        # Work in a temporary directory, so that a failure does not leave a key without its certificate.
        with tempfile.TemporaryDirectory(dir=folder, prefix=".new-") as temp_dir:
            work = Path(temp_dir)
            (work / "openssl.cnf").write_text(_EXTENSIONS.format(names=", ".join(kinds)))
            good = _serves(folder, names) and not renew
            if not good and not all((folder / name).exists() for name in ("ca.key", "ca.crt")):
                _reject_incomplete_ca(folder)
                _key(work / "ca.key")
                subject = ("-subj", "/CN=fogactors private CA", "-extensions", "ca", "-days", str(CA_DAYS))
                _openssl(work, "req", "-new", "-x509", "-sha256", "-key", "ca.key", "-out", "ca.crt", *subject)
                made += _move(work, folder, ("ca.key", "ca.crt"))
            if not good:
                _key(work / "server.key")
                request = ("req", "-new", "-sha256", "-key", "server.key", "-out", "server.csr")
                _openssl(work, *request, "-subj", "/CN=fogactors servers")
                authority = ("-CA", str((folder / "ca.crt").resolve()), "-CAkey", str((folder / "ca.key").resolve()))
                serial = ("-set_serial", f"0x{os.urandom(16).hex()}")
                form = ("-sha256", "-days", str(days), "-extfile", "openssl.cnf", "-extensions", "server")
                sign = ("x509", "-req", "-in", "server.csr", "-out", "server.crt")
                _openssl(work, *sign, *authority, *serial, *form)
                _openssl(work, "verify", "-CAfile", str((folder / "ca.crt").resolve()), "server.crt")
                made += _move(work, folder, ("server.key", "server.crt"))
    except OSError as error:
        raise ConfigError(f"cannot write {folder}: {error.strerror or error}") from None
    ends = _openssl(folder, "x509", "-in", "server.crt", "-noout", "-enddate").strip().partition("=")[2]
    return Certs(str(folder), tuple(made), _names(folder), ends)


def require_names(folder: Path, names: Iterable[str]) -> None:
    """Raise `ConfigError` unless the server certificate is valid for all of `names`."""
    valid = _names(folder)
    if lacking := [name for name in names if name not in valid]:
        raise ConfigError(
            f"{folder / 'server.crt'} is not valid for {', '.join(lacking)}; run `make certs` to renew it"
        )


def _is_address(name: str) -> bool:
    try:
        ipaddress.ip_address(name)
    except ValueError:
        return False
    return True


def _checked(name: str) -> str:
    if not _is_address(name) and not re.fullmatch(r"[A-Za-z0-9*][A-Za-z0-9.-]{0,252}", name):
        raise ConfigError(f"{name!r} is not a valid hostname or IP address")
    return name


def _reject_incomplete_ca(folder: Path) -> None:
    """Raise `ConfigError` instead of replacing a CA, which would invalidate the certificates that it has signed."""
    left = [name for name in ("ca.key", "ca.crt", "server.key", "server.crt") if (folder / name).exists()]
    if left:
        raise ConfigError(
            f"{folder} contains {', '.join(left)}, but signing requires both ca.key and ca.crt; restore them, or move "
            f"the directory elsewhere to create a new CA"
        )


def _serves(folder: Path, names: Sequence[str]) -> bool:
    """Return whether the server certificate matches its key, the CA and `names`, and is not about to expire."""
    if not (folder / "server.crt").exists() or not (folder / "server.key").exists():
        return False
    try:
        _openssl(folder, "x509", "-in", "server.crt", "-noout", "-checkend", str(_RENEW_DAYS * 86_400))
        _openssl(folder, "verify", "-CAfile", "ca.crt", "server.crt")
        key = _openssl(folder, "pkey", "-in", "server.key", "-pubout")
        same = key == _openssl(folder, "x509", "-in", "server.crt", "-noout", "-pubkey")
    except FogError:
        return False
    return same and set(names) <= set(_names(folder))


def _names(folder: Path) -> tuple[str, ...]:
    text = _openssl(folder, "x509", "-in", "server.crt", "-noout", "-ext", "subjectAltName")
    return tuple(re.findall(r"(?:DNS|IP Address):([^,\s]+)", text))


def _key(path: Path) -> None:
    os.close(os.open(path, os.O_WRONLY | os.O_CREAT | os.O_EXCL, 0o600))
    curve = ("-algorithm", "EC", "-pkeyopt", "ec_paramgen_curve:P-256")
    _openssl(path.parent, "genpkey", *curve, "-out", path.name)
    path.chmod(0o600)


def _move(work: Path, folder: Path, files: Iterable[str]) -> list[str]:
    for name in files:
        (work / name).replace(folder / name)
    return list(files)


def _openssl(folder: Path, *words: str) -> str:
    """Run `openssl` and return its output. An `openssl.cnf` in `folder` is used instead of the system configuration."""
    config = folder / "openssl.cnf"
    environment = {**os.environ, "OPENSSL_CONF": str(config.resolve()) if config.exists() else os.devnull}
    try:
        done = subprocess.run(  # noqa: S603 - this module builds the arguments
            ["openssl", *words],  # noqa: S607 - intentionally looked up on PATH
            cwd=folder,
            env=environment,
            stdin=subprocess.DEVNULL,
            capture_output=True,
            text=True,
            errors="replace",
            timeout=_CALL_S,
            check=False,
        )
    except FileNotFoundError:
        raise ConfigError("openssl was not found; install it (on Debian: apt install openssl)") from None
    except subprocess.TimeoutExpired:
        raise FogError(f"openssl {words[0]} timed out after {_CALL_S:g} s") from None
    if done.returncode != 0:
        lines = [line.strip() for line in (done.stderr + done.stdout).splitlines() if line.strip()]
        raise FogError(f"openssl {words[0]} exited with code {done.returncode}: {(lines or ['no output'])[0][:300]}")
    return done.stdout
