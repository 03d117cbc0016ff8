"""Exercises the standalone and cluster clients of redis-py against the node on the given port."""

import sys

try:
    import redis
except ImportError:
    print("redis-py is not installed")
    sys.exit(77)

port = int(sys.argv[1])
clients = [
    redis.Redis(port=port, decode_responses=True),
    redis.Redis(port=port, decode_responses=True, protocol=3),
    redis.RedisCluster(host="127.0.0.1", port=port, decode_responses=True),
]

for number, client in enumerate(clients):
    name = f"py{number}:"
    assert client.set(name + "s", "v", ex=100)
    assert client.get(name + "s") == "v" and 98 <= client.ttl(name + "s") <= 100
    assert client.set(name + "s", "w", nx=True) is None
    assert [client.incr(name + "n") for _ in range(3)] == [1, 2, 3]
    client.hset(name + "h", mapping={"a": "1", "b": "2"})
    assert client.hgetall(name + "h") == {"a": "1", "b": "2"}
    client.zadd(name + "z", {"one": 1, "two": 2.5})
    assert client.zrange(name + "z", 0, -1, withscores=True) in ([("one", 1.0), ("two", 2.5)], [["one", 1.0], ["two", 2.5]])
    client.sadd(name + "set", "x", "y")
    assert client.smembers(name + "set") == {"x", "y"}
    client.rpush(name + "l", 1, 2, 3)
    assert client.lrange(name + "l", 0, -1) == ["1", "2", "3"]

    pipeline = client.pipeline(transaction=False) if number < 2 else client.pipeline()
    for key in range(200):
        pipeline.set(f"{name}p{key}", key)
        pipeline.get(f"{name}p{key}")
    assert pipeline.execute()[1::2] == [str(key) for key in range(200)]
    assert len(set(client.scan_iter(match=name + "p*", count=50))) == 200
    assert client.delete(name + "s") == 1

try:
    clients[0].hget("py0:l", "f")
    raise AssertionError("HGET on a list succeeded")
except redis.ResponseError as error:
    assert "WRONGTYPE" in str(error) or "wrong kind" in str(error), error
