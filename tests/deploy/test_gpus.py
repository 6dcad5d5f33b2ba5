"""Test the stack and the Helm chart that pass GPUs to workers. No test here uses a GPU."""

import json
import shutil
import subprocess

import pytest
import yaml

from fogactors.deploy import BUNDLED
from tests.deploy.test_override import check_with_docker, override
from tests.support.errors import Mentions

__all__ = ["check_with_docker"]  # fixtures

pytestmark = pytest.mark.expensive

RESERVED = [{"discrete_resource_spec": {"kind": "NVIDIA-GPU", "value": 2}}]
TWO_GPUS = json.dumps(
    {"services": {"fog-node-3": {"deploy": {"resources": {"reservations": {"generic_resources": RESERVED}}}}}}
)


def advertise(swarm, count: int) -> None:
    gpus = [{"NamedResourceSpec": {"Kind": "NVIDIA-GPU", "Value": f"GPU-{number}"}} for number in range(count)]
    for node in swarm.nodes:
        node["Description"]["Resources"]["GenericResources"] = gpus


def test_executor_with_gpus_stops_before_its_replacement_starts(fog, swarm):
    advertise(swarm, 2)
    override(TWO_GPUS)
    assert fog("up")[0] == 0
    deploy = swarm.definitions["fog-node-3"]["deploy"]
    assert deploy["resources"]["reservations"]["generic_resources"] == RESERVED
    assert deploy["update_config"]["order"] == deploy["rollback_config"]["order"] == "stop-first"
    assert deploy["update_config"]["failure_action"] == "rollback"
    assert swarm.definitions["fog-node-2"]["deploy"]["update_config"]["order"] == "start-first"


def test_too_few_advertised_gpus_stop_the_deployment(fog, deployed):
    advertise(deployed, 1)
    override(TWO_GPUS)
    code, out, err = fog("up")
    assert code != 0
    assert out + err == Mentions("2 NVIDIA-GPU", "node-generic-resources")
    assert not deployed.changed_anything


@pytest.mark.parametrize(
    "options",
    [
        "gpus: all",
        "deploy: {resources: {reservations: {devices: [{capabilities: [gpu]}]}}}",
        "deploy: {resources: {reservations: {generic_resources: [NVIDIA-GPU=1]}}}",
    ],
)
def test_other_syntax_for_gpus_is_rejected_with_an_example(fog, deployed, options):
    override(f"services: {{fog-node-3: {{{options}}}}}")
    code, _, err = fog("up")
    assert (code, err) == (2, Mentions("fog-node-3", "kind: NVIDIA-GPU"))


@pytest.mark.system
def test_docker_accepts_the_stack_with_gpus(check_with_docker):
    override(TWO_GPUS)
    check_with_docker(3)


@pytest.mark.system
@pytest.mark.slow
@pytest.mark.skipif(shutil.which("helm") is None, reason="Helm is not installed")
def test_chart_passes_gpus_only_to_the_group_that_has_a_limit():
    spot = {"key": "spot", "operator": "Exists"}
    gpu = {"runtimeClassName": "nvidia", "tolerations": [spot], "resources": {"limits": {"nvidia.com/gpu": 2}}}
    values = json.dumps({"image": "app:1", "extraWorkers": {"gpu": gpu, "unlimited": {"resources": {}}}})
    command = ["helm", "template", "shop", str(BUNDLED / "helm"), "--values", "-"]
    rendered = subprocess.run(command, input=values, capture_output=True, text=True, check=True, timeout=60).stdout
    specs = {each["metadata"]["name"]: each["spec"] for each in yaml.safe_load_all(rendered) if each}
    workers = {name.partition("worker")[2]: spec for name, spec in specs.items() if "worker" in name}

    pod = workers["-gpu"]["template"]["spec"]
    assert pod["containers"][0]["resources"] == gpu["resources"]
    assert pod["runtimeClassName"] == "nvidia"
    assert pod["tolerations"] == [spot, {"key": "nvidia.com/gpu", "operator": "Exists", "effect": "NoSchedule"}]
    assert workers["-gpu"]["strategy"]["rollingUpdate"] == {"maxSurge": 0, "maxUnavailable": 1}
    for name in ("", "-unlimited"):
        assert workers[name]["template"]["spec"].keys().isdisjoint({"tolerations", "runtimeClassName"})
        assert workers[name]["strategy"]["rollingUpdate"] == {"maxSurge": 1, "maxUnavailable": 0}
