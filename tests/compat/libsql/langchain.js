// Prints the results of several searches, each as a list of [document, distance].
import { LibSQLVectorStore } from "@langchain/community/vectorstores/libsql";
import { createClient } from "@libsql/client";
import { DIMENSIONS, NUMBERS, embed } from "./embedding.js";

const db = createClient({ url: process.env.URL, authToken: process.env.TOKEN });
await db.executeMultiple(`
  CREATE TABLE notes (id INTEGER PRIMARY KEY, content TEXT, metadata TEXT, embedding F32_BLOB(${DIMENSIONS}));
  CREATE INDEX idx_notes_embedding ON notes (libsql_vector_idx(embedding))`);
const embeddings = {
  embedQuery: async (text) => embed(Number(text)),
  embedDocuments: async (texts) => texts.map(Number).map(embed),
};
const store = new LibSQLVectorStore(embeddings, { db, table: "notes" });
const ids = await store.addDocuments(NUMBERS.map((n) => ({ pageContent: `${n}`, metadata: { kind: n % 2 } })));

const searches = [await store.similaritySearchWithScore("7", 5)];
searches.push(await store.similaritySearchWithScore("100", 10, { kind: { operator: "=", value: 1 } }));
await store.delete({ ids: [ids[7]] });
searches.push(await store.similaritySearchWithScore("7", 5));
console.log(JSON.stringify(searches));
