"""Measures throughput, latency and CPU time with `redis-benchmark` and with the Rust client."""

import contextlib
import csv
import json
import os
import statistics
import subprocess
import sys
import tempfile
import threading
import time
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from dataclasses import astuple, dataclass, replace
from functools import partial
from pathlib import Path

from processes import SHARDED, dev_cluster, has_replicas, output, query, redis_server, wait_until
from table import Table, spread

KEYS = 50_000
VALUE_BYTES = 1_024
IN_FLIGHT = 64
PIPELINE_DEPTH = 100
HASH_FIELDS = 10_000
# The value cache of the nodes whose data does not fit into it.
SMALL_CACHE_MIB = 8
# Each figure is the median of this many runs.
RUNS = 3
RUN_SECONDS = 2.0
# The script of a typical fixed-window rate limiter.
SCRIPT = "local n = redis.call('INCR', KEYS[1]) if n == 1 then redis.call('EXPIRE', KEYS[1], 3600) end return n"
HOST = "127.0.0.1"
REDIS_PORTS = [23_850, 23_851, 23_852]


@dataclass
class Servers:
    # The port of the server that receives all Redis commands.
    port: int
    pids: list[int]
    directory: Path


@dataclass
class Figures:
    per_second: float
    p50_ms: float
    p99_ms: float
    cpu_us: float


@dataclass(frozen=True)
class Workload:
    name: str
    # `redis-benchmark` replaces `__rand_int__` with a random number of 12 digits that is below `keys`.
    command: tuple[str, ...]
    keys: int = KEYS
    connections: int = IN_FLIGHT
    pipeline_depth: int = 1
    # The size of a further, last argument of the command.
    value_bytes: int = 0


GET = Workload("`GET`", ("GET", "key:__rand_int__"))
SET = Workload("`SET`", ("SET", "key:__rand_int__"), value_bytes=VALUE_BYTES)

# Starts a system in an empty directory.
System = Callable[[Path], contextlib.AbstractContextManager[Servers]]


@contextlib.contextmanager
def dynamomini(
    program: Path, directory: Path, settings: tuple[str, ...] = (), nodes: int = 3, engine: str = "embedded"
) -> Iterator[Servers]:
    with dev_cluster(program, directory, nodes, list(settings), engine) as members:
        pids = [member[field] for member in members for field in ("pid", "redis_pid") if member.get(field)]
        yield Servers(int(members[0]["redis"].rpartition(":")[2]), pids, directory)


@contextlib.contextmanager
def redis(directory: Path, settings: tuple[str, ...] = ()) -> Iterator[Servers]:
    """Runs a primary and two replicas."""
    common = ['save ""', "repl-diskless-sync-delay 0", "auto-aof-rewrite-percentage 0", *settings]
    primary, *replicas = REDIS_PORTS
    with contextlib.ExitStack() as stack:
        pids = [redis_server(stack, directory, HOST, primary, common)]
        pids += [
            redis_server(stack, directory, HOST, port, [*common, f"replicaof {HOST} {primary}"]) for port in replicas
        ]
        wait_until("the replicas are online", partial(has_replicas, HOST, primary, len(replicas)))
        yield Servers(primary, pids, directory)


def systems(program: Path) -> dict[str, System]:
    return {
        "DynamoMini": partial(dynamomini, program),
        "DynamoMini, sharded": partial(dynamomini, program, settings=SHARDED),
        "DynamoMini, `redis` engine": partial(dynamomini, program, engine="redis"),
        "Redis, synced": partial(redis, settings=("appendonly yes", "appendfsync always")),
        "Redis, in memory": redis,
    }


@contextlib.contextmanager
def started(system: System) -> Iterator[Servers]:
    """Runs a system with an empty store, and enters the block once it has served a command."""
    with tempfile.TemporaryDirectory() as directory, system(Path(directory)) as servers:
        # A command fails until the namespace has a sequencer.
        wait_until("a command succeeds", lambda: query(HOST, servers.port, "DEL", "absent").strip() == "0")
        yield servers


