"""What the examples of `--help` and of the manual need in order to run, and which of them cannot run.

Every example runs unless `CANNOT_RUN` lists it. An example is one shell command, or one block in another language.
The examples of one page, or of one command's help, run in order and in one folder. That *source* gets:

- a home directory of its own and no system, if one of its examples starts or stops a system;
- otherwise a running system of two nodes, if an example names a node. The source must leave that node usable;
- otherwise a running system with a gateway, and no databases if it is a guide;
- otherwise also the databases of `DATABASES`, an admin token in RAYLITE_TOKEN, and a past time in EARLIER.

Every source gets an S3 server on loopback, with the buckets that its examples name.
"""

import inspect
import re
import shlex
import textwrap
from typing import NamedTuple

from tests.support.commands import COMMANDS
from tests.support.doc_examples import (
    EXAMPLE,
    GUIDES,
    MANUAL,
    NEED_RAY,
    ROOT,
    Example,
    examples,
    runs_locally,
)

import raylite

CANNOT_RUN = {
    "ray stop": "It ends every Ray process on the machine, including those of others.",
    "ssh NODE mkdir -p .ray": "It needs another machine.",
    "scp ~/.ray/auth_token NODE:.ray/": "It needs another machine.",
    "raylite recover shop --gone follower:2,follower:3,follower:4": (
        "It needs a database that has lost its quorum while the catalogue keeps its own, and so many nodes. "
        "The system simulator runs that recovery."
    ),
    "pip install -c constraints.txt .": "It needs a package index.",
    "RAY_REDIS_ADDRESS=REDIS:6379 ray start --head --port=6379 --redis-password=PASSWORD": (
        "It needs Redis. tests/cluster/test_head_loss.py starts such a head, without a password."
    ),
    "npx wrangler d1 export shop --remote --output shop.sql": "It needs a Cloudflare account.",
    "npx wrangler d1 list": "It needs npm packages. tests/compat/clients runs wrangler.",
    'npx wrangler d1 execute shop --remote --command "SELECT 1"': (
        "It needs npm packages. tests/compat/clients runs wrangler."
    ),
    'import { createClient } from "@libsql/client";': (
        "It needs npm packages. tests/compat/clients runs that client, and the recipe for a session."
    ),
    "const source = new EventSource(`${url}/changes?after=now`, {": "It needs npm packages.",
    "CREATE TABLE new_users (id INTEGER PRIMARY KEY, name TEXT NOT NULL);": "It is SQL. test_entry_points.py runs it.",
    (
        "aws s3api put-bucket-lifecycle-configuration --bucket other-bucket --lifecycle-configurati"
        'on \'{"Rules": [{"ID": "raylite", "Status": "Enabled", "Filter": {"Prefix": "raylite/"}, "N'
        'oncurrentVersionExpiration": {"NoncurrentDays": 30}, "Expiration": {"ExpiredObjectDeleteMa'
        "rker\": true}}]}'"
    ): "It needs the AWS CLI.",
    (
        'aws s3api list-object-versions --bucket other-bucket --prefix raylite/ --query "DeleteMark'
        "ers[?LastModified>='2026-01-31T12:00:00'].[Key,VersionId]\" --output text | grep ^raylite/ "
        '| xargs -r -n 2 -P 8 sh -c \'aws s3api delete-object --bucket other-bucket --key="$0" --ver'
        'sion-id="$1"\''
    ): "It needs the AWS CLI.",
    "spec:": "It needs Kubernetes.",
    '{"mcpServers": {"shop": {"command": "raylite", "args": ["mcp", "--url", "http://127.0.0.1:8787/db/shop"],': (
        "It configures an agent's host program. The examples of `raylite mcp` run the same command."
    ),
    '{"who": "ops", "what": "delete", "database": "shop", "outcome": "done"}': "It is output.",
}
"""The reason for each shell command that does not run, and for each other block by its first line."""

