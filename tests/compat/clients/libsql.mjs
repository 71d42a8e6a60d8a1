// libSQL's TypeScript client, alone and under Drizzle. A failed assertion fails the test.
import assert from "node:assert/strict";
import { createClient } from "@libsql/client";
import { TransactionRollbackError } from "drizzle-orm";
import { drizzle } from "drizzle-orm/libsql";
import { blob, customType, sqliteTable, text } from "drizzle-orm/sqlite-core";

await assert.rejects(createClient({ url: process.env.URL }).execute("SELECT 1"), /End the URL with a slash/);
const client = createClient({ url: `${process.env.URL}/`, authToken: process.env.TOKEN, intMode: "bigint" });
const int64 = customType({ dataType: () => "integer" });
const t = sqliteTable("t", { n: int64("n"), b: blob("b", { mode: "buffer" }), s: text("s") });
const db = drizzle(client);
const rows = [
  { n: -(2n ** 63n), b: Buffer.from([0, 255]), s: null },
  { n: 2n ** 63n - 1n, b: null, s: "é\u2028😀" },
];

await client.migrate(["CREATE TABLE t (n INTEGER PRIMARY KEY, b BLOB, s TEXT)"]);
await db.transaction(async (tx) => {
  await tx.insert(t).values(rows);
  assert.deepEqual(await db.select().from(t), []);
  const savepoint = tx.transaction(async (inner) => {
    await inner.delete(t);
    inner.rollback();
  });
  await assert.rejects(savepoint, TransactionRollbackError);
});
const undone = db.transaction(async (tx) => {
  await tx.delete(t);
  assert.deepEqual(await tx.select().from(t), []);
  tx.rollback();
});
await assert.rejects(undone, TransactionRollbackError);
await assert.rejects(db.batch([db.delete(t), db.insert(t).values([rows[0], rows[0]])]), {
  code: "SQLITE_CONSTRAINT",
  statementIndex: 1,
});
assert.deepEqual(await db.select().from(t), rows);
assert.deepEqual((await client.execute("SELECT * FROM t")).columnTypes, ["INTEGER", "BLOB", "TEXT"]);
