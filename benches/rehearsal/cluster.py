"""Starts, measures and stops the processes of the cluster."""

import contextlib
import http.client
import json
import os
import signal
import subprocess
import threading
import time
from dataclasses import dataclass
from pathlib import Path

from plan import CACHE_QUOTAS, MIB, NAMESPACES, Plan
from recorder import Recorder

SETUP_TIMEOUT_SECONDS = 120
STOP_TIMEOUT_SECONDS = 45


class ClusterError(Exception):
    """A failure to start or administer the cluster."""


@dataclass(eq=False)
class Node:
    """One process of a node. A restart creates a new instance."""

    name: str
    pid: int
    redis_server_pid: int | None
    redis_port: int
    admin_address: str
    directory: Path
    # Whether the workloads send commands to this process.
    serving: bool = False
    killed: bool = False
    exited: bool = False

    def http_get(self, path: str) -> str | None:
        """Returns a page of the admin listener, or None if the request fails."""
        try:
            with contextlib.closing(http.client.HTTPConnection(self.admin_address, timeout=5)) as connection:
                connection.request("GET", path)
                response = connection.getresponse()
                return response.read().decode() if response.status == 200 else None
        except (OSError, http.client.HTTPException):
            return None

    def metric(self, name: str) -> float:
        lines = (self.http_get("/metrics") or "").splitlines()
        return sum(float(line.split()[-1]) for line in lines if line.startswith((name + " ", name + "{")))


@dataclass
class Peaks:
    """The highest resource usage of a node, over all its processes."""

    memory_mib: float = 0
    memory_phase: str = ""
    threads: int = 0
    threads_phase: str = ""
    disk_mib: int = 0
    redis_server_mib: int = 0


def process_status(pid: int) -> dict[str, int]:
    """Returns a process's `Threads` and its peak resident KiB, `VmHWM`. The latter is missing after an exit."""
    try:
        lines = Path(f"/proc/{pid}/status").read_text().splitlines()
    except OSError:
        return {}
    return {line.split(":")[0]: int(line.split()[1]) for line in lines if line.startswith(("VmHWM:", "Threads:"))}


def disk_mib(directory: Path) -> int:
    blocks = 0
    for parent, _, names in os.walk(directory):
        for name in names:
            with contextlib.suppress(FileNotFoundError):
                blocks += Path(parent, name).stat().st_blocks
    return blocks * 512 // MIB


def log_tail(path: Path) -> str:
    return " / ".join(path.read_text(errors="replace").strip().splitlines()[-3:])


