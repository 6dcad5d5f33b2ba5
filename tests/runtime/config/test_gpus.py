"""The detection of GPUs, with a simulated NVIDIA driver."""

import pynvml
import pytest

from fogactors.runtime.config.gpus import find_gpus


@pytest.fixture
def driver(monkeypatch):
    monkeypatch.delenv("CUDA_VISIBLE_DEVICES", raising=False)
    monkeypatch.setattr(pynvml, "nvmlInit", lambda: None)
    monkeypatch.setattr(pynvml, "nvmlShutdown", lambda: None)
    monkeypatch.setattr(pynvml, "nvmlDeviceGetCount", lambda: 3)
    monkeypatch.setattr(pynvml, "nvmlDeviceGetHandleByIndex", lambda index: index)
    monkeypatch.setattr(pynvml, "nvmlDeviceGetUUID", lambda handle: f"GPU-{handle}abc")


def test_all_gpus_are_found(driver):
    assert find_gpus() == ["0", "1", "2"]


@pytest.mark.parametrize(
    ("visible", "expected"), [("2, 0", ["2", "0"]), ("", []), ("1,-1,2", ["1"]), ("GPU-1a", ["GPU-1a"])]
)
def test_only_visible_gpus_are_found(driver, monkeypatch, visible, expected):
    monkeypatch.setenv("CUDA_VISIBLE_DEVICES", visible)
    assert find_gpus() == expected


def test_machine_without_a_driver_has_no_gpus(driver, monkeypatch):
    def fail():
        raise pynvml.NVMLError(pynvml.NVML_ERROR_LIBRARY_NOT_FOUND)

    monkeypatch.setattr(pynvml, "nvmlInit", fail)
    monkeypatch.setenv("CUDA_VISIBLE_DEVICES", "0")
    assert find_gpus() == []
