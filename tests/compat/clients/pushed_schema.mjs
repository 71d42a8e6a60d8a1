// A schema for `drizzle-kit push`. A new DEFAULT makes it rebuild `team` and `member`.
import { integer, sqliteTable, text } from "drizzle-orm/sqlite-core";

export const team = sqliteTable("team", { id: integer().primaryKey(), name: text().default(process.env.DEFAULT) });
export const member = sqliteTable("member", {
  id: integer().primaryKey(),
  team: integer().references(() => team.id, { onDelete: "cascade" }),
  boss: integer().references(() => member.id, { onDelete: "cascade" }),
  role: text().default(process.env.DEFAULT),
});
export const desk = sqliteTable("desk", {
  team: integer().references(() => team.id, { onDelete: "set null" }),
  member: integer().default(2).references(() => member.id, { onDelete: "set default" }),
});
