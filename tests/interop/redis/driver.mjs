// Usage: node driver.mjs PORT. Writes and reads through ioredis until standard input ends, and prints a summary.
import assert from "node:assert/strict";
import Redis from "ioredis";

let hasEnded = false;
process.stdin.on("end", () => (hasEnded = true)).resume();

const redis = new Redis(Number(process.argv[2]), "127.0.0.1");
const errors = [];
redis.on("error", (error) => errors.push(String(error)));
redis.on("reconnecting", () => errors.push("the connection was lost"));
await redis.del("ioredis:count");

let rounds = 0;
do {
  const key = `ioredis:${rounds}`;
  assert.equal(await redis.set(key, "anna", "EX", 600), "OK");
  assert.deepEqual(await redis.pipeline().get(key).incr("ioredis:count").exec(), [[null, "anna"], [null, ++rounds]]);
  const replies = await redis.multi().del(key).hset(key, { round: rounds }).expire(key, 600).exec();
  assert.deepEqual(replies, [[null, 1], [null, 1], [null, 1]]);
  assert.deepEqual(await redis.hgetall(key), { round: String(rounds) });
  await new Promise((resolve) => setTimeout(resolve, 10));
} while (!hasEnded);

await redis.quit();
console.log(JSON.stringify({ rounds, errors }));
