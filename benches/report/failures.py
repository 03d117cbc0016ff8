"""Measures what clients see while one of three hosts is killed, frozen or cut off from the other two.

`failures.py PROGRAM SYSTEM FAULT` runs one case and prints its row as JSON. It changes the firewall, so `measure` runs it in
a network namespace of its own.
"""

import contextlib
import json
import os
import signal
import sys
import tempfile
import threading
import time
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from dataclasses import dataclass, field
from functools import partial
from pathlib import Path
from typing import Any

import redis
from processes import SHARDED, dev_cluster, has_replicas, output, query, redis_server, wait_until
from redis.backoff import NoBackoff
from redis.retry import Retry
from table import Table

WRITERS = 12
WRITE_INTERVAL_SECONDS = 0.05
CLIENT_TIMEOUT_SECONDS = 1
# The time after which Redis Cluster and Sentinel consider a server down. It is the value in the tutorials of both.
REDIS_DOWN_AFTER_MS = 5_000
# The writers run for these times before and during the fault.
BEFORE_SECONDS, FAULT_SECONDS = 3, 15
# The time for which they continue after each fault. Sentinel needs over 10 s to demote a primary that was cut off.
AFTER_SECONDS = {"Killed": 0, "Frozen": 5, "Cut off": 15}

HOSTS = ["127.0.0.11", "127.0.0.12", "127.0.0.13"]
SERVICE = "benchmark"
CLIENT_ERRORS = (redis.RedisError, redis.exceptions.RedisClusterException)
CLIENT_OPTIONS: dict[str, Any] = {
    "socket_timeout": CLIENT_TIMEOUT_SECONDS,
    "socket_connect_timeout": CLIENT_TIMEOUT_SECONDS,
    "retry": Retry(NoBackoff(), 0),
}


@dataclass
class System:
    # Creates a client, which discovers the current primaries.
    connect: Callable[[], Any]
    # The processes of the host that fails. Clients use that host when the fault starts.
    victims: list[int]
    # The nftables expressions that match the packets between that host and the other hosts.
    links: list[str]


def sentinel_client(addresses: list[tuple[str, int]]) -> Callable[[], Any]:
    # A `Sentinel` remembers which address has responded last, and is not safe to share between threads.
    local = threading.local()

    def connect() -> Any:
        if not hasattr(local, "sentinel"):
            local.sentinel = redis.Sentinel(addresses, sentinel_kwargs=CLIENT_OPTIONS)
        return local.sentinel.master_for(SERVICE, **CLIENT_OPTIONS)

    return connect


@contextlib.contextmanager
def dynamomini(program: Path, directory: Path, extra_settings: tuple[str, ...]) -> Iterator[System]:
    # Use the failure detection of a production node, which is slower than that of `dev`.
    settings = [
        "gossip.preset=lan",
        "timeouts.idle_ms=3000",
        "timeouts.keepalive_ms=1000",
        f"redis.sentinel_name={SERVICE}",
    ]
    with dev_cluster(program, directory, 3, [*settings, *extra_settings]) as nodes:
        ports = ", ".join(nodes[0][listener].split(":")[1] for listener in ("quic", "gossip"))
        connect = sentinel_client([("127.0.0.1", int(node["redis"].split(":")[1])) for node in nodes])
        yield System(connect, [nodes[0]["pid"]], [f"udp sport {{ {ports} }}", f"udp dport {{ {ports} }}"])


def redis_links() -> list[str]:
    victim, others = HOSTS[0], f"{{ {HOSTS[1]}, {HOSTS[2]} }}"
    return [f"ip saddr {victim} ip daddr {others}", f"ip saddr {others} ip daddr {victim}"]


@contextlib.contextmanager
def redis_sentinel(directory: Path) -> Iterator[System]:
    """Runs a server and a Sentinel on each host. The first host has the primary."""
    watch = [
        f"sentinel monitor {SERVICE} {HOSTS[0]} 6379 2",
        f"sentinel down-after-milliseconds {SERVICE} {REDIS_DOWN_AFTER_MS}",
    ]
    with contextlib.ExitStack() as stack:
        pids = [redis_server(stack, directory, HOSTS[0], 6379, [])]
        pids += [redis_server(stack, directory, host, 6379, [f"replicaof {HOSTS[0]} 6379"]) for host in HOSTS[1:]]
        wait_until("the replicas are online", partial(has_replicas, HOSTS[0], 6379, 2))
        pids += [redis_server(stack, directory, host, 26379, watch, "--sentinel") for host in HOSTS]
        wait_until(
            "the Sentinels know each other",
            lambda: all("slaves=2,sentinels=3" in query(host, 26379, "info", "sentinel") for host in HOSTS),
        )
        yield System(sentinel_client([(host, 26379) for host in HOSTS]), pids[::3], redis_links())


