// Starts Payload, which pushes its schema, and adds a post. A new DEFAULT makes it rebuild the table of posts.
import { sqliteAdapter } from "@payloadcms/db-sqlite";
import { buildConfig, getPayload } from "payload";

const { DEFAULT, TOKEN, URL } = process.env;
const fields = [
  { name: "label", type: "text", defaultValue: DEFAULT },
  { name: "tags", type: "array", fields: [{ name: "tag", type: "text" }] },
];
const config = buildConfig({
  secret: "test",
  telemetry: false,
  logger: "sync",
  typescript: { autoGenerate: false },
  db: sqliteAdapter({ client: { url: TOKEN ? `${URL}extended-codes/` : URL, authToken: TOKEN } }),
  collections: [
    { slug: "posts", timestamps: false, fields },
    // This field has its own table, because a push that rebuilds a table with a unique index fails on a file too.
    { slug: "links", fields: [{ name: "slug", type: "text", unique: true }] },
  ],
});
const payload = await getPayload({ config });
const create = (collection, data) => payload.create({ collection, data });

await create("posts", { tags: ["a", "b"].map((tag) => ({ id: DEFAULT + tag, tag })) });
await create("links", { slug: DEFAULT });
const duplicate = await create("links", { slug: DEFAULT }).catch((error) => [error.name, error.data?.errors[0].path]);
const { docs } = await payload.find({ collection: "posts", sort: "id" });
console.log(JSON.stringify({ docs, duplicate }));
process.exit(0);
