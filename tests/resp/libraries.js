// Exercises redlock and rate-limiter-flexible, through ioredis's cluster client, against the node on the given port.
const assert = require('node:assert');

let Redis, Redlock, RateLimiterRedis;
try {
  Redis = require('ioredis');
  Redlock = require('redlock');
  ({ RateLimiterRedis } = require('rate-limiter-flexible'));
} catch (error) {
  console.log(error.message);
  process.exit(77);
}

(async () => {
  const client = new Redis.Cluster([{ host: '127.0.0.1', port: Number(process.argv[2]) }]);

  const redlock = new Redlock([client], { retryCount: 0 });
  const lock = await redlock.lock('redlock', 60_000);
  await assert.rejects(redlock.lock('redlock', 60_000), { name: 'LockError' });
  await (await lock.extend(60_000)).unlock();
  assert.equal(await client.exists('redlock'), 0);

  const limiter = new RateLimiterRedis({ storeClient: client, points: 5, duration: 600 });
  const hits = await Promise.allSettled(Array.from({ length: 20 }, () => limiter.consume('user')));
  assert.deepEqual(hits.filter((hit) => hit.reason instanceof Error), []);
  assert.equal(hits.filter((hit) => hit.status === 'fulfilled').length, 5);
  client.disconnect();
})().catch((error) => {
  console.error(error);
  process.exit(1);
});
