"""The commands of a monitoring agent and a key browser."""

import itertools
import threading

from cluster import Cluster
from plan import NAMESPACES
from workload import Client, ticks

# Each namespace is polled this often, which is a common scrape interval for Prometheus.
INTERVAL_SECONDS = 15


def monitor(cluster: Cluster, stop: threading.Event) -> None:
    """Sends INFO, DBSIZE and the next steps of a SCAN to one namespace after another."""
    clients = {namespace: Client(cluster, "monitor", namespace) for namespace in NAMESPACES}
    cursors = dict.fromkeys(NAMESPACES, b"0")
    for namespace, _ in zip(itertools.cycle(NAMESPACES), ticks(INTERVAL_SECONDS / len(NAMESPACES), stop)):
        client = clients[namespace]
        client.call("INFO")
        client.call("DBSIZE")
        for _ in range(3):
            reply = client.call("SCAN", cursors[namespace], "COUNT", 100)
            if not isinstance(reply, list) or not isinstance(reply[0], bytes):
                break
            cursors[namespace] = reply[0]
            if reply[0] == b"0":
                break
