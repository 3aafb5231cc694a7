"""Runs a single-node Kubernetes cluster in an isolated network namespace."""

from __future__ import annotations

import os
import secrets
import subprocess
import sys
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager, suppress
from pathlib import Path

from cryptography.hazmat.primitives.asymmetric import rsa
from cryptography.hazmat.primitives.serialization import Encoding, NoEncryption, PrivateFormat

from containers.docker_cluster import wait_until

NAMESPACE = "map-reduce-test"
HOST = "10.77.0.1"
API, STORE, STORE_PEERS = 26443, 23790, 23800
READY_S_MAX = 120.0
VOLUMES = 5

IMAGES, TASKS = (f"ctr -a run/c.sock -n k8s.io {what}" for what in ("images", "tasks"))

CONTAINERD = """
version = 2
root = "{folder}/containerd"
state = "{folder}/run"
[grpc]
  address = "{folder}/run/c.sock"
[plugins."io.containerd.grpc.v1.cri"]
  sandbox_image = "docker.io/library/pause:local"
  restrict_oom_score_adj = true
  [plugins."io.containerd.grpc.v1.cri".cni]
    bin_dir = "{programs}/lib/cni"
    conf_dir = "{folder}/cni"
"""

PODS_NETWORK = """
{"cniVersion": "0.4.0", "name": "pods", "plugins": [{"type": "bridge", "bridge": "pods0",
  "isGateway": true, "hairpinMode": true, "ipam": {"type": "host-local",
    "ranges": [[{"subnet": "10.88.0.0/16"}]], "routes": [{"dst": "0.0.0.0/0"}]}}]}
"""

CLIENT = """
apiVersion: v1
kind: Config
clusters:
  - {{name: c, cluster: {{server: "https://127.0.0.1:{port}", insecure-skip-tls-verify: true}}}}
users: [{{name: u, user: {{token: {token}}}}}]
contexts: [{{name: c, context: {{cluster: c, user: u}}}}]
current-context: c
"""

KUBELET = """
apiVersion: kubelet.config.k8s.io/v1beta1
kind: KubeletConfiguration
authentication: {{anonymous: {{enabled: true}}, webhook: {{enabled: false}}}}
authorization: {{mode: AlwaysAllow}}
cgroupDriver: cgroupfs
failSwapOn: false
failCgroupV1: false
clusterDNS: [{host}]
clusterDomain: cluster.local
containerRuntimeEndpoint: unix://{folder}/run/c.sock
evictionHard: {{memory.available: 50Mi}}
podLogsDir: {folder}/logs
"""

NAMES = """
. {{
  bind {host}
  kubernetes cluster.local {{
    kubeconfig {folder}/client c
  }}
}}
"""

# The volumes are world-writable folders, as is usual in small clusters.
VOLUMES_OF = """
{"apiVersion": "storage.k8s.io/v1", "kind": "StorageClass", "metadata": {"name": "standard",
 "annotations": {"storageclass.kubernetes.io/is-default-class": "true"}},
 "provisioner": "kubernetes.io/no-provisioner", "volumeBindingMode": "Immediate"}
"""
VOLUME = """
{{"apiVersion": "v1", "kind": "PersistentVolume", "metadata": {{"name": "v{number}"}},
 "spec": {{"capacity": {{"storage": "20Gi"}}, "accessModes": ["ReadWriteOnce"],
 "storageClassName": "standard", "hostPath": {{"path": "{path}"}}}}}}
"""


class Kubernetes:
    """A running Kubernetes cluster.

    Args:
        programs: the folder with the Kubernetes binaries in ``bin``, and plugins in ``lib/cni``.
        folder: the folder for all cluster state.
    """

    def __init__(self, programs: Path, folder: Path) -> None:
        self.folder = folder
        self.environ = {**os.environ, "KUBECONFIG": str(folder / "client")}
        search_path = (
            folder / "bin",
            programs / "bin",
            Path(sys.executable).parent,
            os.environ["PATH"],
        )
        self.environ["PATH"] = os.pathsep.join(map(str, search_path))

    def run(self, command: str, cwd: Path | None = None, timeout_s: float = 300.0) -> str:
        """Run a shell command as a user of the cluster, and return its output."""
        done = subprocess.run(
            ["bash", "-euo", "pipefail", "-c", command],
            cwd=cwd or self.folder,
            env=self.environ,
            capture_output=True,
            text=True,
            timeout=timeout_s,
            check=False,
        )
        assert done.returncode == 0, f"{command}\n{done.stdout}{done.stderr}{self._state()}"
        return done.stdout

    def _state(self) -> str:
        commands = "get pods -o wide", "get events", "logs --tail 9 -l app=map-reduce"
        command = ["sh", "-c", "; ".join(f"kubectl {each} | tail -n 50" for each in commands)]
        done = subprocess.run(command, env=self.environ, capture_output=True, text=True, timeout=60)
        return done.stdout + done.stderr


