"""A capped stream with a consumer group, in the namespace of the job queue.

Consumers read new entries and acknowledge most of them. Another consumer claims the remaining entries once they are
idle. An entry therefore ceases to be pending only through a command that names it.
"""

import random
from collections import Counter
from functools import partial
from typing import NamedTuple

from cluster import Cluster
from connection import Command, Failure, Reply
from plan import EVENT_RATE, EVENTS, MIN_EVENTS, Plan
from workload import Client, Task, Workload, chunks, ticks

KEY = "events"
GROUP = "readers"
CONSUMERS = 2
ADD_BATCH = 20
PAGE_SIZE = 1000
ABANDONED_SHARE = 0.05
CLAIM_IDLE_MS = 3000
# The number of entries that an approximate trim may leave in addition to its limit.
TRIM_TOLERANCE = 200


class Id(NamedTuple):
    milliseconds: int
    sequence: int

    def __str__(self) -> str:
        return f"{self.milliseconds}-{self.sequence}"


def parse_id(reply: Reply) -> Id:
    assert isinstance(reply, bytes), reply
    return Id(*map(int, reply.split(b"-")))


def array(reply: Reply) -> list[Reply]:
    assert isinstance(reply, list), reply
    return reply


def fields(number: int) -> list[bytes]:
    return [b"number", b"%d" % number, b"payload", b"%060d" % number]


