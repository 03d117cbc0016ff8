"""Contends for redis-py's lock and the rate limiters of `limits` at the nodes on the given ports, while the caller
pauses and kills nodes.

After each line on standard input, the script waits until the lock and every limiter have made progress, and prints
"progress". At the end of the input it checks what the libraries promise:

- The lock never has two holders, and its holder never loses it.
- A limiter admits at most its limit, and rejects a hit only once the limit may have been reached.
"""

import collections
import contextlib
import functools
import itertools
import os
import sys
import threading
import time
import traceback
import uuid

try:
    import limits
    import redis
    from redis.backoff import NoBackoff
    from redis.retry import Retry
except ImportError as error:
    print(f"{error.name} is not installed", file=sys.stderr)
    sys.exit(77)

PORTS = [int(port) for port in sys.argv[1:]]
# Neither the lock nor a window expires during a run, so the checks do not depend on timing.
LOCK_SECONDS = 86_400
LIMIT = limits.parse("10/day")
STRATEGIES = {"fixed": limits.strategies.FixedWindowRateLimiter, "moving": limits.strategies.MovingWindowRateLimiter}
# After each line of input, the script waits until each progress counter has grown by this amount. "lock" counts
# lock acquisitions, and "fixed" and "moving" count the rate limit windows whose limit was reached.
STEP = {"lock": 5, "fixed": 2, "moving": 2}

stopped = threading.Event()
mutex = threading.Lock()
progress = collections.Counter()
# The number of hits by strategy, window and outcome.
hits = collections.Counter()
# A worker takes this local lock while it holds the Redis lock. Failing to take it means the Redis lock has two holders.
critical_section = threading.Lock()
# The lock tokens for which an acquire or release command returned an error. Such a token may still hold the lock,
# so any worker may release the lock on its behalf.
abandoned = set()


def was_not_applied(error):
    """Returns whether the error guarantees that the command had no effect. Re-raises it if it is not transient."""
    if isinstance(error, redis.exceptions.TryAgainError) or str(error).startswith("UNAVAILABLE"):
        return True
    if isinstance(error, (redis.ConnectionError, redis.TimeoutError)) or str(error).startswith("UNCERTAIN"):
        return False
    raise error


def use_lock(client):
    lock, token = client.lock("lock", timeout=LOCK_SECONDS), uuid.uuid4().hex.encode()
    try:
        if not lock.acquire(blocking=False, token=token):
            if (holder := client.get("lock")) in abandoned:
                with contextlib.suppress(redis.exceptions.LockNotOwnedError):
                    lock.do_release(holder)
            time.sleep(0.01)
            return

        assert critical_section.acquire(blocking=False), "the lock has two holders"
        try:
            lock.extend(1)
        finally:
            critical_section.release()
        lock.release()
    except redis.RedisError:
        abandoned.add(token)
        raise
    with mutex:
        progress["lock"] += 1


def use_limiter(strategy):
    @functools.cache
    def limiter(pool):
        return STRATEGIES[strategy](limits.storage.RedisStorage("redis://", connection_pool=pool))

    def hit(client):
        window = progress[strategy]
        try:
            outcome = "admitted" if limiter(client.connection_pool).hit(LIMIT, strategy, str(window)) else "rejected"
        except redis.RedisError as error:
            with mutex:
                hits[strategy, window, "failed" if was_not_applied(error) else "unknown"] += 1
            raise
        with mutex:
            hits[strategy, window, outcome] += 1
            if outcome == "rejected":
                progress[strategy] = max(progress[strategy], window + 1)

    return hit


def work(operation, first):
    """Repeats an operation, and moves to the next node after an error."""
    # By default, redis-py resends a command after a lost connection, which could count a hit twice.
    clients = [redis.Redis("127.0.0.1", port, socket_timeout=2, retry=Retry(NoBackoff(), 0)) for port in PORTS]
    for client in itertools.islice(itertools.cycle(clients), first, None):
        try:
            while not stopped.is_set():
                operation(client)
            return
        except redis.RedisError as error:
            was_not_applied(error)
            with mutex:
                progress["errors"] += 1
            time.sleep(0.01)


def exit_on_failure(failure):
    traceback.print_exception(failure.exc_value)
    os._exit(1)


threading.excepthook = exit_on_failure
operations = [use_lock, *map(use_limiter, STRATEGIES)]
workers = [threading.Thread(target=work, args=pair) for pair in itertools.product(operations, range(len(PORTS)))]
for worker in workers:
    worker.start()

for _ in sys.stdin:
    targets = {name: progress[name] + step for name, step in STEP.items()}
    while any(progress[name] < target for name, target in targets.items()):
        time.sleep(0.01)
    print("progress", flush=True)

stopped.set()
for worker in workers:
    worker.join()

for strategy in STRATEGIES:
    for window in range(progress[strategy] + 1):
        admitted, unknown, rejected = (hits[strategy, window, kind] for kind in ("admitted", "unknown", "rejected"))
        summary = f"{strategy} window {window}: {admitted} admitted, {unknown} unknown, {rejected} rejected"
        assert admitted <= LIMIT.amount, summary
        assert not rejected or admitted + unknown >= LIMIT.amount, summary
print(dict(progress))