HAVE_THEIR_OWN_TEST = {
    "README.md": "tests/cluster/test_examples.py",
    "docs/guides/tenants.md": "tests/distribution/test_saas.py",
    "docs/guides/django.md": "tests/services/integrations/frameworks/test_guides.py",
    "docs/guides/sqlalchemy.md": "tests/services/integrations/frameworks/test_guides.py",
    "docs/operations/containers.md": "tests/deployments/test_containers.py",
    "docs/operations/upgrades.md": "tests/cluster/test_upgrade.py",
    **{
        f"docs/reference/{page.name}": "tests/services/test_docstring_examples.py"
        for page in (ROOT / "docs/reference").glob("python-*.md")
    },
    **{
        f"docs/guides/{guide.name}": "tests/services/test_guide_examples.py"
        for guide in GUIDES
        if runs_locally(guide)
    },
}

ORDERS = (
    "CREATE TABLE orders (customer TEXT, qty INTEGER); INSERT INTO orders VALUES ('ada', 3), ('grace', 5)"
)
DATABASES = dict.fromkeys(("shop", "tenant-a", "tenant-b"), ORDERS)

EVERYWHERE = {
    r"\b8787\b": "{port}",
    r"^raylite serve(?!.*--port)": "raylite serve --port {port}",
    r"^raylite ui(?=$| --url)": "raylite ui --port {spare_port}",
    r"https://db\.example\.com": "http://127.0.0.1:{port}",
    r"2026-01-31T12:00(:00)?Z": '"$EARLIER"',
    r"/(mnt|etc)/": "./",
    r"\bray start\b": "start-ray-node",
    r"(?<=RAY_ADDRESS=)auto|(HEAD|127\.0\.0\.1):6379": '"$HEAD"',
    r'"10\.0\.3\.17"': '__import__("os").environ["NODE"]',
    r"10\.0\.3\.17|3f9c2a": '"$NODE"',
}
"""What stands in for the reader's ports, hosts, folders, nodes and dates.

`start-ray-node` is `ray start` on loopback, with free ports.
"""


class Setup(NamedTuple):
    """What one example needs. `run_shell` in tests/support/doc_examples.py describes the last four fields.

    Attributes:
        before: Code that runs first, in the example's language.
        replace: Values for the example's placeholders.
    """

    before: str = ""
    replace: dict[str, str] = {}  # noqa: RUF012
    then: str = ""
    stdin: str = ""
    prints: str = ""
    interrupt: bool = False


def sql(text, database="shop"):
    return f'raylite execute {database} "{text}"'


def has_orders(database="shop"):
    return f'[ "$({sql("SELECT sum(qty) FROM orders", database)} --no-create --mode csv --no-header)" = 8 ]'


def has_object(bucket):
    return f'curl -sf "$AWS_ENDPOINT_URL/{bucket}?max-keys=1" | grep -q "<Key>"'


def until_served(handle, region, role="replica"):
    """Return Python code that waits as long as a reader does, until such a copy answers a session."""
    return textwrap.dedent(f"""
        import time
        for _ in range(600):
            meta = {handle}.with_session().prepare("SELECT 1").all().meta
            if meta.served_by_region == {region!r} and meta.served_by.startswith({role!r}):
                break
            time.sleep(0.1)
    """)


