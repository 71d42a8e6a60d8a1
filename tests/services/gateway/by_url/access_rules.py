"""The gateway's routes, and the tokens that each one must accept."""

LIST = "/client/v4/accounts/raylite/d1/database"
ACCOUNT = "/client/v4/accounts/*/d1"
REST = f"{ACCOUNT}/database"
TOKEN_ROUTES = ("GET {}/tokens", "POST {}/tokens", "DELETE {}/tokens/*")

PUBLIC, SIGNED, ANY_TOKEN = "public", "signed", "any token"
HRANA = ("v2/pipeline", "v3/pipeline", "v3/cursor", "v1/execute", "v1/batch")
PREFIXES = ("/db/*/", "/db/*//", "/db/*/*/", "/db/*/*//")
PROBES = (
    "/openapi.json",
    "/db/*",
    "/db/*/",
    *(one + version for one in PREFIXES for version in ("v2", "v3")),
)
ROUTES_BY_RULE = {
    PUBLIC: [
        *(f"GET {path}" for path in ("/health", "/ready", "/system", *PROBES)),
        *(f"HEAD {path}" for path in PROBES),
        *(f"POST /db/{path}" for path in HRANA),  # these only explain a wrong URL
    ],
    SIGNED: ["GET /client/v4/d1-exports/*", "PUT /client/v4/d1-uploads/*"],
    ANY_TOKEN: ["POST /client/v4/graphql", f"GET {ACCOUNT}/access"],
    "read": [
        *(f"POST {prefix}{path}" for path in HRANA for prefix in PREFIXES),
        *(f"POST {path}" for path in ("/d1/*/*", "/d1/*", "/query", "/execute", "/dump")),
        *(f"POST {REST}/*/{path}" for path in ("query", "raw", "watch", "export", "replicas")),
        *(f"GET {REST}/*/{path}" for path in ("watch", "changes", "status", "usage")),
        *(f"GET {REST}/*{path}" for path in ("", "/time_travel/bookmark", "/time_travel/span")),
    ],
    "read all": [f"GET {REST}", f"GET {ACCOUNT}/sizes", "GET /metrics"],
    "admin all": [
        f"GET {ACCOUNT}/queries",
        f"POST {ACCOUNT}/queries/cancel",
        *(one.format(ACCOUNT) for one in TOKEN_ROUTES),
        f"POST {REST}",
        *(f"POST {REST}/*/{path}" for path in ("fork", "rename", "erase")),
        f"GET {ACCOUNT}/deleted",
        f"PUT {REST}/*/placement",
        f"PUT {REST}/*/location",
        f"PATCH {REST}/*/limits",
    ],
    "admin": [
        *(one.format(f"{REST}/*") for one in TOKEN_ROUTES),
        *(one.format(f"{ACCOUNT}/pattern/*") for one in TOKEN_ROUTES),
        *(f"POST {REST}/*/{path}" for path in ("import", "verify", "time_travel/restore", "undelete")),
        *(f"GET {REST}/*/time_travel/{path}" for path in ("log", "diff")),
        f"POST {REST}/*/time_travel/undo",
        *(f"{method} {REST}/*" for method in ("PUT", "PATCH", "DELETE")),
    ],
}
RULES = {route: rule for rule, routes in ROUTES_BY_RULE.items() for route in routes}
