"""Sessions with expiry. Each session has one writer, so the result of every read is known."""

import hashlib
import random
import time
from collections import deque
from collections.abc import Sequence
from dataclasses import dataclass
from functools import partial

from cluster import Cluster
from connection import Command, Failure, Reply
from plan import SESSION_BYTES, SESSION_RATE, SESSIONS, SHORT_SESSION_RATE, Plan
from workload import Client, Task, Workload, chunks

WRITERS = 3
TTL_SECONDS = 24 * 3600
SHORT_TTL_SECONDS = 5
# The version of a session that was never written or has been deleted.
ABSENT = 0
LOADED = 1


@dataclass
class ShortSession:
    key: str
    expired_by: float


def key(number: int) -> bytes:
    return b"session:%08d" % number


def value(number: int, version: int) -> bytes | None:
    if version == ABSENT:
        return None
    label = b"%08d:%08d:" % (number, version)
    return label + hashlib.shake_128(label).digest(SESSION_BYTES - len(label))


class Sessions(Workload):
    def __init__(self, cluster: Cluster, plan: Plan) -> None:
        super().__init__("sessions", cluster, plan)
        self.numbers = range(plan.count(SESSIONS))
        self.acknowledged = [ABSENT] * len(self.numbers)
        # The versions whose writes had an unknown outcome. Such a write may take effect at any later time.
        self.uncertain: dict[int, set[int]] = {}
        self.reported: set[int] = set()

    def load_tasks(self) -> list[Task]:
        return [partial(self.load, self.numbers[writer::WRITERS]) for writer in range(WRITERS)]

    def traffic_tasks(self) -> list[Task]:
        tasks: list[Task] = [partial(self.serve, self.numbers[writer::WRITERS]) for writer in range(WRITERS)]
        return [*tasks, self.serve_short_sessions]

    def load(self, numbers: range) -> None:
        client = self.client()
        for pending in chunks(numbers, 200):
            while pending and not self.stop.is_set():
                self.write(client, dict.fromkeys(pending, LOADED))
                pending = [number for number in pending if self.acknowledged[number] == ABSENT]
                if pending:
                    self.stop.wait(0.5)

    def serve(self, numbers: range) -> None:
        """Sends batches of 30 reads, 9 updates and a logout. The reads include the keys of the previous writes."""
        client = self.client()
        version = LOADED
        written = random.sample(numbers, 10)
        for _ in self.batches(SESSION_RATE / WRITERS, 40):
            read = written + random.sample(numbers, 20)
            self.check(read, client.pipeline([("GET", key(number)) for number in read]))
            version += 1
            written = random.sample(numbers, 10)
            versions = dict.fromkeys(written, version)
            versions[written[0]] = ABSENT
            self.write(client, versions)

    def serve_short_sessions(self) -> None:
        """Creates sessions that expire during the run, and checks that they do."""
        client = self.client()
        pending: deque[ShortSession] = deque()
        for batch, _ in enumerate(self.batches(SHORT_SESSION_RATE, 10)):
            keys = [f"visit:{batch:08}:{index}" for index in range(10)]
            data = random.randbytes(SESSION_BYTES)
            replies = client.pipeline([("SET", name, data, "EX", SHORT_TTL_SECONDS) for name in keys])
            # A read deletes an expired key. Only one key of each batch is read, so the nodes must find the others.
            if replies[0] == b"OK":
                pending.append(ShortSession(keys[0], time.monotonic() + SHORT_TTL_SECONDS + 1))
            if pending and pending[0].expired_by < time.monotonic():
                session = pending.popleft()
                if isinstance(client.call("GET", session.key), bytes):
                    self.violation("not expired", f"{session.key} has outlived its TTL")

    def write(self, client: Client, versions: dict[int, int]) -> None:
        commands: list[Command] = []
        for number, version in versions.items():
            data = value(number, version)
            commands.append(("DEL", key(number)) if data is None else ("SET", key(number), data, "EX", TTL_SECONDS))
        for (number, version), reply in zip(versions.items(), client.pipeline(commands)):
            if not isinstance(reply, Failure):
                self.acknowledged[number] = version
            elif reply.may_have_applied():
                self.uncertain.setdefault(number, set()).add(version)

    def check(self, numbers: Sequence[int], replies: list[Reply]) -> None:
        for number, reply in zip(numbers, replies, strict=True):
            expected = value(number, self.acknowledged[number])
            if reply == expected or isinstance(reply, Failure) or number in self.reported:
                continue
            if not any(reply == value(number, version) for version in self.uncertain.get(number, ())):
                self.reported.add(number)
                self.violation("lost write", f"{key(number).decode()} is {reply!r:.19}, expected {expected!r:.19}")

    def verify(self) -> None:
        client = self.client()
        for numbers in chunks(self.numbers, 200):
            replies = self.read_array(client, ["MGET", *map(key, numbers)])
            if replies is None:
                return
            self.check(numbers, replies)
        self.verified = True

    def inject_loss(self) -> None:
        """Deletes one session, and reverts an update of another."""
        client = self.client()
        client.call("DEL", key(self.acknowledged.index(LOADED)))
        updated = self.acknowledged.index(max(self.acknowledged))
        client.call("SET", key(updated), value(updated, LOADED) or b"")
