"""A Kubernetes cluster with one node, in separate namespaces.

It has no DNS and no kube-proxy, so pods reach each other by their addresses.
"""

import json
import os
import secrets
import subprocess
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from functools import partial
from pathlib import Path
from typing import Any

import anyio

from tests.services.archive import ensure_tools
from tests.services.roots import ensure_conda
from tests.swarm.hosts import Engine, Tree, remove_cgroups
from tests.swarm.shell import DOCKER, SwarmFailed, run, wait_for

PACKAGES = {
    "kubernetes-server": "1.34",
    "kubernetes-node": "1.34",
    "kubernetes-client": "1.34",
    "kubernetes-helm": "4",
    "etcd": "3",
}
PAUSE_IMAGE = "local.test/pause:1"
_ADDRESS = "10.214.0.1"
_CNI = "/usr/lib/cni"
_START_S = 240

# The kubelet writes to these kernel settings, which are not namespaced, so they are hidden behind ordinary files.
_PREPARE = f"""
set -e
for folder in /run /var/lib /var/log /opt; do mount -t tmpfs tmpfs $folder; done
for name in vm/overcommit_memory vm/panic_on_oom kernel/panic kernel/panic_on_oops kernel/keys/root_maxkeys \\
        kernel/keys/root_maxbytes; do
    copy=$(mktemp -p /run)
    cat /proc/sys/$name >$copy
    mount --bind $copy /proc/sys/$name
done
mount --make-rshared /
echo node >/proc/sys/kernel/hostname
ip link set lo up
ip link add eth0 up type bridge
ip addr add {_ADDRESS}/24 dev eth0
ip route add default dev eth0
"""
_CONTAINERD = f"""
version = 2
root = "{{folder}}/containerd"
[plugins."io.containerd.grpc.v1.cri"]
sandbox_image = "{PAUSE_IMAGE}"
restrict_oom_score_adj = true
disable_apparmor = true
disable_hugetlb_controller = true
[plugins."io.containerd.grpc.v1.cri".cni]
bin_dir = "{_CNI}"
conf_dir = "{{folder}}/cni"
"""
_POD_NETWORK = {
    "cniVersion": "0.4.0",
    "name": "pods",
    "plugins": [
        {"type": "bridge", "isDefaultGateway": True, "ipam": {"type": "host-local", "subnet": "10.214.1.0/24"}}
    ],
}
_KUBELET = {
    "apiVersion": "kubelet.config.k8s.io/v1beta1",
    "kind": "KubeletConfiguration",
    "authentication": {"anonymous": {"enabled": True}, "webhook": {"enabled": False}},
    "authorization": {"mode": "AlwaysAllow"},
    "failCgroupV1": False,
    "failSwapOn": False,
    "cgroupsPerQOS": False,
    "enforceNodeAllocatable": [],
    "oomScoreAdj": 0,
    "imageGCHighThresholdPercent": 100,  # The images cannot be pulled again.
    "evictionHard": {"memory.available": "50Mi"},
    "resolvConf": "",
}


