// Runs ioredis's Sentinel client against the nodes on the given ports. Prints a line after every 50 writes and reads.

const assert = require('node:assert');
const readline = require('node:readline');

let Redis;
try {
  Redis = require('ioredis');
} catch {
  console.error('ioredis is not installed');
  process.exit(77);
}

async function main() {
  const sentinels = process.argv.slice(2).map((port) => ({ host: '127.0.0.1', port: Number(port) }));
  const client = new Redis({ sentinels, name: 'mymaster', maxRetriesPerRequest: null });
  client.on('error', (error) => console.error(error.message));
  const input = readline.createInterface({ input: process.stdin })[Symbol.asyncIterator]();
  for (let number = 1; ; number++) {
    await client.set('node', number);
    assert.equal(await client.get('node'), String(number));
    if (number % 50 === 0) {
      console.log('progress');
      if ((await input.next()).done) process.exit(0);
    }
  }
}

main();
