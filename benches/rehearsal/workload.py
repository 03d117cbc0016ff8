"""The parts that all workloads share: a client of the whole cluster, and pacing."""

import random
import threading
import time
from abc import ABC, abstractmethod
from collections.abc import Callable, Iterator, Sequence
from typing import TypeAlias

from cluster import Cluster, Node
from connection import Command, Connection, Failure, Reply
from plan import NAMESPACES, Plan

Task: TypeAlias = Callable[[], None]


class Client:
    """Sends each pipeline to the next serving node, and records the errors. Each thread needs its own client."""

    def __init__(self, cluster: Cluster, workload: str, namespace: str) -> None:
        self.cluster = cluster
        self.workload = workload
        self.database = NAMESPACES.index(namespace)
        self.connections: dict[Node, Connection] = {}
        self.turn = random.randrange(len(cluster.nodes))

    def pipeline(self, commands: Sequence[Command], node: Node | None = None) -> list[Reply]:
        if not commands:
            return []
        if node is None:
            nodes = self.cluster.serving_nodes() or self.cluster.nodes
            self.turn += 1
            node = nodes[self.turn % len(nodes)]
        if node not in self.connections:
            self.connections[node] = Connection(node.redis_port, self.database)
        replies = self.connections[node].pipeline(commands)

        recorder = self.cluster.recorder
        recorder.count_commands(self.workload, len(commands))
        for command, reply in zip(commands, replies):
            if isinstance(reply, Failure) and not self.cluster.stopping.is_set():
                is_expected = node.killed and reply.kind in ("unreachable", "disconnected")
                groups = recorder.expected_errors if is_expected else recorder.errors
                recorder.add(groups, self.workload, reply.kind, f"{command[0]!s} at {node.name}: {reply.message}")
        return replies

    def call(self, *command: str | bytes | int) -> Reply:
        return self.pipeline([command])[0]


class Workload(ABC):
    """An application with its own namespace. Each task that it returns runs in a separate thread."""

    def __init__(self, name: str, cluster: Cluster, plan: Plan) -> None:
        self.name = name
        self.cluster = cluster
        self.plan = plan
        self.recorder = cluster.recorder
        # Tells the current tasks to return. It is cleared before the next tasks start.
        self.stop = threading.Event()
        # Whether the final check has read all of the workload's data.
        self.verified = False

    def load_tasks(self) -> list[Task]:
        """Returns the tasks that write the initial data."""
        return []

    @abstractmethod
    def traffic_tasks(self) -> list[Task]:
        """Returns the tasks that send commands until `stop` is set."""

    @abstractmethod
    def verify(self) -> None:
        """Compares the stored data with the acknowledged writes, and sets `verified` unless it is stopped first."""

    def client(self) -> Client:
        return Client(self.cluster, self.name, self.name)

    def violation(self, kind: str, example: str) -> None:
        self.recorder.violation(self.name, kind, example)

    def read_array(self, client: Client, command: Command) -> list[Reply] | None:
        """Repeats a read until it succeeds. Returns None if the workload is stopped first."""
        while not self.stop.is_set():
            reply = client.call(*command)
            if isinstance(reply, list):
                return reply
            self.stop.wait(0.5)
        return None

    def batches(self, full_rate: float, batch_size: int) -> Iterator[None]:
        """Yields whenever the next batch of operations is due."""
        return ticks(batch_size / self.plan.rate(full_rate), self.stop)


def ticks(interval: float, stop: threading.Event) -> Iterator[None]:
    """Yields once per interval until `stop` is set. Ticks that are missed during a stall are dropped."""
    due = time.monotonic() + random.uniform(0, interval)
    while not stop.wait(max(0.0, due - time.monotonic())):
        yield
        due = max(due + interval, time.monotonic())


def chunks(numbers: Sequence[int], size: int) -> Iterator[Sequence[int]]:
    for start in range(0, len(numbers), size):
        yield numbers[start : start + size]
