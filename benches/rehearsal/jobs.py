"""A job queue in an atomic namespace.

A producer adds jobs to the sorted set `backlog`, with their numbers as scores. A script moves the oldest jobs to the
list `ready`. Workers move each job to the list `working`, and then remove it. A job therefore leaves the store only
through a command that names the job or its score, and a lost reply never excuses the loss of another job.
"""

import hashlib
import struct
import threading
import time
from collections import Counter
from dataclasses import dataclass

from cluster import Cluster, ClusterError, Node
from connection import Failure, Reply
from plan import BACKLOG, DISPATCH_RATE, ENQUEUE_RATE, LARGE_TRIMS, Plan
from workload import Task, Workload, ticks

WORKERS = 3
ENQUEUE_BATCH = 25
DISPATCH_BATCH = 15
WORKER_BATCH = 5
PAGE_SIZE = 2000
IMPORT_TIMEOUT_SECONDS = 400
DISPATCH_SCRIPT = """
local jobs = redis.call('ZRANGE', KEYS[1], 0, ARGV[1] - 1)
if #jobs > 0 then
    redis.call('ZREM', KEYS[1], unpack(jobs))
    redis.call('RPUSH', KEYS[2], unpack(jobs))
end
return jobs
"""


@dataclass
class Trim:
    jobs: int
    seconds: float
    outcome: str


def job_id(number: int) -> bytes:
    """Returns an ID that has the length of a UUID and, like a UUID, does not sort by age."""
    return b"%b:%09d" % (hashlib.shake_128(b"%d" % number).hexdigest(13).encode(), number)


def job_number(reply: Reply) -> int:
    assert isinstance(reply, bytes), reply
    return int(reply.partition(b":")[2])