class Kubernetes:
    """The cluster. Its programs log to files in `folder`."""

    def __init__(self, folder: Path, tree: Tree, path: str) -> None:
        self.folder = folder
        namespaces = ("--mount", "--uts", "--net", "--pid")
        self._enter = ("nsenter", "--target", str(tree.pid), *namespaces, "env", "-C", str(folder))
        self._environment = {"PATH": path, "KUBECONFIG": str(folder / "kubeconfig"), "HOME": str(folder)}
        self.processes: list[subprocess.Popen[bytes]] = []

    def run(self, *command: str, stdin: str | None = None, timeout: float = 120, code: int = 0) -> str:
        """Run a program, such as `kubectl` or `helm`, on the node."""
        return run((*self._enter, *command), timeout=timeout, stdin=stdin, env=self._environment, code=code)

    def pods(self, selector: str) -> list[dict[str, Any]]:
        """Return the matching pods that are not being deleted."""
        found = json.loads(self.run("kubectl", "get", "pods", "-A", "--selector", selector, "-o", "json"))["items"]
        return [pod for pod in found if "deletionTimestamp" not in pod["metadata"]]

    def load_images(self, builder: Engine, *images: str) -> None:
        archive = self.folder / "images.tar"
        run((DOCKER, "--host", builder.socket, "save", "--output", str(archive), *images), timeout=600)
        self.run("ctr", "--namespace", "k8s.io", "images", "import", str(archive), timeout=600)
        archive.unlink()

    def start(self) -> None:
        self.run("sh", "-c", _PREPARE)
        self._write_configuration()
        self._spawn("etcd", "--unsafe-no-fsync")
        self._spawn("containerd", "--config=containerd.toml")
        self._spawn(
            "kube-apiserver",
            *("--etcd-servers=http://127.0.0.1:2379", "--cert-dir=certs", f"--advertise-address={_ADDRESS}"),
            *("--token-auth-file=tokens", "--authorization-mode=RBAC", "--kubelet-preferred-address-types=InternalIP"),
            *("--service-cluster-ip-range=10.214.2.0/24", "--service-account-issuer=https://kubernetes.default.svc"),
            *("--service-account-key-file=accounts.key", "--service-account-signing-key-file=accounts.key"),
        )
        self._wait("kubectl", "get", "--raw", "/readyz")
        alone = ("--kubeconfig=kubeconfig", "--leader-elect=false")
        accounts = ("--service-account-private-key-file=accounts.key", "--root-ca-file=certs/apiserver.crt")
        self._spawn("kube-controller-manager", *alone, *accounts, "--flex-volume-plugin-dir=plugins")
        self._spawn("kube-scheduler", *alone)
        node = ("--config=kubelet.json", f"--root-dir={self.folder}/kubelet", f"--node-ip={_ADDRESS}")
        self._spawn("kubelet", "--kubeconfig=kubeconfig", *node)
        self._wait("kubectl", "wait", "--for=condition=Ready", "node/node")
        self._wait("kubectl", "get", "serviceaccount", "default")

    def _write_configuration(self) -> None:
        token = secrets.token_hex(16)
        cluster = {"server": f"https://{_ADDRESS}:6443", "insecure-skip-tls-verify": True}
        kubeconfig = {
            "apiVersion": "v1",
            "kind": "Config",
            "clusters": [{"name": "test", "cluster": cluster}],
            "users": [{"name": "test", "user": {"token": token}}],
            "contexts": [{"name": "test", "context": {"cluster": "test", "user": "test"}}],
            "current-context": "test",
        }
        (self.folder / "cni").mkdir()
        files = {
            "tokens": f"{token},admin,admin,system:masters\n",
            "kubeconfig": json.dumps(kubeconfig),
            "containerd.toml": _CONTAINERD.format(folder=self.folder),
            "cni/pods.conflist": json.dumps(_POD_NETWORK),
            "kubelet.json": json.dumps(_KUBELET | {"volumePluginDir": str(self.folder / "plugins")}),
        }
        for name, text in files.items():
            (self.folder / name).write_text(text)
        self.run("openssl", "genrsa", "-out", "accounts.key", "2048")

    def _spawn(self, *command: str) -> None:
        with (self.folder / f"{command[0]}.log").open("wb") as log:
            process = subprocess.Popen((*self._enter, *command), env=self._environment, stdout=log, stderr=log)
        self.processes.append(process)

    def _wait(self, *command: str) -> None:
        def succeeds() -> bool:
            for process in self.processes:
                if process.poll() is not None:
                    raise SwarmFailed(f"{process.args} has exited; see its log in {self.folder}")
            with suppress(SwarmFailed):
                self.run(*command)
                return True
            return False

        wait_for(" ".join(command), succeeds, timeout=_START_S, every=2)


@contextmanager
def kubernetes(folder: Path) -> Iterator[Kubernetes]:
    """Run the cluster during the block. Raise `ServiceUnavailable` if its programs cannot be installed."""
    anyio.run(partial(ensure_tools, **{f"{_CNI}/bridge": "containernetworking-plugins", "ctr": "containerd"}))
    programs = [str(anyio.run(ensure_conda, package, version)) for package, version in PACKAGES.items()]
    folder.mkdir()
    tree = Tree(folder / "init.log", ["docker-init", "--", "sleep", "infinity"], network=True)
    cluster = Kubernetes(folder, tree, os.pathsep.join([*programs, "/usr/sbin", "/usr/bin", "/bin"]))
    try:
        wait_for("the namespaces", lambda: Path(f"/proc/{tree.pid}/comm").read_text() != "unshare\n", timeout=20)
        cluster.start()
        yield cluster
    finally:
        tree.kill()  # This also kills every other process in its PID namespace.
        for process in cluster.processes:
            process.wait(60)
        remove_cgroups("k8s.io")
