"""Run a camera that is faster than its model at an offline site with a small disk. Pass `-s` to see each minute."""

import json
import shutil
import statistics
import time
from dataclasses import dataclass
from pathlib import Path
from typing import Any

import anyio
import pytest

from tests.edge import overloaded_camera
from tests.edge.fleet import WAIT_S, Fleet
from tests.services import ServiceUnavailable, skip_or_fail
from tests.support.cache import ROOT
from tests.support.model import model_libraries
from tests.support.polling import eventually
from tests.support.proxy import TcpProxy

pytestmark = [pytest.mark.system, pytest.mark.slow, pytest.mark.asyncio]

MIB = 1 << 20
DISK_MIB = 200
MINUTES = 10
WARMUP_MINUTES = 3
"""The time for the photos to exhaust the backlog's budget."""
FLUCTUATION_MIB = 15
"""The frames that wait for the model or for deletion take more space when the machine is fast."""
DATABASE_GROWTH_MIB = 5
"""The results of the analyzed frames accumulate until `[store] result_ttl_s`, which is longer than this test."""
MOUNT = f'mount -t tmpfs -o size={DISK_MIB}m,mode=700 tmpfs disk && exec "$@"'


@dataclass
class Minute:
    """The measurements of one minute."""

    used_mib: list[float]
    database_mib: float
    ages_s: list[float]
    frames: int
    rejected_photos: int

    def __str__(self) -> str:
        return (
            f"disk {min(self.used_mib):.0f} to {max(self.used_mib):.0f} MiB, "
            f"mean {statistics.mean(self.used_mib):.0f}; database {self.database_mib:.1f} MiB; "
            f"{len(self.ages_s)} of {self.frames} frames analyzed, "
            f"median age {statistics.median(self.ages_s):.2f} s, maximum {max(self.ages_s):.2f} s; "
            f"{self.rejected_photos} photos rejected"
        )


def events(folder: Path, name: str, since: float = 0) -> list[dict[str, Any]]:
    path = folder / "events.jsonl"
    if not path.exists():
        return []
    lines = path.read_text().split("\n")[:-1]
    return [event for event in map(json.loads, lines) if event["event"] == name and event["at"] >= since]


def numbers(folder: Path, name: str) -> set[int]:
    return {event["number"] for event in events(folder, name)}


async def measure_minute(folder: Path, disk: Path) -> Minute:
    started_at = time.time()
    used_mib = []
    while time.time() < started_at + 60:
        used_mib.append(shutil.disk_usage(disk).used / MIB)
        await anyio.sleep(0.25)  # This is the sampling interval.
    return Minute(
        used_mib,
        database_mib=(disk / "data/fogactors.db").stat().st_size / MIB,
        ages_s=[event["age_s"] for event in events(folder, "frame analyzed", started_at)],
        frames=len(events(folder, "frame taken", started_at)),
        rejected_photos=len(events(folder, "photo rejected", started_at)),
    )


async def test_overloaded_offline_camera_keeps_disk_use_and_frame_age_flat(tmp_path):
    if (await anyio.run_process(["unshare", "--mount", "true"], check=False)).returncode:
        skip_or_fail(ServiceUnavailable("mounting a small disk requires root"))
    via = (f"PYTHONPATH={await model_libraries()}", "unshare", "--mount", "sh", "-c", MOUNT, "sh")
    source = await anyio.Path(overloaded_camera.__file__).read_text()

    with Fleet.open(tmp_path) as fleet:
        await fleet.start_center(source)
        async with TcpProxy.to_url(fleet.center.amqp_url) as uplink:
            site = await fleet.add_site("north", "--address", f"127.0.0.1:{uplink.port}")
            site.write_code(source)
            folder = site.fog.folder
            shutil.copy(ROOT / "examples/edge/demo/photos/coffee.jpg", folder / "scene.jpg")
            (folder / "disk").mkdir()
            process = site.start("--data", "disk/data", via=via, CACHE_DIR=str(folder / "disk/cache"))
            await process.line("UplinkHealthy", WAIT_S)
            await process.line("worker-cams is up", WAIT_S)
            disk = Path(f"/proc/{process.process.pid}/root{folder}/disk")

            uplink.stall()
            uplink.cut()
            (folder / "recording").touch()
            minutes = []
            for number in range(1, MINUTES + 1):
                minutes.append(await measure_minute(folder, disk))
                print(f"minute {number}: {minutes[-1]}", flush=True)  # noqa: T201
            (folder / "recording").unlink()
            assert not events(tmp_path, "alarm saved")

            uplink.resume()
            raised = numbers(folder, "alarm raised")
            await eventually(lambda: numbers(tmp_path, "alarm saved") >= raised, "the alarms", WAIT_S)
            accepted = numbers(folder, "photo accepted")
            await eventually(lambda: numbers(tmp_path, "photo saved") >= accepted, "the photos", WAIT_S)
            print(f"{len(raised)} alarms and {len(accepted)} photos arrived")  # noqa: T201

    assert len(raised) >= MINUTES * 60 // overloaded_camera.ALARM_INTERVAL_S
    assert len(events(folder, "alarm accepted")) == len(events(folder, "alarm raised"))
    assert [line for line in process.log if line["level"] == "error"] == []

    first, *later = minutes[WARMUP_MINUTES:]
    alarms_mib = sum(event["size"] for event in events(tmp_path, "alarm saved")) / MIB
    for minute in later:
        assert minute.rejected_photos > 0
        assert minute.frames >= 0.9 * overloaded_camera.OVERLOAD * len(minute.ages_s)
        assert statistics.mean(minute.used_mib) <= statistics.mean(first.used_mib) + alarms_mib + FLUCTUATION_MIB
        assert minute.database_mib <= first.database_mib + DATABASE_GROWTH_MIB
        assert statistics.median(minute.ages_s) <= overloaded_camera.DEADLINE_S + 1
