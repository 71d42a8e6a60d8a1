// Transactions of @libsql/client, whose requests a load balancer spreads over the gateways.
import assert from "node:assert/strict";
import { createClient } from "@libsql/client";

const client = createClient({ url: process.env.URL, authToken: process.env.TOKEN });
const count = async (on) => (await on.execute("SELECT count(*) FROM t")).rows[0][0];
for (let round = 0; round < 3; round++) {
  const reader = await client.transaction("read");
  const before = await count(reader);
  const writer = await client.transaction("write");
  await writer.execute("INSERT INTO t VALUES (1)");
  await writer.execute("INSERT INTO t VALUES (2)");
  await writer.commit();
  assert.deepEqual([await count(reader), await count(client)], [before, before + 2]);
  await reader.commit();
}