@contextmanager
def kubernetes(programs: Path, folder: Path, images: tuple[str, str]) -> Iterator[Kubernetes]:
    """Run a cluster for the duration of the block.

    Args:
        images: two Docker images: the one that pods use as ``map-reduce``, and the pause image.
    """
    cluster = Kubernetes(programs, folder)
    token = secrets.token_hex(16)
    values = {"folder": folder, "programs": programs, "host": HOST, "port": API, "token": token}
    for name in ("bin", "cni", "run", "kubelet"):
        (folder / name).mkdir()
    (folder / "containerd.toml").write_text(CONTAINERD.format(**values))
    (folder / "cni/pods.conflist").write_text(PODS_NETWORK)
    (folder / "client").write_text(CLIENT.format(**values))
    (folder / "kubelet.yaml").write_text(KUBELET.format(**values))
    (folder / "names").write_text(NAMES.format(**values))
    (folder / "tokens").write_text(f'{token},admin,admin,"system:masters"\n')
    command = folder / "bin/kubectl"
    command.write_text(f'#!/bin/sh\nexec {" ".join(INSIDE)} {programs}/bin/kubectl "$@"\n')
    command.chmod(0o755)
    with ExitStack() as ended:
        _make_namespace(ended)

        ended.callback(_unmount, folder)

        def start(*arguments: object) -> None:
            ended.enter_context(_process([*map(str, arguments)], cluster))

        start("containerd", "--config", folder / "containerd.toml")
        start(
            *("etcd", "--data-dir", folder / "store"),
            *(f"--{kind}-client-urls=http://127.0.0.1:{STORE}" for kind in ("listen", "advertise")),
            f"--listen-peer-urls=http://127.0.0.1:{STORE_PEERS}",
            f"--initial-advertise-peer-urls=http://127.0.0.1:{STORE_PEERS}",
            f"--initial-cluster=default=http://127.0.0.1:{STORE_PEERS}",
        )
        key = rsa.generate_private_key(public_exponent=65537, key_size=2048)
        form = Encoding.PEM, PrivateFormat.TraditionalOpenSSL, NoEncryption()
        (folder / "key").write_bytes(key.private_bytes(*form))
        start(
            *("kube-apiserver", f"--etcd-servers=http://127.0.0.1:{STORE}"),
            *(f"--cert-dir={folder}/certs", f"--advertise-address={HOST}", f"--secure-port={API}"),
            *("--service-cluster-ip-range=10.96.0.0/16", "--authorization-mode=AlwaysAllow"),
            *("--service-account-issuer=https://kubernetes.default.svc",),
            *(f"--service-account-key-file={folder}/key", f"--token-auth-file={folder}/tokens"),
            f"--service-account-signing-key-file={folder}/key",
            "--kubelet-preferred-address-types=InternalIP",
        )
        _wait(cluster, "kubectl get --raw /readyz")
        common = f"--kubeconfig={folder}/client", "--leader-elect=false"
        signing = f"--service-account-private-key-file={folder}/key"
        start("kube-controller-manager", *common, signing)
        start("kube-scheduler", *common)
        for name, image in zip(("map-reduce", "pause:local"), images, strict=True):
            load = f"docker save {image} | {IMAGES} import -"
            tag = f"docker.io/library/{name if ':' in name else name + ':latest'}"
            saved = f"docker.io/{image if ':' in image else image + ':latest'}"
            cluster.run(f"{load}; {IMAGES} tag {saved} {tag}")
        start(
            *("kubelet", f"--config={folder}/kubelet.yaml", f"--kubeconfig={folder}/client"),
            *(f"--root-dir={folder}/kubelet", "--hostname-override=node", f"--node-ip={HOST}"),
        )
        ended.callback(_end_pods, cluster)
        start("coredns", "-conf", folder / "names")
        _wait(cluster, "kubectl get nodes | grep -q ' Ready'")
        volumes = [VOLUMES_OF]
        for number in range(VOLUMES):
            path = folder / f"volume-{number}"
            path.mkdir()
            path.chmod(0o777)
            volumes.append(VOLUME.format(number=number, path=path))
        (folder / "volumes").write_text("\n---\n".join(volumes))
        cluster.run("kubectl create -f volumes")
        yield cluster


INSIDE = ("nsenter", f"--net=/run/netns/{NAMESPACE}")


def _make_namespace(ended: ExitStack) -> None:
    subprocess.run(["ip", "netns", "add", NAMESPACE], check=True)
    ended.callback(subprocess.run, ["ip", "netns", "del", NAMESPACE], check=False)
    for command in (
        "ip link set lo up",
        "ip link add node0 type bridge",
        f"ip addr add {HOST}/24 dev node0",
        "ip link set node0 up",
        "echo 1 >/proc/sys/net/ipv4/ip_forward",
    ):
        subprocess.run([*INSIDE, "sh", "-c", command], check=True)


@contextmanager
def _process(command: list[str], cluster: Kubernetes) -> Iterator[None]:
    log = cluster.folder / f"{command[0]}.log"
    with open(log, "wb") as file:
        process = subprocess.Popen(
            [*INSIDE, *command], env=cluster.environ, stdout=file, stderr=subprocess.STDOUT
        )
        try:
            yield
        finally:
            process.terminate()
            with suppress(subprocess.TimeoutExpired):
                process.wait(20)
            process.kill()
            process.wait()


def _wait(cluster: Kubernetes, command: str) -> None:
    def succeeds() -> bool:
        tried = ["sh", "-c", command]
        return not subprocess.run(tried, env=cluster.environ, capture_output=True).returncode

    wait_until(command, succeeds, READY_S_MAX)


def _end_pods(cluster: Kubernetes) -> None:
    """Delete all pods, and wait until the kubelet has cleaned up their containers."""
    cluster.run("kubectl delete statefulset,pod --all --force --grace-period 0")
    _wait(cluster, f'cd {cluster.folder}; test -z "$({TASKS} ls -q)"')


def _unmount(folder: Path) -> None:
    mounts = [line.split()[1] for line in Path("/proc/self/mounts").read_text().splitlines()]
    for mount in reversed(mounts):
        if mount.startswith(f"{folder}/"):
            subprocess.run(["umount", "--lazy", mount], check=False)