class Jobs(Workload):
    def __init__(self, cluster: Cluster, plan: Plan) -> None:
        super().__init__("jobs", cluster, plan)
        self.next_number = plan.count(BACKLOG + sum(LARGE_TRIMS))
        self.enqueued: set[int] = set()
        self.rejected: set[int] = set()
        self.deliveries: list[int] = []
        self.completed: set[int] = set()
        self.trimmed: set[int] = set()
        self.possibly_trimmed: set[int] = set()
        self.large_trims: list[Trim] = []
        # The oldest job that may be in the backlog. The lock keeps a trim from covering jobs that were dispatched.
        self.oldest = 0
        self.oldest_lock = threading.Lock()

    def find_sequencer(self) -> Node:
        """Returns the node that runs the queue's transactions. No other atomic namespace may be in use yet."""
        client = self.client()
        for _ in range(20):
            client.call("INCR", "probe")
        return max(self.cluster.nodes, key=lambda node: node.metric("dynamomini_atomic_batches_total"))

    def load_tasks(self) -> list[Task]:
        return [self.load]

    def traffic_tasks(self) -> list[Task]:
        return [self.produce, self.dispatch, self.trim_periodically, *[self.work] * WORKERS]

    def load(self) -> None:
        """Imports the backlog from a Redis dump, because ZADD would rewrite a page for each job."""
        path = self.cluster.directory / "backlog.rdb"
        with path.open("wb") as dump:
            # The header, database 0, the type of a sorted set, its key, and its length in 32 bits.
            dump.write(b"REDIS0009\xfe\x00\x05\x07backlog\x80" + struct.pack(">I", self.next_number))
            for number in range(self.next_number):
                member = job_id(number)
                dump.write(bytes([len(member)]) + member + struct.pack("<d", number))
            # The end marker. A checksum of zero is not verified.
            dump.write(b"\xff" + bytes(8))
        try:
            self.cluster.administer(["import", str(path), "--namespace", self.name], IMPORT_TIMEOUT_SECONDS)
        except ClusterError as error:
            self.recorder.error(self.name, "import failed", str(error))
            return
        self.enqueued.update(range(self.next_number))

    def produce(self) -> None:
        client = self.client()
        for _ in self.batches(ENQUEUE_RATE, ENQUEUE_BATCH):
            numbers = range(self.next_number, self.next_number + ENQUEUE_BATCH)
            arguments: list[int | bytes] = []
            for number in numbers:
                arguments += [number, job_id(number)]
            reply = client.call("ZADD", "backlog", *arguments)
            if not isinstance(reply, Failure):
                self.enqueued.update(numbers)
            elif not reply.may_have_applied():
                self.rejected.update(numbers)
            self.next_number = numbers.stop

    def dispatch(self) -> None:
        client = self.client()
        for _ in self.batches(DISPATCH_RATE, DISPATCH_BATCH):
            with self.oldest_lock:
                reply = client.call("EVAL", DISPATCH_SCRIPT, 2, "backlog", "ready", DISPATCH_BATCH)
                if not isinstance(reply, list):
                    continue
                for number in map(job_number, reply):
                    if number in self.trimmed and number in self.enqueued:
                        self.violation("lost removal", f"job {number} was dispatched after it had been trimmed")
                    self.possibly_trimmed.discard(number)
                    self.oldest = max(self.oldest, number + 1)

    def work(self) -> None:
        client = self.client()
        move = ("ready", "working", "LEFT", "RIGHT")
        for _ in ticks(0.1, self.stop):
            replies = client.pipeline([("BLMOVE", *move, 1), *[("LMOVE", *move)] * (WORKER_BATCH - 1)])
            jobs = [reply for reply in replies if isinstance(reply, bytes)]
            self.deliveries.extend([job_number(job) for job in jobs])
            for job, reply in zip(jobs, client.pipeline([("LREM", "working", 1, job) for job in jobs])):
                if reply == 1:
                    self.completed.add(job_number(job))
                elif reply == 0:
                    self.violation("lost write", f"job {job_number(job)} is missing from the list `working`")

    def trim_periodically(self) -> None:
        """Drops as many jobs as the workers fall behind, which keeps the size of the backlog constant."""
        interval = self.plan.seconds(30)
        for _ in ticks(interval, self.stop):
            self.trim(round(self.plan.rate(ENQUEUE_RATE - DISPATCH_RATE) * interval))

    def trim_large_ranges(self) -> None:
        for count in LARGE_TRIMS:
            self.large_trims.append(self.trim(self.plan.count(count)))
            # The nodes may free the pages in the background, which belongs to the cost of the trim.
            self.stop.wait(self.plan.seconds(10))

    def trim(self, count: int) -> Trim:
        """Removes the oldest jobs with one command."""
        with self.oldest_lock:
            numbers = range(self.oldest, min(self.oldest + count, self.next_number))
            started = time.monotonic()
            reply = self.client().call("ZREMRANGEBYSCORE", "backlog", numbers.start, numbers.stop - 1)
            seconds = round(time.monotonic() - started, 2)
            if isinstance(reply, Failure):
                if reply.may_have_applied():
                    self.possibly_trimmed.update(numbers)
                return Trim(count, seconds, reply.kind)
            self.trimmed.update(numbers)
            self.oldest = numbers.stop
            return Trim(count, seconds, f"removed {reply!r}")

    def read_jobs(self, command: str, key: str) -> list[int] | None:
        """Returns all jobs of a collection, or None if the workload is stopped first."""
        client = self.client()
        numbers: list[int] = []
        while True:
            page = self.read_array(client, (command, key, len(numbers), len(numbers) + PAGE_SIZE - 1))
            if page is None:
                return None
            if not page:
                return numbers
            numbers.extend(map(job_number, page))

    def verify(self) -> None:
        backlog = self.read_jobs("ZRANGE", "backlog")
        ready = self.read_jobs("LRANGE", "ready")
        working = self.read_jobs("LRANGE", "working")
        if backlog is None or ready is None or working is None:
            return
        # A delivered job stays in `working` if its removal failed. That is not a second copy of the job.
        copies = Counter(backlog + ready) + (Counter(working) | Counter(self.deliveries))
        for number in self.enqueued.difference(copies, self.trimmed, self.possibly_trimmed):
            self.violation("lost write", f"job {number} is not stored, and was neither delivered nor trimmed")
        for number, count in copies.items():
            if count > 1:
                self.violation("duplicate job", f"job {number} was delivered or is stored {count} times")
        for number in self.trimmed.intersection(backlog, self.enqueued) | self.completed.intersection(working):
            self.violation("lost removal", f"job {number} is stored although it was removed")
        for number in self.rejected.intersection(copies):
            self.violation("rejected write applied", f"job {number} exists although its ZADD was rejected")
        self.verified = True

    def inject_loss(self) -> None:
        """Removes a waiting job, and brings back a completed job and a trimmed job."""
        client = self.client()
        client.call("ZREM", "backlog", job_id(max(self.enqueued, default=0)))
        for removed in (self.completed, self.trimmed):
            if removed:
                client.call("ZADD", "backlog", max(removed), job_id(max(removed)))