def load_strings(servers: Servers) -> None:
    """Writes the keys of `GET` and `SET`. `redis-cli` fails if a reply is an error."""
    value = "v" * VALUE_BYTES
    commands = "".join(f"SET key:{key:012} {value}\r\n" for key in range(KEYS))
    command = ["redis-cli", "-h", HOST, "-p", str(servers.port), "--pipe"]
    subprocess.run(command, input=commands, text=True, stdout=sys.stderr, check=True)


def load_hash(servers: Servers) -> None:
    members = [word for field in range(HASH_FIELDS) for word in (f"{field:012}", "v" * 12)]
    if (reply := query(HOST, servers.port, "HSET", "hash", *members).strip()) != str(HASH_FIELDS):
        raise RuntimeError(f"failed to write the hash: {reply}")


def cpu_seconds(pids: list[int]) -> float:
    """Returns the user and system time of the processes, including that of their children that have exited."""
    fields = [Path(f"/proc/{pid}/stat").read_text().rpartition(")")[2].split() for pid in pids]
    return sum(int(ticks) for process in fields for ticks in process[11:15]) / os.sysconf("SC_CLK_TCK")


def run_redis_benchmark(servers: Servers, workload: Workload, rounds: int) -> Figures:
    """Sends `rounds` pipelines for each connection. `redis-benchmark` fails if a reply is an error."""
    count = rounds * workload.connections * workload.pipeline_depth
    command = ["redis-benchmark", "-h", HOST, "-p", str(servers.port), "--csv", "-n", str(count)]
    command += ["-r", str(workload.keys), "-c", str(workload.connections), "-P", str(workload.pipeline_depth)]
    if workload.value_bytes:
        command.append("-x")
    cpu_before = cpu_seconds(servers.pids)
    result = subprocess.run(
        [*command, *workload.command], input="v" * workload.value_bytes, text=True, stdout=subprocess.PIPE, check=True
    )
    cpu = cpu_seconds(servers.pids) - cpu_before
    [row] = csv.DictReader(result.stdout.splitlines())
    return Figures(float(row["rps"]), float(row["p50_latency_ms"]), float(row["p99_latency_ms"]), cpu / count * 1e6)


def median_cells(runs: list[Figures]) -> dict[str, str]:
    median = Figures(*(statistics.median(values) for values in zip(*map(astuple, runs), strict=True)))
    cells = {
        "Operations/s": f"{median.per_second:.0f}",
        "Spread (%)": spread([run.per_second for run in runs]),
        "p50 (ms)": f"{median.p50_ms:.2f}",
        "p99 (ms)": f"{median.p99_ms:.2f}",
        "Server CPU (µs)": f"{median.cpu_us:.0f}",
    }
    print(cells, file=sys.stderr)
    return cells


def measure(servers: Servers, workload: Workload) -> dict[str, str]:
    # `redis-benchmark` takes a number of requests instead of a duration, so the warm-up finds that number.
    rounds = 4
    while True:
        began = time.monotonic()
        warm_up = run_redis_benchmark(servers, workload, rounds)
        if time.monotonic() - began >= RUN_SECONDS / 8:
            break
        rounds *= 4
    rounds = max(1, round(warm_up.per_second * RUN_SECONDS / workload.connections / workload.pipeline_depth))
    return median_cells([run_redis_benchmark(servers, workload, rounds) for _ in range(RUNS)])


def measure_strings(system: System, workloads: list[Workload]) -> list[dict[str, str]]:
    """Runs the workloads in turn on newly loaded keys. Only the last one may write."""
    with started(system) as servers:
        load_strings(servers)
        return [{"Operation": workload.name} | measure(servers, workload) for workload in workloads]


def labeled(labels: dict[str, str], rows: Table) -> Table:
    """Inserts columns after the operation."""
    return [{"Operation": row["Operation"]} | labels | row for row in rows]


def by_operation(table: Table) -> Table:
    operations = [row["Operation"] for row in table]
    return sorted(table, key=lambda row: operations.index(row["Operation"]))


def requests(program: Path) -> Table:
    table = []
    for name, system in systems(program).items():
        table += labeled({"System": name}, measure_strings(system, [GET, SET]))
    serial = [replace(workload, name=f"{workload.name}, one connection", connections=1) for workload in (GET, SET)]
    for name in ["DynamoMini", "Redis, synced"]:
        table += labeled({"System": name}, measure_strings(systems(program)[name], serial))
    return by_operation(table)


