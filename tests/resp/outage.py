"""Runs redis-py's cluster client while the node on the given port is killed.

Prints "running" once it is under load, and stops 500 requests after its standard input closes. Every read must return the value
that was written last.
"""

import select
import sys

try:
    import redis
except ImportError:
    print("redis-py is not installed", file=sys.stderr)
    sys.exit(77)

client = redis.RedisCluster(host="127.0.0.1", port=int(sys.argv[1]), decode_responses=True)
number, remaining = 0, 500
while remaining > 0:
    number += 1
    # Spread the keys over the slots, so that every node gets requests.
    key = f"key{number % 100}"
    client.set(key, number)
    read = client.get(key)
    assert read == str(number), f"{key} holds {read} instead of {number}"
    if number == 200:
        print("running", flush=True)
    if remaining < 500 or number > 200 and select.select([sys.stdin], [], [], 0)[0]:
        remaining -= 1