UP = "raylite up --no-dashboard --placement shared"
FILL = sql(ORDERS)
MISTAKE = (
    f"{sql('DELETE FROM orders')}; BOOKMARK=$(raylite time-travel log shop --json | jq -r '.[0].bookmark')"
)
START_OVER = "raylite down; RAYLITE_DATA=$(mktemp -d -p $PWD)"
RAY_TOKEN = "RAY_AUTH_MODE=token; ray get-auth-token --generate"
NEW_HEAD = f"{RAY_TOKEN}; start-ray-node --head"
WORKER = 'start-ray-node --address="$HEAD" --labels=raylite.io/storage=true'
SETTLE = "for _ in $(seq 10); do raylite status && break; sleep 1; done"
"""`raylite status` fails while a new replica connects, and a script types faster than a reader."""
FIND_WORKER = "NODE=$(raylite status --json | jq -er '[.nodes.held[] | select(.head | not)][0].id')"
UP_ON_NODES = f'RAY_ADDRESS="$HEAD" {UP}; {FILL}; {SETTLE}; {FIND_WORKER}'
TWO_NODES = f"{NEW_HEAD} --labels=raylite.io/storage=true; {WORKER}; {UP_ON_NODES}"
NO_SHOP = "raylite delete shop --yes"
NEW_KEY = "RAYLITE_COLD_KEY=$(raylite cold new-key)"
STOPPED_SYSTEM = "python -c " + shlex.quote(
    f"import raylite; raylite.local('old'); raylite.connect('shop', create=True).exec({ORDERS!r})"
)
ENDLESS_QUERY = sql("WITH RECURSIVE n AS (SELECT 1 UNION ALL SELECT 1 FROM n) SELECT count(*) FROM n")
ENCRYPTED_BUCKET = (
    f"{STOPPED_SYSTEM}; {NEW_KEY}; raylite cold copy old/cold s3://bucket/prefix; "
    "RAYLITE_COLD_KEY=$(raylite cold new-key),$RAYLITE_COLD_KEY"
)
REPORT = "echo 'SELECT * FROM orders;' > report.sql"
MIGRATION = "mkdir -p migrations; echo 'CREATE TABLE invoices (total);' > migrations/0001_invoices.sql"
NEW_ORDER = sql("INSERT INTO orders VALUES ('linus', 7)")
AGENT = Setup(
    stdin='{"jsonrpc": "2.0", "id": 1, "method": "initialize", "params": {"protocolVersion": "2025-06-18", '
    '"capabilities": {}, "clientInfo": {"name": "test", "version": "1"}}}\n',
    prints='"serverInfo"',
    interrupt=True,
)
SHELL = Setup(stdin="SELECT * FROM orders;\n", prints="grace")
READ_TOKEN = "RAYLITE_TOKEN=$(raylite token create page-reader --scope read --json | jq -r .token)"
HIDE_RETRIES = (
    "from raylite.actors.cluster import ray_private\nray_private.filter_cluster_warnings(lambda _: True)\n"
)
"""Ray prints the traceback of a task that it retries among the program's output."""
START_SERVE = (
    "import os, raylite, ray.serve\nraylite.init()\n"
    "ray.serve.start(http_options={'host': '127.0.0.1', 'port': int(os.environ['SPARE_PORT'])})"
)