# The systems of the tables for pipelines and other commands.
COMPARED = ["DynamoMini", "DynamoMini, sharded", "Redis, synced"]


def pipelines(program: Path) -> Table:
    workloads = [replace(workload, connections=1, pipeline_depth=PIPELINE_DEPTH) for workload in (GET, SET)]
    table = []
    for name in COMPARED:
        table += labeled({"System": name}, measure_strings(systems(program)[name], workloads))
    return by_operation(table)


def commands(program: Path) -> Table:
    large_hash = Workload("`HSET`", ("HSET", "hash", "__rand_int__", "__rand_int__"), keys=HASH_FIELDS, connections=1)
    workloads = [
        Workload("`INCR`", ("INCR", "counter:__rand_int__"), keys=10_000),
        Workload("Script", ("EVAL", SCRIPT, "1", "counter:__rand_int__"), keys=10_000),
        large_hash,
    ]
    table = []
    for workload in workloads:
        for name in COMPARED:
            with started(systems(program)[name]) as servers:
                if workload is large_hash:
                    load_hash(servers)
                table.append({"Operation": workload.name, "System": name} | measure(servers, workload))
    return table


@contextlib.contextmanager
def without_page_cache(directory: Path) -> Iterator[None]:
    """Drops the stores of a cluster from the page cache ten times per second, so that reads go to the disk."""
    finished = threading.Event()

    def drop() -> None:
        for path in directory.glob("cluster/*/data/store/log/*"):
            # The cleaning of the log can delete a file at any time.
            with contextlib.suppress(FileNotFoundError), path.open("rb") as file:
                os.posix_fadvise(file.fileno(), 0, 0, os.POSIX_FADV_DONTNEED)

    def keep_dropping() -> None:
        while not finished.wait(0.1):
            drop()

    with ThreadPoolExecutor(1) as pool:
        dropping = pool.submit(keep_dropping)
        try:
            yield
        finally:
            finished.set()
        dropping.result()


def beyond_cache(program: Path) -> Table:
    system = partial(dynamomini, program, settings=(f"storage.cache_mib={SMALL_CACHE_MIB}",))
    table = labeled({"Read from": "Page cache"}, measure_strings(system, [GET, SET]))
    with started(system) as servers:
        load_strings(servers)
        with without_page_cache(servers.directory):
            for workload in (GET, SET):
                table.append({"Operation": workload.name, "Read from": "Disk"} | measure(servers, workload))
    return by_operation(table)


def measure_rust_client(program: Path, nodes: int) -> Table:
    table = []
    settings = ("namespaces.default.conflict=last-write-wins",)
    with started(partial(dynamomini, program, settings=settings, nodes=nodes)) as servers:
        data: list[str | Path] = ["--config", servers.directory / "cluster/client.toml"]
        data += ["--keys", str(KEYS), "--value-size", str(VALUE_BYTES)]
        output(program, "bench", "load", *data)
        timing = ["--duration", f"{RUN_SECONDS * 1000:.0f}ms", "--warmup", f"{RUN_SECONDS * 250:.0f}ms"]
        for operation in ["get", "put"]:
            runs = []
            for run in range(RUNS):
                # With the same seed, every run would use the same keys.
                load = ["--mix", operation, "--in-flight", str(IN_FLIGHT), "--seed", str(run + 1), "--json"]
                report = json.loads(output(program, "bench", *data, *timing, *load))
                if report["missing"]:
                    raise RuntimeError(f"{report['missing']} reads have found no value")
                total = report["all"]
                cpu_us = report["node_cpu_s_per_1000"] * 1000
                runs.append(Figures(total["per_second"], total["p50"], total["p99"], cpu_us))
            table.append({"Operation": f"Rust `{operation}`"} | median_cells(runs))
    return table


def cluster_sizes(program: Path) -> Table:
    table = labeled({"Nodes": "3"}, measure_rust_client(program, 3))
    table += labeled({"Nodes": "9"}, measure_rust_client(program, 9))
    sharded = partial(dynamomini, program, settings=SHARDED, nodes=9)
    table += labeled({"Nodes": "9"}, measure_strings(sharded, [GET, SET]))
    return by_operation(table)
