// Exercises the standalone and cluster clients of ioredis against the node on the given port.
const assert = require('node:assert');

let Redis;
try {
  Redis = require('ioredis');
} catch {
  console.log('ioredis is not installed');
  process.exit(77);
}

const port = Number(process.argv[2]);

async function session(client, name) {
  assert.equal(await client.set(name + 's', 'v', 'EX', 100), 'OK');
  assert.equal(await client.get(name + 's'), 'v');
  assert.equal(await client.incr(name + 'n'), 1);
  await client.hset(name + 'h', { a: 1, b: 2 });
  assert.deepEqual(await client.hgetall(name + 'h'), { a: '1', b: '2' });

  // Pipelined commands must get their replies in order.
  const keys = Array.from({ length: 300 }, (_, number) => `${name}p${number}`);
  await Promise.all(keys.map((key) => client.set(key, key)));
  assert.deepEqual(await Promise.all(keys.map((key) => client.get(key))), keys);
  assert.equal(await client.eval("return redis.call('incr', KEYS[1])", 1, name + 'n'), 2);
  client.disconnect();
}

(async () => {
  await session(new Redis(port), 'js:');
  await session(new Redis.Cluster([{ host: '127.0.0.1', port }]), 'jsc:');
})().catch((error) => {
  console.error(error);
  process.exit(1);
});