SETUPS = {
    "raylite up": {
        "--regions": Setup(START_OVER, then='curl -sf "http://127.0.0.1:$PORT/ready"'),
        "--set": Setup(START_OVER, then="raylite status --json | jq -e '.settings.query_seconds == 120'"),
        "--placement": Setup(START_OVER),
        "--cold": Setup(f"{START_OVER}; {NEW_HEAD}", then=has_object("bucket")),
    },
    "raylite down": {
        "^raylite down": Setup(UP, prints="complete"),
        "RAY_ADDRESS": Setup(f'{NEW_HEAD}; RAY_ADDRESS="$HEAD" {UP}', prints="complete"),
    },
    "raylite upgrade": {
        "--check": Setup(UP, prints="upgraded: no"),
        "--set": Setup(then="{ raylite status --json || :; } | jq -e '.settings.query_seconds == 120'"),
    },
    "raylite create": {"shop": Setup(NO_SHOP)},
    "raylite list": {"jq": Setup(prints="^shop\ntenant-a\n")},
    "raylite shell": {
        "^raylite shell shop$": SHELL,
        "--url": SHELL,
        "--mode": Setup(then="grep grace,5 orders.csv"),
        "report": Setup(REPORT, prints="grace"),
    },
    "raylite execute": {
        "--file": Setup("echo 'CREATE TABLE items (name)' > schema.sql"),
        "--region": Setup(prints="grace"),
        "--at": Setup(sql("DELETE FROM orders"), prints="grace"),
    },
    "raylite tail": {
        "--enable": Setup(then=NEW_ORDER, prints="linus", interrupt=True),
        "--after": Setup(then=NEW_ORDER, prints="linus", interrupt=True),
        "--no-follow": Setup(prints="insert"),
    },
    "raylite migrations": {
        "list": Setup("echo 'CREATE TABLE items (name);' >> migrations/0001_add_orders.sql"),
        "apply": Setup(then=sql("SELECT * FROM items")),
    },
    "raylite migrations list": {
        "--folder": Setup(f"{MIGRATION}; mkdir db; cp -r migrations db", prints="0001")
    },
    "raylite migrations apply": {
        "shop": Setup(MIGRATION),
        "tenant": Setup(then=sql("SELECT * FROM invoices", "tenant-b")),
    },
    "raylite migrations alembic": {
        "template": Setup(
            "raylite create template; alembic init versions; alembic revision --rev-id 27c6a30d7c24; alembic revision; "
            "sed -i 's|driver://.*|sqlite://|' alembic.ini"
        ),
        "--parallel": Setup(prints="2 migrated"),
        "--downgrade": Setup(then=f"{sql('SELECT * FROM alembic_version', 'tenant-b')} | grep 27c6a30d7c24"),
    },
    "raylite delete": {
        "shop$": Setup(stdin="y\n"),
        "shop --yes": Setup("raylite create shop"),
        "--erase": Setup("raylite create shop"),
    },
    "raylite undelete": {"shop$": Setup(NO_SHOP), "--as": Setup(NO_SHOP, then=has_orders("shop-old"))},
    "raylite import": {
        "shop.sql$": Setup(f"raylite export shop shop.sql; raylite export shop shop.db; {NO_SHOP}"),
        "shop.db": Setup(then=has_orders("shop-copy")),
        "zcat": Setup(f"gzip shop.sql; {NO_SHOP}", then=has_orders()),
        "csv$": Setup(r"printf 'customer,qty\nlinus,7\n' > orders.csv"),
        "--type": Setup(r"printf 'customer,zip\nlinus,1234\n' > orders.csv"),
    },
    "raylite export": {"gzip": Setup(then="zgrep grace shop.sql.gz")},
    "raylite time-travel log": {"shop$": Setup(prints="bookmark")},
    "raylite time-travel diff": {
        "--from": Setup(MISTAKE, prints="2 rows deleted"),
        "--commit": Setup(prints="2 rows deleted"),
    },
    "raylite time-travel undo": {
        "--dry-run": Setup(MISTAKE, prints="2 rows inserted", then=f"! {has_orders()}"),
        "--from": Setup(then=has_orders()),
    },
    "raylite time-travel restore": {
        "--timestamp": Setup(
            f"{sql('DELETE FROM orders')}; UNDO=$(raylite time-travel info shop --json | jq -r .bookmark)",
            then=has_orders(),
        ),
        "--bookmark": Setup(then=f"! {has_orders()}"),
    },
    "raylite fork": {"january": Setup(sql("DELETE FROM orders"), then=has_orders("shop-january"))},
    "raylite backup": {"s3": Setup(prints="shop", then=has_object("backups"))},
    "raylite restore": {
        "s3": Setup(
            f"{UP}; {FILL}; raylite backup s3://backups/raylite; raylite down",
            then=has_orders("shop --data restored"),
        )
    },
    "raylite cold": {"rotate": Setup(ENCRYPTED_BUCKET)},
    "raylite cold new-key": {"key": Setup(then="[ $(stat -c %a cold.key) = 600 ] && [ -s cold.key ]")},
    "raylite cold extract": {
        "s3": Setup("raylite backup s3://backups/raylite", then="grep -q grace shop.sqlite"),
        "timestamp": Setup("raylite backup backup", then="grep -q grace shop.db"),
    },
    "raylite cold copy": {
        "s3": Setup(
            f"{STOPPED_SYSTEM}; raylite cold copy old/cold s3://bucket/plain; {NEW_KEY}",
            prints="encrypted: +yes",
        )
    },
    "raylite cold rotate-key": {"s3": Setup(ENCRYPTED_BUCKET, prints="rewrapped: +[1-9]")},
    "raylite top": {
        "top$": Setup(prints="shop"),
        "tenant": Setup(prints="tenant-a"),
        "--every": Setup(then="grep -q host load.txt"),
    },
    "raylite ui": dict.fromkeys(("ui$", "--port"), Setup(prints="Open http://127.0.0.1:", interrupt=True)),
    "raylite logs": {"--follow": Setup(prints="shop", interrupt=True)},
    "raylite cancel": {
        "cancel": Setup(
            f"({ENDLESS_QUERY} --timeout 100 &); for _ in $(seq 30); do "
            "ID=$(raylite queries --json | jq -r '.[0].id // empty'); [ -z $ID ] || break; done",
            {"5f3a9c01": "$ID"},
            prints="RECURSIVE",
        )
    },
    "raylite recover": {
        "--cold": Setup(
            f"{UP} --cold s3://bucket/prefix; {FILL}; raylite down",
            then=has_orders("shop --data recovered"),
        ),
    },
    "raylite replace-follower": {
        "3$": Setup(
            f'{NEW_HEAD}; RAY_ADDRESS="$HEAD" {UP}; {FILL}; start-ray-node --address="$HEAD"',
            prints="follower:5",
        ),
        "--with": Setup(
            "raylite replace-follower follower:5 --with follower:3", prints="follower:5", then=has_orders()
        ),
    },
    "raylite drain": {"10.0.3.17": Setup(prints="drained", then=has_orders())},
    "raylite serve": {
        "serve$": Setup(then='curl -sf "http://127.0.0.1:$PORT/ready"'),
        "--tls-cert": Setup(
            "raylite serve --stop --port $PORT; openssl req -x509 -newkey rsa:2048 -nodes -subj /CN=raylite "
            "-addext subjectAltName=IP:127.0.0.1 -out cert.pem -keyout key.pem",
            {"0.0.0.0": "127.0.0.1"},
            then='curl -sf --cacert cert.pem "https://127.0.0.1:$PORT/ready"',
        ),
        "--every-node": Setup(
            "raylite serve --stop --port $PORT",
            {"0.0.0.0": "127.0.0.1"},
            then='curl -sf "http://127.0.0.1:$PORT/ready"',
        ),
        "--local": Setup(
            prints="serving", then=sql("SELECT 1", "--url http://127.0.0.1:$PORT/db/shop"), interrupt=True
        ),
    },
    "raylite token revoke": {"app": Setup("raylite token create app --scope read")},
    "raylite mcp": dict.fromkeys(("mcp$", "--fork", "--url"), AGENT),
    "raylite.read_sql": {
        "id": Setup(
            'import raylite\nraylite.connect("shop").exec("ALTER TABLE orders ADD id; UPDATE orders SET id = rowid")'
        )
    },
    "docs/tutorial.md": {
        "export": Setup(then="head -c 15 shop.db | grep -q 'SQLite format 3'"),
    },
    "docs/guides/read-replication.md": {
        "ATOMIC_REQUESTS": Setup('DATABASES = {"default": {}}'),
        "add_middleware": Setup(
            "import fastapi; app = fastapi.FastAPI()", then="\napp.build_middleware_stack()"
        ),
        "--region apac": Setup(replace={"8788": "{spare_port}"}),
        r"\('third'\)": Setup(replace={"8788": "{spare_port}"}),
        "^curl": Setup(replace={"8788": "{spare_port}"}, prints=r"(?s)x-d1-bookmark: 0.*replica:news:apac"),
        "# the default": Setup(until_served("sydney", "enam", "primary")),
    },
    "docs/operations/nodes.md": {
        "--labels": Setup(f"{NEW_HEAD} --labels=raylite.io/storage=true"),
        "drain 10.0.3.17$": Setup(UP_ON_NODES, prints="drained"),
    },
    "docs/operations/head-node.md": {"--address": Setup(NEW_HEAD)},
    "docs/operations/backups.md": {
        "raylite backup": Setup(f"{UP}; {FILL}", prints="shop"),
        "raylite restore": Setup(START_OVER, then=has_orders()),
        "cold extract": Setup(prints="bookmark"),
    },
    "docs/operations/cold-storage.md": {
        "new-key": Setup("mkdir raylite"),
        "encrypted": Setup(START_OVER, then=has_object("bucket")),
        "region=": Setup(FILL, then=has_object("eu-backups")),
        "profile=": Setup(
            r"printf '[minio]\naws_access_key_id=test\naws_secret_access_key=test\n' > credentials; "
            "AWS_SHARED_CREDENTIALS_FILE=$PWD/credentials",
            {"https://minio.example.com:9000": "'$AWS_ENDPOINT_URL'"},
            then=has_object("backups"),
        ),
    },
    "docs/guides/d1.md": {"raylite import": Setup(f'echo "{ORDERS};" > shop.sql', then=has_orders())},
    "docs/operations/regions.md": {
        "import raylite": Setup(f"run_shell({UP!r})", then="raylite.shutdown()"),
        "raylite up": Setup("raylite down"),
        "backup": Setup(then=has_object("eu-backups")),
    },
    "docs/guides/http-api.md": {
        "/watch": Setup(NEW_ORDER, prints="event: result\n(.*\n)*.*linus", interrupt=True),
        "^curl.*/changes": Setup(
            "raylite tail shop --table orders --enable --no-follow",
            then=NEW_ORDER,
            prints="linus",
            interrupt=True,
        ),
    },
    "docs/guides/migrations.md": {
        "list": Setup(prints="0001"),
        "--parallel": Setup(then=sql("SELECT * FROM invoices", "tenant-acme")),
    },
    "docs/operations/security.md": {
        "untrusted": Setup(UP, then="raylite placement untrusted | grep isolated"),
        "actor_ports": Setup("raylite down"),
    },
    "docs/operations/monitoring.md": {
        "--follow": Setup(f"{UP}; {FILL}", prints="shop", interrupt=True),
        "raylite prometheus": Setup(then="grep -q raylite-alerts.yml prometheus.yml"),
        "--tracing": Setup(
            "mkdir my_package; echo 'def setup(): open(\"'$PWD'/traced\", \"w\")' > my_package/tracing.py; "
            f"PYTHONPATH=$PWD; {START_OVER}; {RAY_TOKEN}"
        ),
        "raylite up": Setup(then="[ -e traced ]"),
    },
    "docs/guides/ray.md": {
        "class Agent": Setup('run_shell("raylite up --wan --placement shared")'),
        "def charge": Setup(HIDE_RETRIES),
        "ray job submit": Setup(
            """echo 'import raylite; raylite.connect("jobs", create=True)' > job.py""",
            then="raylite info jobs",
        ),
        "task_consumer": Setup(
            START_SERVE,
            then="import time\nqueue, deadline = instantiate_adapter_from_config(config), time.monotonic() + 100\n"
            "while queue.get_task_status_sync(task.id).status != 'SUCCESS':\n"
            "    assert time.monotonic() < deadline\n    time.sleep(0.2)",
        ),
        "serve.ingress": Setup(
            f"run_shell({READ_TOKEN!r})",
            then="url = f'http://127.0.0.1:{os.environ[\"SPARE_PORT\"]}/db/shop'\n"
            "assert raylite.connect(url).execute('SELECT min(qty) FROM orders').rows == [(3,)]\nserve.shutdown()",
        ),
    },
    "docs/guides/shell.md": {"report": Setup(REPORT, prints="ada")},
    "docs/guides/web-ui.md": {
        "--url": Setup(
            f"export {READ_TOKEN.replace('page', 'ui')}", prints="Open http://127.0.0.1:", interrupt=True
        )
    },
    "docs/guides/usage.md": {
        "viewer": Setup(f"raylite create shop; {READ_TOKEN}", prints='"d1AnalyticsAdaptiveGroups"')
    },
}
"""For each source, a regular expression that finds exactly one of its examples, and what that example needs."""

