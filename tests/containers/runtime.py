"""A minimal container runtime, and the checks that the Compose and Kubernetes tests share.

A container has its own network, process IDs, user and read-only root directory. The root directory holds the program
under test and a few tools of the host. An /etc/hosts file that all containers share stands in for DNS.
"""

import contextlib
import http.client
import itertools
import json
import os
import re
import shlex
import shutil
import signal
import socket
import ssl
import subprocess
import time
from dataclasses import dataclass, field
from pathlib import Path

REPOSITORY = Path(__file__).resolve().parents[2]
PROGRAM = Path(os.environ["DYNAMOMINI_PROGRAM"]).resolve()
WORK = Path("/run/containers")
# These programs are also in the base image.
TOOLS = ["bash", "sh", "grep", "install"]
TIMEOUT_S = 120

_started = time.monotonic()
_numbers = itertools.count(2)


def shell(script):
    subprocess.run(["sh", "-ec", script], check=True)


def ok(description):
    print(f"ok  {time.monotonic() - _started:3.0f} s  {description}", flush=True)


def eventually(description, condition):
    """Waits until `condition` returns a true value. An OSError counts as false."""
    deadline = time.monotonic() + TIMEOUT_S
    while True:
        try:
            if condition():
                return ok(description)
            error = None
        except OSError as failure:
            error = failure
        assert time.monotonic() < deadline, f"timed out waiting until {description} (last error: {error})"
        time.sleep(0.2)


def check_keys(mapping, known):
    """Fails if `mapping` has a key that is not in `known`, the settings that the test emulates or chooses to ignore."""
    unknown = set(mapping) - set(known.split())
    assert not unknown, f"the test does not know {sorted(unknown)}"


@contextlib.contextmanager
def host():
    """Prepares the bridge and the working directory, and prints the containers' logs if the test fails."""
    shell(f"""
        mount -t tmpfs none /run
        mkdir -p /run/netns {WORK}/dns {WORK}/logs
        ip link set lo up
        ip link add bridge0 up type bridge
        ip addr add 10.88.0.1/16 dev bridge0""")
    publish({})
    try:
        yield
    except BaseException:
        for log in sorted((WORK / "logs").iterdir()):
            print(f"FAILED; the end of {log.name}:", *log.read_text().splitlines()[-15:], sep="\n    ")
        raise


def publish(records):
    """Replaces all DNS records. `records` maps each address to its names."""
    lines = [f"{address} {' '.join(names)}\n" for address, names in {"127.0.0.1": ["localhost"], **records}.items()]
    (WORK / "dns/next").write_text("".join(lines))
    (WORK / "dns/next").replace(WORK / "dns/hosts")


class Image:
    """The defaults that deploy/Containerfile gives to a container."""

    _lines = re.findall(r"^([A-Z]+) (.*)$", (REPOSITORY / "deploy/Containerfile").read_text(), re.MULTILINE)
    env = dict(value.split("=", 1) for instruction, value in _lines if instruction == "ENV")
    entrypoint = json.loads(dict(_lines)["ENTRYPOINT"])
    command = json.loads(dict(_lines)["CMD"])
    user = dict(_lines)["USER"]
    volume = dict(_lines)["VOLUME"]
    stop_signal = signal.Signals[dict(_lines)["STOPSIGNAL"]]


@dataclass
class Mount:
    source: Path
    target: str
    read_only: bool


@dataclass
class Network:
    """A network namespace with an address that no earlier container has had."""

    number: int = field(default_factory=lambda: next(_numbers))

    def __post_init__(self):
        self.name, self.address = f"net{self.number}", f"10.88.{self.number // 250}.{self.number % 250 + 2}"
        shell(f"""
            ip netns add {self.name}
            ip link add {self.name} up master bridge0 type veth peer name eth0 netns {self.name}
            ip -n {self.name} addr add {self.address}/16 dev eth0
            ip -n {self.name} link set eth0 up
            ip -n {self.name} link set lo up""")

    def remove(self):
        shell(f"ip link del {self.name}; ip netns del {self.name}")


