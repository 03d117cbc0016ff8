"""Starts and stops the servers that the benchmarks measure."""

import contextlib
import json
import signal
import subprocess
import time
from collections.abc import Callable, Iterator
from pathlib import Path
from typing import Any

TIMEOUT_SECONDS = 300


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
def dev_cluster(program: Path, directory: Path, nodes: int, settings: list[str]) -> Iterator[list[dict[str, Any]]]:
    """Runs `dynamomini dev`, and yields the nodes as `cluster.json` describes them."""
    command: list[str | Path] = [
        program,
        "dev",
        "--nodes",
        str(nodes),
        "--dir",
        directory / "cluster",
        "--base-port",
        "23400",
    ]
    with server([*command, "--", *(f"--set={setting}" for setting in settings)], directory / "dev.log", "\nready"):
        yield json.loads((directory / "cluster/cluster.json").read_text())["nodes"]
