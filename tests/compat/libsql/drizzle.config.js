const { DIALECT, SCHEMA, TOKEN, URL } = process.env;
const credentials = {
  turso: { url: URL, authToken: TOKEN || undefined },
  sqlite: { url: TOKEN ? `${URL}?authToken=${TOKEN}` : URL },
};

export default { dialect: DIALECT, schema: SCHEMA, out: "migrations", dbCredentials: credentials[DIALECT] };
