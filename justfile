# The commands of this project. `just` lists them.

export RAY_USAGE_STATS_ENABLED := "0"
export RAY_USAGE_STATS_REPORT_URL := "disabled"

# For suites that start Ray or other programs. A test's time limit includes those starts, and only ends a hang.
slow := "--numprocesses=0 --timeout=600"

_list:
    @just --list

# run the quick tests on all cores, including sessions on a real Ray node; arguments go to pytest
test *args:
    uv run --locked --all-extras pytest {{args}}

# run the simulators and their mutation tests
simulated *args:
    uv run --locked --all-extras pytest tests/simulation {{args}}

# run the other tests on real Ray, one at a time
cluster *args:
    uv run --locked --all-extras pytest {{slow}} tests/cluster --ignore=tests/cluster/test_sessions.py {{args}}

# install raylite-client into new environments, and use it against a gateway
distribution *args:
    uv run --locked --all-extras pytest -n0 tests/distribution {{args}}

# run the service tests and the demo with the macOS code, and without the calls that only Linux has
portable *args:
    tests/portable/run uv run --locked --all-extras pytest tests/services {{args}}
    tests/portable/run uv run --locked raylite demo --seconds 5

# format the code, and check lint and import rules
lint:
    uv run --locked ruff format .
    uv run --locked ruff check --fix .
    uv run --locked lint-imports

# mypy, strict, on the source
types:
    uv run --locked --all-extras mypy

# regenerate docs/reference, and the figures in the README and docs/performance.md
reference *args:
    uv run --locked --all-extras --group docs python -m tools.reference {{args}}

# build the documentation site into site/; a broken link fails the build
docs: reference
    uv run --locked --all-extras --group docs zensical build --clean --strict

# record a release's public surface and stored data as test fixtures
add-release commit:
    uv run --locked python tests/releases/add.py {{commit}}

# run everything that CI checks, in a clean environment
ci:
    bash .ci/run

# run the suites that CI leaves out and print a table; resumes, e.g. `just release-check wan cluster/bank`
release-check *args:
    uv run --locked --all-extras python -m tools.release_check {{args}}

# simulate the replication protocol under seeded faults, e.g. `just simulate --seed 7` or `--seeds 1000 --processes 2`
simulate *args:
    PYTHONPATH=. uv run --locked --all-extras python -m tests.simulation.core {{args}}

# simulate whole systems under seeded faults, e.g. `just simulate-system --seed 7` or `--seeds 1000`
simulate-system *args:
    PYTHONPATH=. uv run --locked --all-extras python -m tests.simulation.system {{args}}

# feed corrupt bytes to every decoder, e.g. `just fuzz 20000` (examples per decoder)
fuzz examples="5000" *args:
    RAYLITE_FUZZ={{examples}} uv run --locked --all-extras pytest tests/fuzz --hypothesis-profile=random --timeout 3600 {{args}}

# simulate the catalogue and routing with many nodes and databases
scale *args:
    PYTHONPATH=. uv run --locked --all-extras python -m tests.simulation.scale {{args}}

# count the functions and files that a write and a read pass through; `--all` lists them
way *args:
    PYTHONPATH=. uv run --locked --all-extras python -m tests.simulation.system.way {{args}}

# compare latency and throughput with PostgreSQL, Redis and etcd, where they are installed
bench *args:
    uv run --locked --all-extras python -m benchmarks {{args}}

# compare latency and CPU time with another installation of raylite, e.g. `just compare ../old/.venv/bin/python`
compare *args:
    uv run --locked --all-extras python -m benchmarks.compare {{args}}

# compare the HTTP clients with the direct client, and with D1 in workerd, which `just compat` installs
bench-http *args:
    PYTHONPATH=. uv run --locked --all-extras python -m benchmarks.http {{args}}

# measure one tenant's latency while another abuses the gateway, e.g. `just abuse --only flood --seconds 10`
abuse *args:
    uv run --locked --all-extras python -m benchmarks.abuse {{args}}

# compare requests to gateways with 10 and with 50,000 tokens, and time revocations
bench-tokens *args:
    uv run --locked --all-extras python -m benchmarks.tokens {{args}}

# measure the delay from a write to a live query and to a change feed, beside PostgreSQL's NOTIFY
bench-watch *args:
    uv run --locked --all-extras python -m benchmarks.watch {{args}}

# measure vector search beside NumPy and pgvector; `python -m benchmarks.embeddings` makes the data
vectors *args:
    uv run --locked --all-extras python -m benchmarks.vectors {{args}}

# kill, pause, disconnect and corrupt actors under load, then check every response that clients got
chaos *args:
    PYTHONPATH=. uv run --locked --all-extras python -m tests.chaos {{args}}

# measure how long writes pause when the primary is killed
failover *args:
    uv run --locked --all-extras python -m benchmarks.failover {{args}}

# time the first answer after `raylite recover`, for 50 and 5,000 databases in an S3 mock
bench-recovery *args:
    PYTHONPATH=. uv run --locked --all-extras python -m benchmarks.recovery {{args}}

# compare transfers by `db.call` with interactive transactions and PostgreSQL, e.g. `just calls --rounds 1`
calls *args:
    uv run --locked --all-extras python -m benchmarks.calls {{args}}

# measure the processes, memory and CPU of an idle, awake database
awake *args:
    uv run --locked --all-extras python -m benchmarks.awake {{args}}

# measure an idle system beside a bare Ray node, and 1,000 idle databases in hosts
idle *args:
    uv run --locked --all-extras python -m benchmarks.idle {{args}}

# measure 1,000 databases in hosts beside PostgreSQL, e.g. `just tenants --total 50000`
tenants *args:
    uv run --locked --all-extras python -m benchmarks.tenants {{args}}

