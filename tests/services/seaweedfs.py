"""A SeaweedFS server that provides the S3 API on loopback."""

import json
import secrets
from pathlib import Path

import httpx2

from tests.services.releases import SEAWEEDFS
from tests.services.routes import HOME
from tests.services.server import Server

BUCKET = "payloads"
_PARTS = ("s3", "master", "volume", "filer")


class SeaweedFS(Server):
    """An S3 server with one user and one bucket. Only the tests that need one start it."""

    def __init__(self) -> None:
        super().__init__(SEAWEEDFS)
        self.secret = secrets.token_urlsafe(16)

    @property
    def log_path(self) -> Path:
        return self.home.parent / "console.log"

    def url(self, prefix: str = "test", *, secret: str = "", bucket: str = BUCKET) -> str:
        """Return the value of `[payloads] url` for a folder in the bucket."""
        return f"s3://tester:{secret or self.secret}@{bucket}/{prefix}?endpoint=http://127.0.0.1:{self.port}"

    def environment(self) -> dict[str, str]:
        return {}

    def program(self) -> list[str]:
        ports = [f"-{part}.port={self.port + at}" for at, part in enumerate(_PARTS)]
        ports += [f"-{part}.port.grpc={self.port + at}" for at, part in enumerate(_PARTS, len(_PARTS))]
        options = ["-ip=127.0.0.1", "-ip.bind=127.0.0.1", "-master.telemetry=false", "-s3.port.iceberg=0"]
        options += ["-volume.max=100", "-master.volumeSizeLimitMB=2048", "-volume.preStopSeconds=0"]
        return ["weed", "server", f"-dir={HOME}", "-s3", f"-s3.config={HOME}/s3.json", *ports, *options]

    def write_configuration(self) -> None:
        credentials = [{"accessKey": "tester", "secretKey": self.secret}]
        user = {"name": "tester", "credentials": credentials, "actions": ["Read", "Write", "List"]}
        (self.home / "s3.json").write_text(json.dumps({"identities": [user]}), encoding="ascii")

    async def probe(self) -> str | None:
        filer = f"http://127.0.0.1:{self.port + _PARTS.index('filer')}"
        try:
            async with httpx2.AsyncClient(trust_env=False) as client:
                await client.get(f"http://127.0.0.1:{self.port}/status")
                # Writing a file creates the bucket, and succeeds only once a volume is available.
                reply = await client.put(f"{filer}/buckets/{BUCKET}/ready", content=bytes(65_536))
                return f"{reply.headers['server'].split()[-1]}.0" if reply.is_success else None
        except httpx2.TransportError:
            return None

    def variables(self) -> dict[str, str]:
        return {"FOGACTORS_PAYLOADS__URL": self.url()}
