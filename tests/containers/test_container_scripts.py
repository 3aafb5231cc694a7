"""Tests the container scripts, and the lifecycle of nodes in containers."""

from __future__ import annotations

import json
import re
import signal
import subprocess
import sys
from pathlib import Path

import pytest

from containers.docker_cluster import ROOT, Cluster, docker, wait_until
from lib import words
from map_reduce.client.server_interface import ServerInterface

SAMPLE = "examples/sample.txt"


def counted_words(cluster: Cluster) -> list[str]:
    """Run the word count example on the host with only ``--file``, and return its output."""
    done = subprocess.run(
        [sys.executable, "examples/word_count.py", "--file", SAMPLE],
        capture_output=True,
        text=True,
        cwd=ROOT,
        env=cluster.environ,
        timeout=120,
        check=False,
    )
    assert done.returncode == 0, done.stderr
    return [line for line in done.stdout.splitlines() if "words," in line]


def test_word_count_runs_from_host_and_from_container(
    cluster: Cluster,
) -> None:
    output = cluster.start(3)
    assert "uses this ring of 3" in output
    assert "python examples/word_count.py --file examples/sample.txt" in output
    assert counted_words(cluster) == ["      942  words, 290 of them distinct"]
    in_container = cluster.script("run_client", "test", "examples/word_count.py", "--file", SAMPLE)
    assert "942  words, 290 of them distinct" in in_container
    assert "3 nodes, healthy" in cluster.script("run_container", "test", "ring")

    again = cluster.script("batch_run", "test", "2", "--no-build", check=False)
    assert "a cluster 'test' with 3 containers runs already" in again

    one = cluster.container(1)
    assert docker("inspect", "--format", "{{.Config.User}}", one) == "node"
    check = ("exec", one, "map-reduce", "ping")
    assert "is a ring member, with 2 successors" in docker(*check)
    stopped = docker("stop", cluster.container(2))  # A graceful stop needs no failure detection.
    assert stopped == cluster.container(2)
    ping = lambda: docker(*check, check=False)  # noqa: E731  it fails, since a node is missing
    wait_until("the ring is of two", lambda: "with 1 successor" in ping())
    wait_until("the third is missed", lambda: "2 of 3 nodes are in the ring" in ping())

    cluster.script("batch_kill", "test")
    assert cluster.containers() == []
    assert not cluster.file.exists()
    assert "no container of the cluster" in cluster.script("batch_kill", "test")


@pytest.mark.slow
def test_documented_recipe_gives_nodes_extra_package_and_mounted_folder(
    cluster: Cluster, image: str, tmp_path: Path
) -> None:
    page = (ROOT / "docs/operating/installing-by-hand.md").read_text(encoding="utf-8")
    (recipe,) = re.findall(r"```dockerfile\n(.*?)```", page, re.DOTALL)
    # The base image has this package among its wheels, so the build needs no index.
    recipe = recipe.replace("map-reduce", image).replace("pandas", "wheel")
    folder = tmp_path / "my-image"
    folder.mkdir(mode=0o755)
    (folder / "Dockerfile").write_text(recipe)

    def read_on_node(name: str) -> tuple[str, str]:
        import wheel

        return wheel.__file__, Path("/srv/logs", name).read_text()

    own_image = f"{image}-with-package"
    docker("build", "-q", "--network=none", "-t", own_image, str(folder))
    cluster.environ.update(MR_IMAGE=own_image, MR_RUN_OPTIONS=f"-v {folder}:/srv/logs:ro")
    try:
        cluster.start(1)
        with ServerInterface(cluster.address(1), certs=cluster.certs, quiet=True) as server:
            ((package, text),) = server.map(read_on_node, ["Dockerfile"])
    finally:
        docker("image", "rm", "--force", own_image, check=False)
    assert package.startswith("/opt/map-reduce/")
    assert text == recipe


@pytest.mark.slow
def test_containers_of_an_interrupted_run_are_removed(cluster: Cluster) -> None:
    run = subprocess.Popen(
        [str(ROOT / "scripts/batch_run"), "test", "4", "--no-build"],
        stdin=subprocess.DEVNULL,
        stdout=subprocess.DEVNULL,
        stderr=subprocess.DEVNULL,
        env=cluster.environ,
        start_new_session=True,
    )
    wait_until("a container is there", lambda: bool(cluster.containers()))
    run.send_signal(signal.SIGTERM)
    assert run.wait(timeout=90) != 0
    assert cluster.containers() == []

    docker("create", "--name", cluster.container(1), "--label", "map-reduce.cluster=test",
           "--entrypoint", "true", "map-reduce-test/node")  # fmt: skip
    output = cluster.start(1)
    assert "Removing containers that an earlier run has left" in output


