"""The sizes, rates and durations of a rehearsal. The constants apply at scale 1."""

import math
from dataclasses import dataclass

MIB = 1024 * 1024

# The namespaces, in the order of their Redis database numbers.
NAMESPACES = ["sessions", "counters", "cache", "atomic-cache", "jobs"]

SESSIONS = 1_000_000
SESSION_BYTES = 270
COUNTERS = 10_000
BACKLOG = 500_000
# The queue starts with these jobs in addition to its backlog. Each amount is removed with one command.
LARGE_TRIMS = [25_000, 100_000]
# The length at which the stream is trimmed. The minimum keeps a trim from overtaking the consumers.
EVENTS = 100_000
MIN_EVENTS = 1000
CACHE_QUOTAS = {"cache": 32 * MIB, "atomic-cache": 8 * MIB}
# Nodes estimate the usage of a namespace, and the estimate is too coarse for a smaller cache.
MIN_CACHE_QUOTA = 2 * MIB
DATA_TO_VALUE_CACHE_RATIO = 4

# Operations per second. Together, they leave a machine with two cores some time for background work.
SESSION_RATE = 400
SHORT_SESSION_RATE = 50
COUNTER_RATE = 300
CACHE_RATES = {"cache": 150, "atomic-cache": 50}
ENQUEUE_RATE = 100
DISPATCH_RATE = 30
EVENT_RATE = 60


@dataclass(frozen=True)
class Plan:
    """Applies a scale. Rates and durations follow its square root, so that a run changes the same share of its data."""

    scale: float

    def count(self, full_count: int) -> int:
        return max(1, round(full_count * self.scale))

    def rate(self, full_rate: float) -> float:
        return full_rate * math.sqrt(self.scale)

    def seconds(self, full_seconds: float) -> float:
        return max(5.0, full_seconds * math.sqrt(self.scale))

    def quota(self, namespace: str) -> int:
        return max(MIN_CACHE_QUOTA, self.count(CACHE_QUOTAS[namespace]))

    def value_cache_mib(self) -> int:
        return max(1, self.count(SESSIONS) * SESSION_BYTES // DATA_TO_VALUE_CACHE_RATIO // MIB)

    def memory_limit_mib(self) -> int:
        """Returns the memory that docs/operations/sizing.md prescribes for a node that stores every key."""
        # A cache entry or a page of a collection holds about 1 kB. A job or an event takes about 100 bytes of pages.
        cache_keys = sum(self.quota(namespace) for namespace in CACHE_QUOTAS) / 1000
        queue_pages = self.count(BACKLOG + sum(LARGE_TRIMS) + EVENTS) / 10
        # Tombstones count for 16 minutes plus the outage. At worst, every read of a cache leads to an eviction.
        tombstones = self.rate(SHORT_SESSION_RATE + sum(CACHE_RATES.values())) * self.seconds(17 * 60)
        keys = self.count(SESSIONS + COUNTERS) + cache_keys + queue_pages + tombstones
        key_bytes = 16
        index_mib = keys * (key_bytes + 250) / MIB
        return math.ceil((index_mib + self.value_cache_mib() + 100) / 0.7)