class Events(Workload):
    def __init__(self, cluster: Cluster, plan: Plan) -> None:
        super().__init__("events", cluster, plan)
        self.length = max(MIN_EVENTS, plan.count(EVENTS))
        self.next_number = 0
        # The number in each entry whose XADD was acknowledged.
        self.added: dict[Id, int] = {}
        self.last_added = Id(0, 0)
        self.uncertain: set[int] = set()
        # The group gets only the entries after this one.
        self.group_start: Id | None = None
        self.deliveries: list[Id] = []
        self.acknowledged: set[Id] = set()
        self.possibly_acknowledged: set[Id] = set()

    def client(self) -> Client:
        return Client(self.cluster, self.name, "jobs")

    def load_tasks(self) -> list[Task]:
        return [self.load]

    def traffic_tasks(self) -> list[Task]:
        return [self.produce, self.claim, *(partial(self.consume, f"consumer{index}") for index in range(CONSUMERS))]

    def load(self) -> None:
        """Fills the stream, so that it is trimmed from the start."""
        client = self.client()
        for batch in chunks(range(self.length), 500):
            if not self.stop.is_set():
                self.add(client, len(batch))
        if client.call("XGROUP", "CREATE", KEY, GROUP, str(self.last_added), "MKSTREAM") == b"OK":
            self.group_start = self.last_added

    def add(self, client: Client, count: int) -> None:
        numbers = range(self.next_number, self.next_number + count)
        self.next_number = numbers.stop
        commands: list[Command] = [("XADD", KEY, "MAXLEN", "~", self.length, "*", *fields(n)) for n in numbers]
        for number, reply in zip(numbers, client.pipeline(commands)):
            if not isinstance(reply, Failure):
                if parse_id(reply) <= self.last_added:
                    self.violation("ID out of order", f"{parse_id(reply)} follows {self.last_added}")
                self.last_added = parse_id(reply)
                self.added[self.last_added] = number
            elif reply.may_have_applied():
                self.uncertain.add(number)

    def produce(self) -> None:
        client = self.client()
        for _ in self.batches(EVENT_RATE, ADD_BATCH):
            self.add(client, ADD_BATCH)

    def consume(self, consumer: str) -> None:
        client = self.client()
        for _ in ticks(0.1, self.stop):
            reply = client.call("XREADGROUP", "GROUP", GROUP, consumer, "COUNT", 50, "BLOCK", 1000, "STREAMS", KEY, ">")
            if isinstance(reply, list):
                ids = [parse_id(array(entry)[0]) for entry in array(array(reply[0])[1])]
                self.deliveries.extend(ids)
                self.acknowledge(client, [entry_id for entry_id in ids if random.random() > ABANDONED_SHARE])

    def claim(self) -> None:
        client = self.client()
        for _ in ticks(self.plan.seconds(10), self.stop):
            reply = client.call("XAUTOCLAIM", KEY, GROUP, "claimer", CLAIM_IDLE_MS, 0, "COUNT", 200, "JUSTID")
            if isinstance(reply, list):
                self.acknowledge(client, [parse_id(item) for item in array(reply[1])])

    def acknowledge(self, client: Client, ids: list[Id]) -> None:
        if ids:
            reply = client.call("XACK", KEY, GROUP, *map(str, ids))
            if not isinstance(reply, Failure):
                self.acknowledged.update(ids)
            elif reply.may_have_applied():
                self.possibly_acknowledged.update(ids)

    def read_pages(self, start: Command, end: Command) -> dict[Id, Reply] | None:
        """Returns the IDs of a range, each with the item that follows it, or None if the workload is stopped first."""
        client = self.client()
        found: dict[Id, Reply] = {}
        cursor = "-"
        while page := self.read_array(client, [*start, cursor, *end]):
            found.update((parse_id(array(row)[0]), array(row)[1]) for row in page)
            cursor = f"({parse_id(array(page[-1])[0])}"
        return None if page is None else found

    def verify(self) -> None:
        stored = self.read_pages(("XRANGE", KEY), ("+", "COUNT", PAGE_SIZE))
        pending = self.read_pages(("XPENDING", KEY, GROUP), ("+", PAGE_SIZE))
        groups = self.read_array(self.client(), ("XINFO", "GROUPS", KEY))
        if stored is None or pending is None or groups is None or self.group_start is None:
            return
        self.verify_entries(stored)

        group = array(groups[0])
        last_delivered = parse_id(group[group.index(b"last-delivered-id") + 1])
        for entry_id, count in Counter(self.deliveries).items():
            if count > 1 or entry_id > last_delivered:
                self.violation("duplicate delivery", f"{entry_id} was or will be delivered as new more than once")
        for entry_id in self.acknowledged.intersection(pending):
            self.violation("lost removal", f"{entry_id} is pending although it was acknowledged")
        for entry_id in stored.keys() - pending.keys() - self.acknowledged - self.possibly_acknowledged:
            if self.group_start < entry_id <= last_delivered:
                self.violation("lost write", f"{entry_id} is neither waiting, pending nor acknowledged")
        if not self.deliveries:
            self.violation("no delivery", "no consumer has received an entry")
        self.verified = True

    def verify_entries(self, stored: dict[Id, Reply]) -> None:
        unacknowledged = [array(stored[entry_id]) for entry_id in stored.keys() - self.added.keys()]
        possible = [fields(number) for number in self.uncertain]
        for entry in unacknowledged:
            if entry not in possible or unacknowledged.count(entry) > 1:
                self.violation("extra entry", f"{entry[:2]!r} was rejected, or is stored twice")

        # Only the entries before the newest `length` may be gone.
        for entry_id in sorted(stored.keys() | self.added.keys())[-self.length :]:
            if entry_id in self.added and stored.get(entry_id) != fields(self.added[entry_id]):
                self.violation("lost write", f"{entry_id} is missing or has other fields")
        if len(stored) > self.length + TRIM_TOLERANCE:
            self.violation("lost removal", f"the stream has {len(stored):,} entries despite MAXLEN ~ {self.length}")

    def inject_loss(self) -> None:
        """Deletes the newest entry, and makes an acknowledged entry pending again."""
        client = self.client()
        client.call("XDEL", KEY, str(self.last_added))
        if older := self.acknowledged - {self.last_added}:
            client.call("XCLAIM", KEY, GROUP, "claimer", 0, str(max(older)), "FORCE")
