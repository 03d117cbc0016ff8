// Like sentinel.py, for the library that LIBRARY names: `ioredis`, or `redis` for node-redis.

const assert = require('node:assert');
const readline = require('node:readline');
const { setTimeout: sleep } = require('node:timers/promises');

const name = process.env.LIBRARY;
let library;
try {
  library = require(name);
} catch {
  console.error(`${name} is not installed`);
  process.exit(77);
}

async function main() {
  const sentinels = process.argv.slice(2).map((port) => ({ host: '127.0.0.1', port: Number(port) }));
  const client =
    name === 'ioredis'
      ? new library.Redis({ sentinels, name: 'mymaster', maxRetriesPerRequest: null })
      : library.createSentinel({ sentinelRootNodes: sentinels, name: 'mymaster' });
  client.on('error', (error) => console.error(error.message ?? error));
  if (name !== 'ioredis') await client.connect();

  let number = 0;
  for await (const line of readline.createInterface({ input: process.stdin })) {
    const end = number + 50;
    while (number < end) {
      try {
        await client.set(name, String(number));
        assert.equal(await client.get(name), String(number));
        number++;
      } catch (error) {
        if (line !== 'cut' || error instanceof assert.AssertionError) throw error;
        await sleep(100);
      }
    }
    console.log('port', (await client.info('server')).match(/tcp_port:(\d+)/)[1]);
  }
  process.exit(0);
}

main();