_STARTS_A_SYSTEM = re.compile(
    r"\braylite (up|down|demo|restore|recover)\b|\bray start\b|start-ray-node|raylite\.init\(data"
)
_COMMENT = re.compile(r"""((?:[^'"#]|'[^']*'|"[^"]*"|(?<=\S)#)*)(#.*)?""")
_UNKNOWN_PLACE = re.compile(
    r"(?<![\w+])(?!s3://|https?://127\.0\.0\.1:(?:\{|\$))[\w+]+://\S+"  # only our own ports
    r"|\b(?!127\.0\.0\.1\b)\d+\.\d+\.\d+\.\d+\b"
    r"|endpoint(?:_url)?=(?!'\$AWS_ENDPOINT_URL)"
    r"|address=(?!\"\$HEAD\")",
    re.IGNORECASE,
)
_ABSOLUTE_PATH = re.compile(r"(?:^|[\s=>@])/(?!dev/null)\w\S*")
_KNOWN_PROGRAMS = re.compile(
    r"(raylite|start-ray-node|ray job submit|ray get-auth-token|curl|jq|cat|zcat|gzip|echo|mkdir|umask|export|true)\b"
)


def _commands(text):
    """Split shell code into commands, without their comments."""
    lines = re.sub(r"\\\n *", "", text).splitlines()
    return [Example("sh", code) for line in lines if (code := _COMMENT.fullmatch(line)[1].strip())]


