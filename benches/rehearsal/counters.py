"""Pipelined counters. Each counter has one writer, which checks the result of every increment."""

import random
from dataclasses import dataclass
from functools import partial

from cluster import Cluster
from connection import Failure
from plan import COUNTER_RATE, COUNTERS, Plan
from workload import Task, Workload, chunks

WRITERS = 2
PIPELINE_LENGTH = 50


@dataclass
class Counter:
    key: str
    expected: int = 0
    # The number of increments that had an unknown outcome and have not been observed since.
    uncertain: int = 0


class Counters(Workload):
    def __init__(self, cluster: Cluster, plan: Plan) -> None:
        super().__init__("counters", cluster, plan)
        self.counters = [Counter(f"counter:{number:08}") for number in range(plan.count(COUNTERS))]

    def traffic_tasks(self) -> list[Task]:
        return [partial(self.serve, self.counters[writer::WRITERS]) for writer in range(WRITERS)]

    def serve(self, counters: list[Counter]) -> None:
        client = self.client()
        for _ in self.batches(COUNTER_RATE / WRITERS, PIPELINE_LENGTH):
            # The distribution is skewed, so a pipeline increments the hottest counters several times.
            batch = [counters[int(len(counters) * random.random() ** 4)] for _ in range(PIPELINE_LENGTH)]
            for counter, reply in zip(batch, client.pipeline([("INCR", counter.key) for counter in batch])):
                if not isinstance(reply, Failure):
                    assert isinstance(reply, int), reply
                    counter.expected += 1
                    self.check(counter, reply)
                elif reply.may_have_applied():
                    counter.uncertain += 1

    def check(self, counter: Counter, observed: int) -> None:
        surplus = observed - counter.expected
        if surplus < 0:
            self.violation("lost write", f"{counter.key} is {observed}, expected at least {counter.expected}")
        elif surplus > counter.uncertain:
            highest = counter.expected + counter.uncertain
            self.violation("extra increment", f"{counter.key} is {observed}, expected at most {highest}")
        else:
            counter.uncertain -= surplus
        counter.expected = observed

    def verify(self) -> None:
        client = self.client()
        for numbers in chunks(range(len(self.counters)), 200):
            replies = self.read_array(client, ["MGET", *(self.counters[number].key for number in numbers)])
            if replies is None:
                return
            for number, reply in zip(numbers, replies, strict=True):
                self.check(self.counters[number], int(reply) if isinstance(reply, bytes) else 0)
        self.verified = True

    def inject_loss(self) -> None:
        """Reverts an increment of one counter, and repeats an increment of another."""
        client = self.client()
        first, second = self.counters[:2]
        client.call("SET", first.key, first.expected - 1)
        client.call("SET", second.key, second.expected + second.uncertain + 1)