@contextlib.contextmanager
def redis_cluster(directory: Path) -> Iterator[System]:
    """Runs a primary on each host, and its replica on another host."""
    addresses = [(host, port) for port in (7000, 7001) for host in HOSTS]
    settings = [
        "cluster-enabled yes",
        "cluster-require-full-coverage no",
        f"cluster-node-timeout {REDIS_DOWN_AFTER_MS}",
    ]
    with contextlib.ExitStack() as stack:
        pids = [redis_server(stack, directory, host, port, settings) for host, port in addresses]
        members = [f"{host}:{port}" for host, port in addresses]
        output("redis-cli", "--cluster", "create", *members, "--cluster-replicas", "1", "--cluster-yes")
        wait_until("the replicas are online", lambda: all(has_replicas(host, 7000, 1) for host in HOSTS))
        wait_until(
            "the cluster is up", lambda: all("state:ok" in query(*address, "cluster", "info") for address in addresses)
        )
        # The client discovers the cluster through a host that stays up.
        yield System(lambda: redis.RedisCluster(HOSTS[1], 7000, **CLIENT_OPTIONS), pids[::3], redis_links())


SYSTEMS: dict[str, Callable[[Path, Path], contextlib.AbstractContextManager[System]]] = {
    "DynamoMini": lambda program, directory: dynamomini(program, directory, ()),
    "DynamoMini, sharded": lambda program, directory: dynamomini(program, directory, SHARDED),
    "Redis Sentinel": lambda _, directory: redis_sentinel(directory),
    "Redis Cluster": lambda _, directory: redis_cluster(directory),
}


@dataclass
class History:
    acknowledged: list[str] = field(default_factory=list)
    failures: int = 0
    longest_stall: float = 0


def write(system: System, writer: int, until: float) -> History:
    """Writes new keys, which all belong to one shard of a Redis Cluster. After an error, it connects again."""
    history, client, last_success = History(), None, time.monotonic()
    while (started := time.monotonic()) < until:
        key = f"{{{writer}}}{len(history.acknowledged) + history.failures}"
        try:
            client = client or system.connect()
            client.set(key, "value")
            history.acknowledged.append(key)
        except CLIENT_ERRORS:
            history.failures, client = history.failures + 1, None
        now = time.monotonic()
        history.longest_stall = max(history.longest_stall, now - last_success)
        time.sleep(max(0, started + WRITE_INTERVAL_SECONDS - now))
        if client is not None:
            last_success = time.monotonic()
    return history


@contextlib.contextmanager
def injected(system: System, fault: str) -> Iterator[None]:
    """Keeps a fault in place for the duration of the block. A killed host stays down."""
    if fault == "Cut off":
        rules = "".join(f"{link} drop; " for link in system.links)
        output("nft", f"table inet cut {{ chain input {{ type filter hook input priority 0; {rules}}}; }}")
        yield
        output("nft", "delete table inet cut")
        return
    for pid in system.victims:
        os.kill(pid, signal.SIGKILL if fault == "Killed" else signal.SIGSTOP)
    try:
        yield
    finally:
        for pid in system.victims if fault == "Frozen" else []:
            os.kill(pid, signal.SIGCONT)


def run_case(program: Path, name: str, fault: str) -> dict[str, str]:
    with tempfile.TemporaryDirectory() as directory, SYSTEMS[name](program, Path(directory)) as system:
        # The first write waits until the namespace has a sequencer.
        wait_until("a write succeeds", lambda: write(system, WRITERS, time.monotonic() + 0.01).acknowledged)
        until = time.monotonic() + BEFORE_SECONDS + FAULT_SECONDS + AFTER_SECONDS[fault]
        with ThreadPoolExecutor(WRITERS) as pool:
            writers = [pool.submit(write, system, writer, until) for writer in range(WRITERS)]
            time.sleep(BEFORE_SECONDS)
            with injected(system, fault):
                time.sleep(FAULT_SECONDS)
            histories = [writer.result() for writer in writers]

        client, keys = system.connect(), [key for history in histories for key in history.acknowledged]
        return {
            "Fault": fault,
            "System": name,
            "Acknowledged writes": str(len(keys)),
            "Failed commands": str(sum(history.failures for history in histories)),
            "Longest stall (s)": f"{max(history.longest_stall for history in histories):.2f}",
            "Lost writes": str(sum(client.get(key) is None for key in keys)),
        }


def measure(program: Path) -> Table:
    def isolated(name: str, fault: str) -> dict[str, str]:
        row: dict[str, str] = json.loads(
            output("unshare", "--net", sys.executable, "-B", __file__, program, name, fault)
        )
        print(row, file=sys.stderr)
        return row

    return [isolated(name, fault) for fault in AFTER_SECONDS for name in SYSTEMS]


if __name__ == "__main__":
    if output("ip", "link", "show", "up"):
        sys.exit("this program must run in a new network namespace")
    output("ip", "link", "set", "lo", "up")
    print(json.dumps(run_case(Path(sys.argv[1]), sys.argv[2], sys.argv[3])))