@pytest.mark.slow
def test_log_following_survives_node_restarts_and_stops_with_script(
    cluster: Cluster,
) -> None:
    run = subprocess.Popen(
        [str(ROOT / "scripts/batch_run"), "test", "2", "-dtn"],
        stdin=subprocess.DEVNULL,
        stdout=subprocess.PIPE,
        stderr=subprocess.STDOUT,
        text=True,
        env=cluster.environ,
        start_new_session=True,
    )
    assert run.stdout is not None

    def see_both() -> None:
        seen: set[str] = set()
        while seen != {"test-1", "test-2"}:
            line = run.stdout.readline()  # type: ignore[union-attr]
            assert line, "the script has ended"
            if " is up (clients need a certificate" in line:
                seen.add(line.split(" | ")[0])

    see_both()
    nodes = cluster.containers()
    docker("restart", *nodes)  # This restarts the nodes one at a time.
    see_both()
    docker("kill", *nodes)  # Now all nodes are down at the same time.
    docker("start", *nodes)
    see_both()
    run.send_signal(signal.SIGTERM)
    run.stdout.read()
    assert run.wait(timeout=90) == 143
    assert cluster.containers() == []


@pytest.mark.slow
def test_two_clusters_start_concurrently(cluster: Cluster) -> None:
    names = ("test", "test-b")
    runs = [
        subprocess.Popen(
            [str(ROOT / "scripts/batch_run"), name, "2", "--no-build"],
            stdin=subprocess.DEVNULL,
            stderr=subprocess.PIPE,
            text=True,
            env=cluster.environ,
        )
        for name in names
    ]
    try:
        for run in runs:
            _, output = run.communicate(timeout=200)
            assert run.returncode == 0, output
    finally:
        cluster.script("batch_kill", "test-b", "--now")


@pytest.mark.slow
def test_unused_subnet_is_chosen_unless_subnet_is_specified(cluster: Cluster) -> None:
    docker("network", "create", "--subnet", "172.18.0.0/16", cluster.network, check=False)
    cluster.environ["MR_NETWORK"] = "map-reduce-test-second"
    output = cluster.script("batch_run", "test", "1", "--no-build")
    assert "Making the network map-reduce-test-second (172.28.0.0/16)" in output
    assert "this ring of 2" in cluster.script("batch_scale", "test", "2")
    cluster.script("batch_kill", "test", "--network")

    cluster.environ["MR_SUBNET"] = "172.18.0.0/16"
    output = cluster.script("batch_run", "test", "1", "--no-build", check=False)
    assert "could not be made" in output
    assert "MR_SUBNET=" in output
    assert cluster.containers() == []


@pytest.mark.slow
def test_full_cluster_restart_keeps_records_and_job_results(cluster: Cluster) -> None:
    cluster.start(3, "--no-remove", "--keep-data")
    containers = cluster.containers()
    for end in ("stop", "kill"):
        before = json.loads(cluster.command("status", "--json"))
        with ServerInterface(cluster.address(1), certs=cluster.certs, quiet=True) as server:
            job = server.startup(["b a", "b"], words.map, words.reduce)
            wait_until("the job has ended", lambda job=job: job.state == "done")
        docker(end, *containers)
        docker("start", *containers)
        cluster.await_whole(3)
        after = json.loads(cluster.command("status", "--json"))
        assert after["cluster_id"] == before["cluster_id"]
        assert {n["incarnation"] for n in after["nodes"]}.isdisjoint(
            n["incarnation"] for n in before["nodes"]
        )
        with ServerInterface(cluster.address(2), certs=cluster.certs, quiet=True) as server:
            assert server.attach(job.id).result(60) == {"a": 1, "b": 2}


@pytest.mark.slow
def test_running_nodes_pick_up_renewed_certificates(cluster: Cluster) -> None:
    cluster.start(2)
    began = "{{.State.StartedAt}}"
    before = docker("inspect", "--format", began, *cluster.containers())
    folder = cluster.certs.parent
    give = '. scripts/lib/common.sh; . scripts/lib/containers.sh; give_certificates "$1" "$2"'
    for number in (1, 2):
        name = f"node-{number}"
        cluster.command("certs", "issue", name, "--renew", "--days", "10", "--folder", str(folder))
        command = ["bash", "-c", give, "bash", cluster.container(number), str(folder / name)]
        subprocess.run(command, cwd=ROOT, env=cluster.environ, check=True)

    def word() -> list[str]:
        return [
            one["word"]
            for one in json.loads(cluster.command("ring", "--json", check=False))["problems"]
        ]

    wait_until("the nodes warn", lambda: word() == ["certificates"] * 2)
    cluster.script("batch_scale", "test", "2")
    wait_until("the nodes have the new ones", lambda: word() == [])
    assert docker("inspect", "--format", began, *cluster.containers()) == before


@pytest.mark.slow
def test_batch_scale_grows_and_shrinks_cluster(cluster: Cluster) -> None:
    cluster.start(1, "--cpus", "1")
    assert "this ring of 3" in cluster.script("batch_scale", "test", "3")
    limit = "{{.HostConfig.NanoCpus}}"
    assert docker("inspect", "--format", limit, cluster.container(3)) == "1000000000"
    assert "this ring of 1" in cluster.script("batch_scale", "test", "1")
    assert cluster.containers() == [cluster.container(1)]
    output = cluster.script("batch_scale", "other", "2", check=False)
    assert "no container of the cluster 'other' runs" in output