def _examples_of_page(page):
    for one in examples(page):
        if one.language == "sh":
            assert not one.output, f"{page}: no test compares the output of a shell example"
            yield from _commands(one.code)
        elif one.language not in ("text", "mermaid"):
            yield one


def _examples_of_docstring(name):
    found = EXAMPLE.search(inspect.getdoc(getattr(raylite, name.removeprefix("raylite."))))
    return [Example("python", f"import raylite\n{textwrap.dedent(found[1])}\n")]


def _find_sources():
    found = {path: _commands("\n".join(command.examples)) for path, command in COMMANDS.items()}
    found |= {str(page.relative_to(ROOT)): [*_examples_of_page(page)] for page in MANUAL}
    found |= {name: _examples_of_docstring(name) for name in NEED_RAY}
    found["raylite.drain_node"] += found.pop("raylite.undrain_node")
    return {name: some for name, some in found.items() if some and name not in HAVE_THEIR_OWN_TEST}


SOURCES = _find_sources()


def parts(example):
    """Return the texts by which `CANNOT_RUN` can list an example, or some of its commands."""
    return example.code.split(" && ") if example.language == "sh" else example.code.splitlines()[:1]


def runnable(source):
    """Return the examples of a source, without what `CANNOT_RUN` lists."""
    found = []
    for one in SOURCES[source]:
        if kept := [part for part in parts(one) if part not in CANNOT_RUN]:
            found.append(one._replace(code=" && ".join(kept)) if one.language == "sh" else one)
    return found