# measure loads and streamed reads beside run_many and PostgreSQL's COPY, e.g. `just loading --rows 100000 1000000`
loading *args:
    uv run --locked --all-extras python -m benchmarks.loading {{args}}

# measure what hibernating databases cost and how fast they wake, e.g. `just hibernation --databases 1000`
hibernation *args:
    uv run --locked --all-extras python -m benchmarks.hibernation {{args}}

# compare a fork of a large database with a file copy, e.g. `just fork --megabytes 200`
fork *args:
    uv run --locked --all-extras python -m benchmarks.fork {{args}}

# time a fill, failover, new replica, restore, verify and fork of one large database, e.g. `just size --megabytes 10000`
size *args:
    uv run --locked --all-extras python -m benchmarks.size {{args}}

# compare reading a large table into Ray Data with sqlite3, e.g. `just read-sql --rows 200000`
read-sql *args:
    uv run --locked --all-extras python -m benchmarks.read_sql {{args}}

# repeat the cluster tests to find rare failures
soak times="10":
    for round in $(seq {{times}}); do uv run --locked --all-extras pytest {{slow}} tests/cluster --ignore=tests/cluster/test_sessions.py || exit 1; done

# test four regions with real latencies, partitions and packet loss in network namespaces; needs root
wan *args:
    uv run --locked --all-extras pytest {{slow}} -s tests/wan {{args}}

# lose nodes, disks and power under load, with the files of examples/production; needs root, e.g. `just operations -k power`
operations *args:
    uv run --locked --all-extras pytest {{slow}} -s tests/operations {{args}}

# test the Python tools in Ray tasks, actors, Serve and Ray Data
compat-ray *args:
    uv run --locked --all-extras pytest {{slow}} tests/compat/python {{args}}

# test unmodified clients: a Worker on workerd, Drizzle, Prisma, wrangler, Cloudflare's SDK and libSQL's drivers
compat *args:
    npm install --prefix tests/compat/clients --no-save --ignore-scripts --no-audit --no-fund
    uv run --locked --all-extras --group compat pytest {{slow}} tests/compat/clients {{args}}

# compare drizzle-kit, Payload, LangChain, Mastra and libSQL's Python drivers on a file and by URL; `--local` needs no Ray
compat-libsql *args:
    npm install --prefix tests/compat/libsql --no-save --ignore-scripts --legacy-peer-deps --no-audit --no-fund
    uv run --locked --all-extras --group compat --with sqlalchemy-libsql==0.2.0 --with libsql-client==0.3.1 \
        pytest {{slow}} tests/compat/libsql {{args}}

# record D1's responses to tests/compat/d1_corpus, using the workerd that `just compat` installs
record-d1:
    uv run --locked --all-extras python -m tests.compat.d1_corpus.record tests/compat/clients/node_modules/@cloudflare/workerd-linux-64/bin/workerd

# check HTTP responses against the OpenAPI document, e.g. `just compat-openapi 500` (examples per operation)
compat-openapi examples="50" *args:
    RAYLITE_OPENAPI={{examples}} uv run --locked --all-extras --group compat pytest {{slow}} tests/compat/openapi {{args}}

# test `raylite ui` and cross-origin requests in Chromium, which must be on the path; `--pictures` redraws the pictures of the docs
compat-ui *args:
    uv run --locked --all-extras --group compat pytest {{slow}} tests/compat/ui {{args}}

# test the dashboard queries and alerts of docs/monitoring with Prometheus, which must be on the path
compat-prometheus *args:
    uv run --locked --all-extras pytest {{slow}} tests/compat/monitoring {{args}}

# run unmodified programs that support SQLite; Airflow gets its own environment
compat-programs *args:
    uv run --locked --all-extras --with optuna==5.1.0 --with peewee==4.5.3 --with kombu==5.7.0 --with aiosql==15.0 \
        --with langgraph==1.3.6 --with langgraph-checkpoint-sqlite==3.1.2 --with langgraph-checkpoint-conformance==0.0.2 \
        --with mlflow==3.18.2 --with 'dlt[sqlalchemy]==1.31.0' --with sqlmodel==0.0.51 \
        pytest {{slow}} tests/compat/programs --deselect tests/compat/programs/test_programs.py::test_airflow_makes_its_tables {{args}}
    uv run --locked --all-extras --with apache-airflow==3.2.2 \
        pytest {{slow}} tests/compat/programs -k airflow {{args}}

# run Python's sqlite3 test suite against raylite.dbapi, if this Python includes it
compat-sqlite3 *args:
    uv run --locked --all-extras pytest tests/compat/sqlite3_suite {{args}}

# run Django's database tests, or only some folders, e.g. `just compat-django queries`
compat-django *args:
    PYTHONPATH=. uv run --locked --all-extras --with pip --with tblib --with jinja2 --with pillow --with docutils \
        python -m tests.compat.django_suite {{args}}

# run SQLAlchemy's dialect test suite, inside the cluster and by URL
compat-sqlalchemy *args:
    cd tests/compat/sqlalchemy_suite && PYTHONPATH=../../.. uv run --locked --all-extras pytest -c pytest.ini {{args}}
    cd tests/compat/sqlalchemy_suite && PYTHONPATH=../../.. RAYLITE_TEST_BY_URL=1 uv run --locked --all-extras pytest -c pytest.ini {{args}}

# test recovery from cold storage alone on a real Ray node
recovery *args:
    uv run --locked --all-extras pytest {{slow}} tests/recovery {{args}}

# send one large transaction through a primary, five followers and three replicas
large mb="200":
    RAYLITE_LARGE_MB={{mb}} uv run --locked --all-extras pytest {{slow}} -s tests/cluster/test_large.py

# run the multi-region consistency demo
demo *args:
    uv run --locked raylite demo {{args}}
