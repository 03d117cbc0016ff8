"""Runs redis-py's Sentinel client against the nodes on the given ports.

For each line of input, it makes 50 writes and reads, and prints the port of its node. After the line "cut", it repeats
the commands that the node rejects.
"""

import sys
import time

try:
    from redis import ResponseError
    from redis.backoff import ConstantBackoff
    from redis.retry import Retry
    from redis.sentinel import Sentinel
except ImportError:
    print("redis-py is not installed", file=sys.stderr)
    sys.exit(77)

sentinel = Sentinel([("127.0.0.1", int(port)) for port in sys.argv[1:]], socket_timeout=2)
client = sentinel.master_for("mymaster", decode_responses=True, retry=Retry(ConstantBackoff(0.5), 120))
number = 0
for line in sys.stdin:
    end = number + 50
    while number < end:
        try:
            client.set("python", number)
            assert client.get("python") == str(number)
            number += 1
        except ResponseError:
            if line.strip() != "cut":
                raise
            time.sleep(0.1)
    print("port", client.info("server")["tcp_port"], flush=True)
