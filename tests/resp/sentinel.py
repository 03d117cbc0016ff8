"""Runs redis-py's Sentinel client against the nodes on the given ports. Prints a line after every 50 writes and reads."""

import itertools
import sys

try:
    from redis.backoff import ConstantBackoff
    from redis.retry import Retry
    from redis.sentinel import Sentinel
except ImportError:
    print("redis-py is not installed", file=sys.stderr)
    sys.exit(77)

sentinel = Sentinel([("127.0.0.1", int(port)) for port in sys.argv[1:]], socket_timeout=2)
client = sentinel.master_for("mymaster", decode_responses=True, retry=Retry(ConstantBackoff(0.5), 120))
for number in itertools.count(1):
    client.set("python", number)
    assert client.get("python") == str(number)
    if number % 50 == 0:
        print("progress", flush=True)
        if not sys.stdin.readline():
            break
