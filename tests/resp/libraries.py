"""Exercises django-redis, redis-py's lock and the rate limiters of `limits` against the node on the given port."""

import sys
from concurrent.futures import ThreadPoolExecutor

try:
    import django.conf
    import django_redis  # noqa: F401
    import limits
    import redis
except ImportError as error:
    print(f"{error.name} is not installed")
    sys.exit(77)

url = f"redis://127.0.0.1:{sys.argv[1]}"

# Django's documentation puts the cache into database 1.
django.conf.settings.configure(CACHES={"default": {"BACKEND": "django_redis.cache.RedisCache", "LOCATION": f"{url}/1"}})
from django.core.cache import cache  # noqa: E402

cache.set("visits", 0)
# If the node rejects the Lua script that `incr` sends, `incr` falls back to GET and SET, and loses concurrent
# increments.
with ThreadPoolExecutor(4) as pool:
    list(pool.map(cache.incr, ["visits"] * 100))
assert cache.get("visits") == 100
assert not redis.from_url(url).exists(cache.make_key("visits"))
assert cache.delete_pattern("vis*") == 1

client = redis.from_url(url)
with client.lock("report", timeout=60) as lock:
    assert not client.lock("report").acquire(blocking=False)
    assert lock.extend(60)
assert not client.exists("report")

storage = limits.storage.storage_from_string(url)
for strategy in [limits.strategies.FixedWindowRateLimiter, limits.strategies.MovingWindowRateLimiter]:
    admitted = [strategy(storage).hit(limits.parse("3/hour"), strategy.__name__) for _ in range(4)]
    assert admitted == [True, True, True, False], (strategy, admitted)

assert client.pipeline().incr("hits").expire("hits", 60).execute() == [1, True]

try:
    client.brpop("jobs", timeout=1)
    raise AssertionError("BRPOP succeeded")
except redis.ResponseError as error:
    assert "need an atomic namespace" in str(error), error
