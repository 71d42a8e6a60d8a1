// Prints the results of several searches, each as a list of [record, score].
import assert from "node:assert/strict";
import { LibSQLVector } from "@mastra/libsql";
import { DIMENSIONS, NUMBERS, embed } from "./embedding.js";

const indexName = "notes";
const open = () => new LibSQLVector({ id: "test", url: process.env.URL, authToken: process.env.TOKEN });
let store = open();
await store.createIndex({ indexName, dimension: 3 });
await store.deleteIndex({ indexName });
await store.createIndex({ indexName, dimension: DIMENSIONS });
await store.createIndex({ indexName, dimension: DIMENSIONS });
const metadata = NUMBERS.map((n) => ({ kind: n % 2, n }));
await store.upsert({ indexName, vectors: NUMBERS.map(embed), ids: NUMBERS.map(String), metadata });
await assert.rejects(store.upsert({ indexName, vectors: [[1, 2]] }), /dimensions|must have 8/);
await store.close();

// The store would scan the table instead if it did not find its index, or if vector_top_k failed.
store = open();
assert.deepEqual(await store.listIndexes(), [indexName]);
assert.ok(store.hasVectorIndex(indexName));
store.logger.warn = (message, error) => assert.fail(error ?? message);
// libSQL's approximate index sometimes misses an updated row, so the expected results come from a scan.
if (process.env.URL.startsWith("file:")) store.vectorIndexes.clear();

const searches = [];
async function search(number, options) {
  const found = await store.query({ indexName, queryVector: embed(number), topK: 5, ...options });
  searches.push(found.map(({ score, ...record }) => [record, score]));
}
await search(7, { includeVector: true });
await search(100, { filter: { kind: 1 } });
await search(100, { filter: { n: { $lt: 3 } } });
await store.updateVector({ indexName, id: "3", update: { vector: embed(7.001) } });
await store.upsert({ indexName, vectors: [embed(7.002)], ids: ["4"] });
await store.deleteVector({ indexName, id: "7" });
await search(7);
assert.deepEqual(await store.describeIndex({ indexName }), { dimension: DIMENSIONS, count: 39, metric: "cosine" });
console.log(JSON.stringify(searches));
