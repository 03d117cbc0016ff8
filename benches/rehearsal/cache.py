"""A full read-through cache of strings, hashes, lists, sets and sorted sets."""

import random
import re
import statistics
from collections.abc import Sequence
from dataclasses import dataclass

from cluster import Cluster
from connection import Command, Failure
from plan import CACHE_RATES, Plan
from workload import Client, Task, Workload, chunks, ticks

TYPES = ["string", "hash", "list", "set", "zset"]
MEMBER_BYTES = 100
BATCH_SIZE = 25


@dataclass
class CacheUsage:
    quota_bytes: int
    # The extremes of the usage that the nodes have reported since the cache was filled.
    lowest_bytes: int | None = None
    highest_bytes: int | None = None
    # The size of the values that exist at the end, which does not rely on the nodes' accounting.
    counted_bytes: int | None = None
    hits: int = 0
    misses: int = 0


def key(number: int) -> str:
    return f"entry:{number:010}"


def member_count(number: int) -> int:
    """Returns the size of an entry. One in 13 is large enough for an atomic namespace to store it in pages."""
    return 80 if number % 13 == 0 else 2 + number % 7


def read_command(number: int) -> Command:
    name = key(number)
    commands: dict[str, Command] = {
        "string": ("GET", name),
        "hash": ("HGETALL", name),
        "list": ("LRANGE", name, 0, -1),
        "set": ("SMEMBERS", name),
        "zset": ("ZRANGE", name, 0, -1),
    }
    return commands[TYPES[number % len(TYPES)]]


def write_command(number: int) -> Command:
    name = key(number)
    members = [random.randbytes(MEMBER_BYTES) for _ in range(member_count(number))]
    numbered: list[int | bytes] = []
    for index, member in enumerate(members):
        numbered += [index, member]
    commands: dict[str, Command] = {
        "string": ("SET", name, b"".join(members)),
        "hash": ("HSET", name, *numbered),
        "list": ("RPUSH", name, *members),
        "set": ("SADD", name, *members),
        "zset": ("ZADD", name, *numbered),
    }
    return commands[TYPES[number % len(TYPES)]]


class Cache(Workload):
    def __init__(self, name: str, cluster: Cluster, plan: Plan) -> None:
        super().__init__(name, cluster, plan)
        self.usage = CacheUsage(plan.quota(name))
        # An entry has a little over 1 kB on average, so this number of entries overfills the cache.
        self.capacity = self.usage.quota_bytes // 1000
        self.written: set[int] = set()

    def load_tasks(self) -> list[Task]:
        return [self.fill]

    def traffic_tasks(self) -> list[Task]:
        return [self.serve, self.watch_usage]

    def fill(self) -> None:
        client = self.client()
        for numbers in chunks(range(self.capacity), 50):
            if self.stop.is_set() or (self.reported_bytes(client) or 0) >= 0.98 * self.usage.quota_bytes:
                return
            self.write(client, numbers)

    def serve(self) -> None:
        client = self.client()
        for _ in self.batches(CACHE_RATES[self.name], BATCH_SIZE):
            numbers = list({int(10 * self.capacity * random.random() ** 4) for _ in range(BATCH_SIZE)})
            missing: list[int] = []
            for number, reply in zip(numbers, client.pipeline([read_command(number) for number in numbers])):
                if not reply:
                    self.usage.misses += 1
                    missing.append(number)
                elif not isinstance(reply, Failure):
                    self.usage.hits += 1
            self.write(client, missing)

    def write(self, client: Client, numbers: Sequence[int]) -> None:
        self.written.update(numbers)
        client.pipeline([write_command(number) for number in numbers])

    def reported_bytes(self, client: Client) -> int | None:
        """Returns the median of the nodes' estimates of the usage, or None if no node has an estimate."""
        estimates: list[int] = []
        for node in self.cluster.serving_nodes():
            reply = client.pipeline([("INFO", "memory")], node)[0]
            if isinstance(reply, bytes) and (match := re.search(rf"quota_{self.name}:.*,bytes=(\d+)", reply.decode())):
                estimates.append(int(match[1]))
        return statistics.median_high(estimates) if estimates else None

    def watch_usage(self) -> None:
        client = Client(self.cluster, "monitor", self.name)
        for _ in ticks(1, self.stop):
            used = self.reported_bytes(client)
            if used is None:
                continue
            if self.usage.lowest_bytes is None or used < self.usage.lowest_bytes:
                self.usage.lowest_bytes = used
            if self.usage.highest_bytes is None or used > self.usage.highest_bytes:
                self.usage.highest_bytes = used

    def verify(self) -> None:
        """Measures the cache. Any key may have been evicted, so no write counts as lost."""
        client = self.client()
        counted = 0
        for pending in chunks(sorted(self.written), 200):
            while pending:
                if self.stop.is_set():
                    return
                replies = dict(zip(pending, client.pipeline([("EXISTS", key(number)) for number in pending])))
                counted += sum(member_count(number) * MEMBER_BYTES for number in pending if replies[number] == 1)
                pending = [number for number in pending if isinstance(replies[number], Failure)]
                if pending:
                    self.stop.wait(0.5)
        self.usage.counted_bytes = counted
        self.verified = True