class Cluster:
    def __init__(self, program: str, directory: Path, recorder: Recorder) -> None:
        self.program = program
        self.directory = directory
        self.recorder = recorder
        self.dev_directory = directory / "cluster"
        self.nodes: list[Node] = []
        self.peaks: dict[str, Peaks] = {}
        self.children: list[subprocess.Popen[bytes]] = []
        self.children_lock = threading.Lock()
        self.stopping = threading.Event()

    def spawn(self, arguments: list[str], log: Path) -> subprocess.Popen[bytes]:
        """Starts the program in its own session, so that Ctrl-C reaches only the rehearsal, which then cleans up."""
        # The caller's settings could redirect a command to another cluster.
        environment = {name: value for name, value in os.environ.items() if not name.startswith("DYNAMOMINI_")}
        environment["DYNAMOMINI_CLIENT_CONFIG"] = str(self.dev_directory / "client.toml")
        with self.children_lock, log.open("ab") as output:
            if self.stopping.is_set():
                raise ClusterError("the cluster is shutting down")
            child = subprocess.Popen(
                [self.program, *arguments],
                stdin=subprocess.DEVNULL,
                stdout=output,
                stderr=output,
                env=environment,
                start_new_session=True,
            )
            self.children.append(child)
        return child

    def administer(self, arguments: list[str], timeout: float | None = SETUP_TIMEOUT_SECONDS) -> None:
        """Runs a subcommand to its end, and raises ClusterError unless it succeeds."""
        log = self.directory / f"{arguments[0]}.log"
        child = self.spawn(arguments, log)
        try:
            status = child.wait(timeout)
        except subprocess.TimeoutExpired:
            child.kill()
            raise ClusterError(f"`{' '.join(arguments)}` timed out: {log_tail(log)}") from None
        if status != 0:
            raise ClusterError(f"`{' '.join(arguments)}` exited with status {status}: {log_tail(log)}")

    def start(self, plan: Plan, engine: str, base_port: int | None) -> None:
        """Starts three nodes and creates the namespaces."""
        arguments = ["dev", "--dir", str(self.dev_directory), "--storage", engine]
        if base_port is not None:
            arguments += ["--base-port", str(base_port)]
        arguments += ["--", "--set", f"redis.databases={','.join(NAMESPACES)}"]
        arguments += ["--set", "redis.pipelines=concurrent", "--set", "redis.multi_key=per-key"]
        arguments += ["--set", f"storage.cache_mib={plan.value_cache_mib()}"]
        arguments += ["--set", f"storage.memory_limit_mib={plan.memory_limit_mib()}"]
        log = self.directory / "cluster.log"
        dev = self.spawn(arguments, log)
        deadline = time.monotonic() + SETUP_TIMEOUT_SECONDS
        while not (self.dev_directory / "cluster.json").exists():
            if dev.poll() is not None or time.monotonic() > deadline:
                raise ClusterError(f"the cluster failed to start: {log_tail(log)}")
            time.sleep(0.1)
        self.discover_nodes()
        for node in self.nodes:
            node.serving = True
        self.recorder.start_thread(self.watch)

        for namespace in NAMESPACES:
            arguments = ["namespace", "create", namespace]
            if namespace in CACHE_QUOTAS:
                arguments += ["--max-bytes", str(plan.quota(namespace)), "--eviction", "allkeys-lru"]
            if namespace in ("atomic-cache", "jobs"):
                arguments.append("--atomic")
            self.administer(arguments)

    def discover_nodes(self) -> None:
        """Adds the nodes that `dev` has started since the last call."""
        known = {node.name for node in self.nodes}
        for entry in json.loads((self.dev_directory / "cluster.json").read_text())["nodes"]:
            if entry["id"] not in known and entry.get("pid"):
                port = int(entry["redis"].rpartition(":")[2])
                node = Node(entry["id"], entry["pid"], entry.get("redis_pid"), port, entry["admin"], Path(entry["dir"]))
                self.nodes.append(node)

    def watch(self) -> None:
        """Records resource usage and unexpected exits until the cluster stops."""
        samples = 0
        while not self.stopping.wait(0.1):
            if samples % 10 == 0:
                self.discover_nodes()
            for node in self.nodes:
                if not node.killed and not node.exited:
                    self.sample(node, with_storage=samples % 10 == 0)
            samples += 1

    def sample(self, node: Node, with_storage: bool) -> None:
        status = process_status(node.pid)
        if "VmHWM" not in status:
            node.exited = True
            node.serving = False
            if not node.killed and not self.stopping.is_set():
                self.recorder.error("cluster", f"{node.name} exited", log_tail(node.directory / "node.log"))
            return
        peaks = self.peaks.setdefault(node.name, Peaks())
        if status["VmHWM"] / 1024 > peaks.memory_mib:
            peaks.memory_mib = status["VmHWM"] / 1024
            peaks.memory_phase = self.recorder.phase
        if status["Threads"] > peaks.threads:
            peaks.threads = status["Threads"]
            peaks.threads_phase = self.recorder.phase
        if with_storage:
            peaks.disk_mib = max(peaks.disk_mib, disk_mib(node.directory))
        if with_storage and node.redis_server_pid is not None:
            server_kib = process_status(node.redis_server_pid).get("VmHWM")
            if server_kib is not None:
                peaks.redis_server_mib = server_kib // 1024
            elif not self.stopping.is_set():
                node.redis_server_pid = None
                log = node.directory / "redis" / "redis.log"
                self.recorder.error("cluster", f"the redis-server of {node.name} exited", log_tail(log))

    def serving_nodes(self) -> list[Node]:
        return [node for node in self.nodes if node.serving]

    def kill(self, node: Node) -> None:
        """Kills a node. Clients keep using the node for a second, as they would behind a load balancer."""
        node.killed = True
        if not node.exited:
            with contextlib.suppress(ProcessLookupError):
                os.kill(node.pid, signal.SIGKILL)
        time.sleep(1)
        node.serving = False

    def restart(self, old: Node) -> None:
        """Restarts a killed node, and sends clients to the node as soon as it reports ready."""
        child = self.spawn(["node", "--config", str(old.directory / "node.toml")], old.directory / "node.log")
        node = Node(old.name, child.pid, old.redis_server_pid, old.redis_port, old.admin_address, old.directory)
        self.nodes.append(node)
        self.serve_when_ready(node)

    def join(self) -> None:
        """Adds a fourth node, and waits until it has its share of the data."""
        self.administer(["dev", "add", "--dir", str(self.dev_directory)], timeout=None)
        # The thread that runs `watch` discovers the node.
        while "n4" not in self.peaks:
            time.sleep(0.1)
        self.serve_when_ready(next(node for node in self.nodes if node.name == "n4"))

    def serve_when_ready(self, node: Node) -> None:
        while node.http_get("/health/ready") is None:
            if node.exited or self.stopping.wait(0.2):
                raise ClusterError(f"{node.name} exited before it was ready")
        node.serving = True

    def back_up(self) -> None:
        path = str(self.directory / "backup")
        self.administer(["backup", "create", path], timeout=None)
        self.administer(["backup", "verify", path], timeout=None)

    def stop(self) -> None:
        """Stops all processes, including nodes that no longer respond."""
        with self.children_lock:
            self.stopping.set()
        if not self.children:
            return
        dev, *others = self.children
        for child in others:
            child.kill()
            child.wait()
        # `dev` shuts its nodes down at the first signal, and kills them at the second.
        for _ in range(STOP_TIMEOUT_SECONDS):
            dev.terminate()
            with contextlib.suppress(subprocess.TimeoutExpired):
                dev.wait(1)
                return
        # The children of `dev` exit when their standard input closes.
        dev.kill()
        dev.wait()