class Container:
    def __init__(self, name, network, env, user, mounts, memory_limit=None):
        self.name, self.network, self.user, self.memory_limit = name, network, user, memory_limit
        self.address = network.address
        self.env = {"PATH": "/usr/bin", **Image.env, **env}
        self.root = WORK / f"root-{network.name}"
        self.mounts = [Mount(WORK / "dns", "/etc/dns", True), Mount(Path("/dev"), "/dev", False), *mounts]
        self.mounts += [Mount(path, str(path), True) for path in map(Path, ["/usr/lib", "/usr/lib64"]) if path.exists()]
        self.process = None

        for directory in ["proc", "usr/bin", "sys/fs/cgroup/memory"]:
            (self.root / directory).mkdir(parents=True, exist_ok=True)
        for mount in self.mounts:
            target = self.root / mount.target[1:]
            (target if mount.source.is_dir() else target.parent).mkdir(parents=True, exist_ok=True)
            target.touch()
        for directory in ["bin", "lib", "lib64"]:
            (self.root / directory).symlink_to(f"usr/{directory}")
        for tool in TOOLS:
            shutil.copy(shutil.which(tool), self.root / "usr/bin" / tool)
        (self.root / "usr/bin/dynamomini").touch()
        self.mounts.append(Mount(PROGRAM, "/usr/bin/dynamomini", True))
        (self.root / "etc/hosts").symlink_to("dns/hosts")
        (self.root / "etc/host.conf").write_text("multi on\n")
        (self.root / "etc/nsswitch.conf").write_text("hosts: files\n")
        # Write the memory limit to the files in which cgroup v2 and v1 report it. Nothing enforces the limit.
        for file in ["memory.max", "memory/memory.limit_in_bytes"]:
            (self.root / "sys/fs/cgroup" / file).write_text(f"{memory_limit or 'max'}\n")

    def _command(self, argv):
        steps = [f"mount --bind -o ro {self.root} {self.root}", f"mount -t proc proc {self.root}/proc"]
        for mount in self.mounts:
            steps.append(
                f"mount --bind -o {'ro' if mount.read_only else 'rw'} {mount.source} {self.root}{mount.target}"
            )
        variables = [f"{name}={value}" for name, value in self.env.items()]
        enter = [
            "env",
            "-i",
            *variables,
            shutil.which("chroot"),
            f"--userspec={self.user}",
            "--groups=",
            str(self.root),
        ]
        script = "; ".join([*steps, "exec " + shlex.join(enter + argv)])
        isolate = ["nsenter", f"--net=/run/netns/{self.network.name}", "unshare", "--mount", "--pid", "--fork"]
        return [*isolate, "--kill-child", "sh", "-ec", script]

    def start(self, argv):
        """Starts the main process, as process 1 of the container."""
        with open(WORK / "logs" / self.name, "a") as log:
            self.process = subprocess.Popen(self._command(argv), stdin=subprocess.DEVNULL, stdout=log, stderr=log)

    def run(self, argv):
        """Runs a command with the container's network, files and environment, and returns its result."""
        return subprocess.run(
            self._command(argv), stdin=subprocess.DEVNULL, capture_output=True, text=True, timeout=TIMEOUT_S
        )

    def output(self, argv):
        """Like `run`, but returns the standard output, and fails unless the command succeeds."""
        result = self.run(argv)
        assert result.returncode == 0, f"{shlex.join(argv)} failed in {self.name}: {result.stdout}{result.stderr}"
        return result.stdout

    def stop(self, grace_period_s):
        """Stops the container, and checks that the main process exits cleanly within the grace period."""
        for status in Path("/proc").glob("[0-9]*/status"):
            with contextlib.suppress(FileNotFoundError, ProcessLookupError):
                if f"\nPPid:\t{self.process.pid}\n" in status.read_text():
                    os.kill(int(status.parent.name), Image.stop_signal)
        assert self.process.wait(grace_period_s) == 0, f"{self.name} exited with status {self.process.returncode}"
        self.network.remove()

    def get(self, port, path):
        """Sends an HTTP request from outside the container, and returns the status and the body."""
        assert self.process.poll() is None, f"{self.name} exited with status {self.process.returncode}"
        with contextlib.closing(http.client.HTTPConnection(self.address, port, timeout=30)) as connection:
            connection.request("GET", path)
            response = connection.getresponse()
            return response.status, response.read().decode()


def check_memory_limit(node, admin_port):
    """Checks that the node reports its container's memory limit, or the host's memory size if that is smaller."""
    limit = min(node.memory_limit, os.sysconf("SC_PHYS_PAGES") * os.sysconf("SC_PAGE_SIZE"))
    pattern = re.compile(rf"^dynamomini_memory_limit_bytes {limit}(\.0)?$", re.MULTILINE)
    eventually(f"{node.name} knows its memory limit", lambda: pattern.search(node.get(admin_port, "/metrics")[1]))


def is_healthy(cli, nodes):
    """Returns whether `doctor` reaches `nodes` nodes and finds only problems that the test machine itself causes."""
    report = json.loads(cli.run(["dynamomini", "doctor", "--json"]).stdout or "{}")
    findings = {finding["finding"] for finding in report.get("findings", [])}
    return len(report.get("nodes", [])) == nodes and findings <= {"disk_fills", "few_open_files"}


def redis_get(address, port, host_name, ca, certificate, key, redis_key):
    """Reads a key over TLS, verifying the node's certificate for `host_name`."""
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
    context.load_verify_locations(ca)
    context.load_cert_chain(certificate, key)
    with context.wrap_socket(socket.create_connection((address, port), 30), server_hostname=host_name) as stream:
        stream.sendall(f"GET {redis_key}\r\n".encode())
        replies = stream.makefile()
        header = replies.readline()
        return replies.readline().strip() if header.startswith("$") and header != "$-1\n" else header


def check_private_keys(container, expected):
    """Checks that the only private key in a container's volumes is the one in the file `expected`."""
    volumes = [mount.target for mount in container.mounts if mount.source.is_relative_to(WORK)]
    listing = container.run(["grep", "--recursive", "--files-with-matches", "BEGIN PRIVATE KEY", *volumes])
    (path,) = listing.stdout.split()
    assert container.output(["grep", "", path]) == expected.read_text()
    ok(f"{container.name} has only its own private key")
