// Version 2 changes a default, adds and drops NOT NULL, and adds a foreign key.
import { index, integer, sqliteTable, text } from "drizzle-orm/sqlite-core";

const isNew = process.env.VERSION === "2";

export const team = sqliteTable("team", {
  id: integer().primaryKey({ autoIncrement: true }),
  name: isNew ? text().notNull().default("new") : text().default("old"),
  size: isNew ? integer() : integer().notNull(),
});
export const member = sqliteTable(
  "member",
  { id: integer().primaryKey(), team: integer().references(() => team.id, { onDelete: "cascade" }) },
  (table) => [index("member_team").on(table.team)],
);
export const desk = sqliteTable("desk", { member: isNew ? integer().references(() => member.id) : integer() });
