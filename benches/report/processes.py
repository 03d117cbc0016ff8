"""Starts and stops the servers that the benchmarks measure."""

import contextlib
import json
import os
import signal
import subprocess
import time
from collections.abc import Callable, Iterator, Sequence
from pathlib import Path
from typing import Any

TARGET = Path(os.environ.get("CARGO_TARGET_DIR", "target")).resolve()
TIMEOUT_SECONDS = 300
# The defaults of a deployed node. `dev` would choose larger packets, which suit only loopback, and a larger cache.
DEPLOYED = ["net.mtu_max=1452", "storage.cache_mib=256"]
# The settings of `--sharded`.
SHARDED = ("redis.databases=default", "redis.pipelines=concurrent", "redis.multi_key=per-key")


def output(*command: str | Path) -> str:
    """Runs a command and returns its standard output. Its progress and errors go to the terminal."""
    return subprocess.run(command, stdin=subprocess.DEVNULL, stdout=subprocess.PIPE, text=True, check=True).stdout


def wait_until(description: str, condition: Callable[[], object]) -> None:
    deadline = time.monotonic() + TIMEOUT_SECONDS
    while not condition():
        if time.monotonic() > deadline:
            raise TimeoutError(f"timed out waiting until {description}")
        time.sleep(0.02)


@contextlib.contextmanager
def server(command: list[str | Path], log: Path, ready: str) -> Iterator[subprocess.Popen[bytes]]:
    """Runs a server for the duration of the block, which starts once the server has logged `ready`."""
    with log.open("wb") as file:
        process = subprocess.Popen(command, stdin=subprocess.DEVNULL, stdout=file, stderr=file)
    try:
        wait_until(f"{command[0]} is ready", lambda: ready in log.read_text() or process.poll() is not None)
        if process.poll() is not None:
            raise RuntimeError(f"failed to start {command[0]}:\n{log.read_text()}")
        yield process
    finally:
        process.send_signal(signal.SIGCONT)
        process.terminate()
        process.wait()


@contextlib.contextmanager
def dev_cluster(
    program: Path,
    directory: Path,
    nodes: int,
    settings: list[str],
    engine: str = "embedded",
    base_port: int = 23_400,
    wrapper: Sequence[str] = (),
) -> Iterator[list[dict[str, Any]]]:
    """Runs `dynamomini dev` under the command `wrapper`, and yields the nodes as `cluster.json` describes them."""
    command: list[str | Path] = [*wrapper, program, "dev", "--nodes", str(nodes), "--storage", engine]
    command += ["--dir", directory / "cluster", "--base-port", str(base_port), "--"]
    values = dict(setting.split("=", 1) for setting in DEPLOYED + settings)
    command += [f"--set={key}={value}" for key, value in values.items()]
    with server(command, directory / "dev.log", "\nready"):
        yield json.loads((directory / "cluster/cluster.json").read_text())["nodes"]


def redis_server(
    stack: contextlib.ExitStack, directory: Path, host: str, port: int, lines: list[str], *flags: str
) -> int:
    """Starts a Redis server with these lines in its configuration, and returns its process ID."""
    directory = directory / f"{host}-{port}"
    directory.mkdir()
    common = [f"bind {host}", f"bind-source-addr {host}", f"port {port}", f"dir {directory}", "protected-mode no"]
    (directory / "redis.conf").write_text("\n".join(common + lines) + "\n")
    ready = "+monitor" if flags else "Ready to accept"
    return stack.enter_context(server(["redis-server", directory / "redis.conf", *flags], directory / "log", ready)).pid


def query(host: str, port: int, *command: str) -> str:
    return output("redis-cli", "-h", host, "-p", str(port), *command)


def has_replicas(host: str, port: int, count: int) -> bool:
    return query(host, port, "info", "replication").count("state=online") == count
