// Keeps a BullMQ queue busy: a worker completes jobs, and a producer adds one job for each completed job.
//
// Usage: node jobs.js HOST PORT
//
// For each line on standard input, prints the number of completed jobs. Exits at the end of the input, or with status 1
// after any error.
'use strict';

const { createInterface } = require('node:readline');
const { Queue, Worker } = require('bullmq');

const BACKLOG = 1000;
const CONCURRENCY = 50;
const PAYLOAD = 'v'.repeat(200);

const connection = { host: process.argv[2], port: Number(process.argv[3]) };
let completed = 0;

function fail(error) {
  console.error(error);
  process.exit(1);
}

const queue = new Queue('jobs', { connection }).on('error', fail);

function addJob() {
  return queue.add('job', { payload: PAYLOAD }, { removeOnComplete: true }).catch(fail);
}

async function main() {
  for (let added = 0; added < BACKLOG; added++) {
    await addJob();
  }
  new Worker('jobs', async () => {}, { connection, concurrency: CONCURRENCY })
    .on('error', fail)
    .on('failed', (_, error) => fail(error))
    .on('completed', () => {
      completed++;
      addJob();
    });
}

createInterface({ input: process.stdin })
  .on('line', () => console.log(String(completed)))
  .on('close', () => process.exit(0));
main();