def system_of(source):
    """Return "own" if the source starts a system, or else which shared system it needs."""
    code = [one.code for one in runnable(source)]
    before = [setup.before for setup in SETUPS.get(source, {}).values()]
    if any(map(_STARTS_A_SYSTEM.search, code + before)):
        return "own"
    return "two nodes" if any("10.0.3.17" in one for one in code) else "one node"


def check_stays_on_this_machine(example):
    """Fail if an example could reach a host, a port or a file that the test has not set up."""
    code = example.code if example.language == "sh" else re.sub(r"  # .*", "", example.code)
    unknown = _UNKNOWN_PLACE.findall(code)
    if example.language == "sh":
        unknown += _ABSOLUTE_PATH.findall(code)
        for command in re.split(r"[|;&(]+", re.sub(r"""'[^']*'|"[^"$]*"|\\"|(?<=")[^"\s]*&""", "", code)):
            words = re.sub(r"^(\s*\w+=\S*)+", "", command).strip(" )")
            if words and not _KNOWN_PROGRAMS.match(words):
                unknown.append(words)
        if "curl" in code and not re.search(r"://|\$URL", code):
            unknown.append("curl")
    assert not unknown, f"Replace {unknown} in `{example.code}`, or list the example in CANNOT_RUN."


def steps(source, port, spare_port):
    """Return the examples of a source with their setups, as Python examples for `program`."""
    found = []
    for one in runnable(source):
        setups = SETUPS.get(source, {}).items()
        (setup,) = [setup for pattern, setup in setups if re.search(pattern, one.code)] or [Setup()]
        code = one.code
        for placeholder, value in setup.replace.items():
            assert placeholder in code, f"{source}: `{code}` has no {placeholder}"
            code = code.replace(placeholder, value)
        for pattern, value in EVERYWHERE.items():
            code = re.sub(pattern, value, code)
        check_stays_on_this_machine(one._replace(code=code))
        code = code.replace("{port}", str(port)).replace("{spare_port}", str(spare_port))
        if one.language in ("python", "py"):
            found.append(one._replace(code=f"{setup.before}\n{code}{setup.then}\n"))
            continue
        if one.language == "graphql":
            code = (
                f"jq -n --arg query '{code}' '{{$query}}' | curl --fail-with-body --json @- "
                f'-H "Authorization: Bearer $RAYLITE_TOKEN" http://127.0.0.1:{port}/client/v4/graphql'
            )
        else:
            assert one.language == "sh", f"{source}: list the {one.language} block in CANNOT_RUN."
        options = {name: getattr(setup, name) for name in ("stdin", "prints", "then", "interrupt")}
        calls = f"run_shell({setup.before!r})\n" if setup.before else ""
        if "raylite status" in code:
            calls += f"run_shell({SETTLE!r})\n"
        found.append(Example("python", f"{calls}run_shell({code!r}, **{options!r})\n"))
    return found
