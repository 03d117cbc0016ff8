"""Takes the manual's two screenshots of the status page, from five local nodes under load.

The nodes serve sessions to the Rust client, and counters and a cache to Redis clients. The first screenshot shows the
healthy cluster, and the second one an outage of two nodes. No file is written unless the page shows the expected verdict
both times.

It needs Chromium and an otherwise idle machine, and takes about seven minutes. Paths are relative to the repository.
"""

import argparse
import contextlib
import math
import os
import random
import re
import shutil
import signal
import subprocess
import sys
import tempfile
import threading
import time
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from dataclasses import dataclass
from functools import partial
from pathlib import Path
from typing import Any

import redis
from PIL import Image, ImageChops
from processes import dev_cluster, output
from redis.backoff import NoBackoff
from redis.retry import Retry

NODES = 5
KILLED_NODES = 2
# The flags of `namespace create`, by the name of the namespace.
NAMESPACES = {
    "sessions": "--conflict last-write-wins --ttl 12h",
    "cache": "--conflict last-write-wins --ttl 1h --max-bytes 64MiB --eviction allkeys-lru",
}
# The flags of `dynamomini bench`.
SESSION_DATA = ["--namespace", "sessions", "--keys", "100000", "--value-size", "uniform:200..800"]
SESSION_LOAD = ["--mix", "get=60,put=40", "--rate", "1500/s"]
COUNTERS = 10_000
CACHED_PAGES = 20_000
# The load of the Redis clients rises and falls by this fraction within each period.
LOAD_VARIATION = 0.3
LOAD_PERIOD_SECONDS = 200
# The charts get one sample every 30 s, so this time gives them two samples of the outage.
OUTAGE_SECONDS = 65
# The window is higher than any page, and the empty part is cut off.
WINDOW = "1400,3200"
MARGIN_PIXELS = 24

Command = tuple[str | bytes, ...]


def count_visit(number: int) -> Command:
    return ("INCR", f"visits:{number}")


def write_page(number: int) -> Command:
    return ("SET", f"page:{number}", random.randbytes(random.randint(500, 3_000)))


def use_counters() -> list[Command]:
    return [count_visit(random.randrange(COUNTERS))]


def use_cache() -> list[Command]:
    numbers = random.sample(range(CACHED_PAGES), 8)
    reads: list[Command] = [("GET", f"page:{number}") for number in numbers]
    return [*reads, write_page(numbers[0])] if random.random() < 0.3 else reads


@dataclass(frozen=True)
class RedisApplication:
    namespace: str
    # The initial data is the result of `write` for each number below `keys`.
    keys: int
    write: Callable[[int], Command]
    # Returns the commands of one pipeline.
    pipeline: Callable[[], list[Command]]
    pipelines_per_second: int


# The index of an application is its Redis database.
APPLICATIONS = [
    RedisApplication("default", COUNTERS, count_visit, use_counters, 100),
    RedisApplication("cache", CACHED_PAGES, write_page, use_cache, 100),
]


def connect(node: dict[str, Any], database: int) -> redis.Redis:
    host, _, port = node["redis"].rpartition(":")
    return redis.Redis(host, int(port), database, socket_timeout=30, retry=Retry(NoBackoff(), 0))


def send(client: redis.Redis, commands: list[Command]) -> None:
    pipeline: Any = client.pipeline(transaction=False)
    for command in commands:
        pipeline.execute_command(*command)
    pipeline.execute()


def load_data(program: Path, config: Path, node: dict[str, Any]) -> None:
    for namespace, flags in NAMESPACES.items():
        output(program, "namespace", "create", namespace, *flags.split(), "--config", config)
    output(program, "bench", "load", *SESSION_DATA, "--config", config)
    for database, application in enumerate(APPLICATIONS):
        with connect(node, database) as client:
            for start in range(0, application.keys, 500):
                numbers = range(start, min(start + 500, application.keys))
                send(client, [application.write(number) for number in numbers])


def run_client(nodes: list[dict[str, Any]], index: int, database: int, finished: threading.Event) -> None:
    """Sends one node's share of an application's load. If the node is down, continues with another one."""
    application = APPLICATIONS[database]
    client = connect(nodes[index], database)
    began = time.monotonic()
    due = began
    while not finished.wait(max(0, due - time.monotonic())):
        try:
            send(client, application.pipeline())
        except (redis.ConnectionError, redis.TimeoutError):
            client = connect(random.choice(nodes), database)
        except redis.RedisError:
            # Commands fail during the outage, and the page counts them.
            pass
        now = time.monotonic()
        factor = 1 + LOAD_VARIATION * math.sin(2 * math.pi * (now - began) / LOAD_PERIOD_SECONDS)
        # A client that has fallen behind makes up for at most one second.
        due = max(due, now - 1) + random.expovariate(factor * application.pipelines_per_second / len(nodes))


@contextlib.contextmanager
def rust_client(program: Path, config: Path) -> Iterator[None]:
    command: list[str | Path] = [program, "bench", *SESSION_DATA, *SESSION_LOAD, "--duration", "24h"]
    with subprocess.Popen([*command, "--config", config], stdout=subprocess.DEVNULL) as process:
        try:
            yield
            if process.poll() is not None:
                raise RuntimeError("`dynamomini bench` has exited early")
        finally:
            process.kill()


