"""Checks that redis-py's cluster client sees each key once, given the port of a node in cluster mode."""

import sys

try:
    import redis
except ImportError:
    print("redis-py is not installed")
    sys.exit(77)

client = redis.RedisCluster(host="127.0.0.1", port=int(sys.argv[1]), decode_responses=True)
assert len(client.get_primaries()) == 3

keys = sorted(f"key{number}" for number in range(100))
client.mset_nonatomic(dict.fromkeys(keys, "value"))
assert sorted(client.scan_iter(count=1_000)) == keys
assert sorted(client.keys(target_nodes=client.PRIMARIES)) == keys
assert client.dbsize(target_nodes=client.PRIMARIES) == len(keys)