@contextlib.contextmanager
def redis_clients(nodes: list[dict[str, Any]]) -> Iterator[None]:
    finished = threading.Event()
    with ThreadPoolExecutor(len(nodes) * len(APPLICATIONS)) as pool:
        try:
            clients = [
                pool.submit(run_client, nodes, index, database, finished)
                for index in range(len(nodes))
                for database in range(len(APPLICATIONS))
            ]
            yield
        finally:
            finished.set()
    for client in clients:
        client.result()


def screenshot(node: dict[str, Any], directory: Path, verdict: str) -> Image.Image:
    """Returns a picture of the node's status page. Fails unless the page shows this verdict."""
    file = directory / "screenshot.png"
    command = ["chromium", "--headless", "--disable-gpu", "--disable-quic", "--no-first-run", "--disable-sync"]
    command += ["--disable-background-networking", "--disable-component-update", "--no-proxy-server"]
    # Text without colored fringes needs fewer colors.
    command += ["--disable-lcd-text", "--hide-scrollbars", f"--window-size={WINDOW}", "--virtual-time-budget=3000"]
    command += [f"--user-data-dir={directory / 'browser'}", f"--screenshot={file}", "--dump-dom"]
    if os.geteuid() == 0:
        # Chromium refuses to run its sandbox as root.
        command.append("--no-sandbox")
    # At a low priority, the browser does not add to the latencies that it shows.
    command = ["nice", "-n", "19", *command, f"http://{node['admin']}/"]
    browser = subprocess.run(command, stdin=subprocess.DEVNULL, capture_output=True, text=True, check=False)
    if browser.returncode != 0:
        raise RuntimeError(f"failed to run Chromium:\n{browser.stderr}")
    if f">{verdict}</p>" not in browser.stdout:
        top = browser.stdout.partition("<body>")[2].partition('<section aria-labelledby="hour-title">')[0]
        text = " ".join(re.sub(r"<noscript>.*?</noscript>|<[^>]*>", " ", top).split())
        raise RuntimeError(f'the page does not say "{verdict}", but: {text}')

    with Image.open(file) as opened:
        image = opened.convert("RGB")
    background = image.crop((0, 0, 1, 1)).resize(image.size)
    content = ImageChops.difference(image, background).getbbox()
    if content is None:
        raise RuntimeError("the screenshot is empty")
    image = image.crop((0, 0, image.width, min(image.height, content[3] + MARGIN_PIXELS)))
    # A palette makes the file a third as large. This method keeps rare colors, such as those of a legend.
    return image.quantize(256, Image.Quantize.MAXCOVERAGE, dither=Image.Dither.NONE)


def take_screenshots(options: argparse.Namespace, directory: Path) -> dict[str, Image.Image]:
    """Returns the pictures by their file names."""
    databases = ",".join(application.namespace for application in APPLICATIONS)
    # Use the failure detection of a production node, which is slower than that of `dev`.
    settings = [f"redis.databases={databases}", "gossip.preset=lan", "storage.memory_limit_mib=1024"]
    cluster = partial(dev_cluster, options.program, directory, NODES, settings, base_port=options.base_port)
    config = directory / "cluster/client.toml"

    print("loading the data", file=sys.stderr)
    with cluster() as nodes:
        load_data(options.program, config, nodes[0])

    # The restart removes the loading from the charts.
    with cluster() as nodes, rust_client(options.program, config), redis_clients(nodes):
        print(f"running the load for {options.seconds} s", file=sys.stderr)
        time.sleep(options.seconds)
        healthy = screenshot(nodes[0], directory, "Healthy")

        print(f"killing {KILLED_NODES} nodes, and running the load for {OUTAGE_SECONDS} s", file=sys.stderr)
        for node in nodes[-KILLED_NODES:]:
            os.kill(node["pid"], signal.SIGKILL)
        time.sleep(OUTAGE_SECONDS)
        outage = screenshot(nodes[0], directory, "Some keys have no quorum")
    return {"status-page.png": healthy, "status-page-outage.png": outage}


def parse_arguments() -> argparse.Namespace:
    parser = argparse.ArgumentParser(
        prog="benches/screenshots", description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter
    )
    parser.add_argument("program", type=Path, help="the dynamomini executable, preferably a release build")
    parser.add_argument(
        "--seconds", type=int, default=305, help="the duration of the load before the first screenshot (default: 305)"
    )
    parser.add_argument(
        "--out", type=Path, default=Path("docs/images"), help="the directory for the pictures (default: docs/images)"
    )
    parser.add_argument("--base-port", type=int, default=23_600, help="the first of 50 ports (default: 23600)")
    options = parser.parse_args()
    options.program = options.program.absolute()
    if options.seconds <= 30:
        parser.error("--seconds must be more than 30, because the charts are empty until then")
    if not shutil.which(options.program):
        parser.error(f"{options.program} is not an executable file")
    if not options.out.is_dir():
        parser.error(f"{options.out} is not a directory")
    if not shutil.which("chromium"):
        parser.error("failed to find chromium; install the package of that name")
    return options


def main() -> None:
    options = parse_arguments()
    # Stop the cluster on SIGTERM too.
    signal.signal(signal.SIGTERM, signal.default_int_handler)
    try:
        with tempfile.TemporaryDirectory(prefix="screenshots-") as directory:
            pictures = take_screenshots(options, Path(directory))
    except KeyboardInterrupt:
        sys.exit(130)
    except (OSError, RuntimeError, redis.RedisError, subprocess.CalledProcessError) as error:
        sys.exit(f"error: {error}")
    for name, picture in pictures.items():
        picture.save(options.out / name, optimize=True)
        print(f"wrote {options.out / name}", file=sys.stderr)


if __name__ == "__main__":
    main()
