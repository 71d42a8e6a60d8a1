# The commands of this project. `just` lists them.

export RAY_USAGE_STATS_ENABLED := "0"
export RAY_USAGE_STATS_REPORT_URL := "disabled"

_list:
    @just --list

# everything quick, and sessions on a real Ray node, on all cores; arguments go to pytest
test *args:
    uv run --locked --all-extras pytest {{args}}

# whole systems under simulated time: what must not break, and that it is noticed when it does
simulated *args:
    uv run --locked --all-extras pytest tests/simulation {{args}}

# all other tests on real Ray, one after the other
cluster *args:
    uv run --locked --all-extras pytest --numprocesses=0 tests/cluster --ignore=tests/cluster/test_sessions.py {{args}}

# format, lint and import rules
lint:
    uv run --locked ruff format .
    uv run --locked ruff check --fix .
    uv run --locked lint-imports

# mypy, strict, on the source
types:
    uv run --locked --all-extras mypy

# record a release's public surface and stored data as test fixtures
add-release commit:
    uv run --locked python tests/releases/add.py {{commit}}

# all that CI checks, in a clean environment
ci:
    bash .ci/run

# the protocol's rules under seeded faults, e.g. `just simulate --seed 7`, or `--seeds 1000 --processes 2`
simulate *args:
    PYTHONPATH=. uv run --locked --all-extras python -m tests.simulation.core {{args}}

# whole systems, as users run them, under simulated time, e.g. `just simulate-system --seed 7`, or `--seeds 1000`
simulate-system *args:
    PYTHONPATH=. uv run --locked --all-extras python -m tests.simulation.system {{args}}

# every decoder of bytes from disk or network, fed with damage, e.g. `just fuzz 20000` (examples for each)
fuzz examples="5000" *args:
    RAYLITE_FUZZ={{examples}} uv run --locked --all-extras pytest tests/fuzz --hypothesis-profile=random --timeout 3600 {{args}}

# what grows with the number of databases: catalogue, routing, a lost region, in virtual time
scale *args:
    PYTHONPATH=. uv run --locked --all-extras python -m tests.simulation.scale {{args}}

# how many functions and files a write and a read run through, in each process; with `--all` which
way *args:
    PYTHONPATH=. uv run --locked --all-extras python -m tests.simulation.system.way {{args}}

# figures beside a bare Ray actor call, and in turns with PostgreSQL, Redis and etcd where they are installed
bench *args:
    uv run --locked --all-extras python -m benchmarks {{args}}

# the same over HTTP, in turns with D1 in workerd, which `just compat` installs
bench-http *args:
    PYTHONPATH=. uv run --locked --all-extras python -m benchmarks.http {{args}}

# kills, stops, cuts and damage of all actors under load, and a check of everything that clients were told
chaos *args:
    PYTHONPATH=. uv run --locked --all-extras python -m tests.chaos {{args}}

# how long writes pause when the primary is killed
failover *args:
    uv run --locked --all-extras python -m benchmarks.failover {{args}}

# what databases cost that nobody uses, and how fast they wake, e.g. `just hibernation --databases 1000`
hibernation *args:
    uv run --locked --all-extras python -m benchmarks.hibernation {{args}}

# how long a fork of a large database takes, beside a copy of the file, e.g. `just fork --megabytes 200`
fork *args:
    uv run --locked --all-extras python -m benchmarks.fork {{args}}

# how long a large table takes to read into Ray Data, beside sqlite3, e.g. `just read-sql --rows 200000`
read-sql *args:
    uv run --locked --all-extras python -m benchmarks.read_sql {{args}}

# cluster tests again and again, to find what fails seldom
soak times="10":
    for round in $(seq {{times}}); do uv run --locked --all-extras pytest --numprocesses=0 tests/cluster --ignore=tests/cluster/test_sessions.py || exit 1; done

# four regions as far apart as on Earth, in network namespaces: how late copies are, cuts, lost packets; takes root
wan *args:
    uv run --locked --all-extras pytest --numprocesses=0 -s tests/wan {{args}}

# Python's tools inside Ray: tasks, actors, Serve, Ray Data
compat-ray *args:
    uv run --locked --all-extras pytest --numprocesses=0 tests/compat/python {{args}}

# D1's own tools and libraries, unmodified: a Worker on workerd, drizzle, Prisma, wrangler, Cloudflare's SDK
compat *args:
    npm install --prefix tests/compat/clients --no-save --ignore-scripts --no-audit --no-fund
    uv run --locked --all-extras --group compat pytest --numprocesses=0 tests/compat/clients {{args}}

# what D1 itself answers to the requests of tests/compat/d1_corpus, from the workerd that `just compat` installs
record-d1:
    uv run --locked --all-extras python -m tests.compat.d1_corpus.record tests/compat/clients/node_modules/@cloudflare/workerd-linux-64/bin/workerd

# the HTTP API's OpenAPI document against its answers, e.g. `just compat-openapi 500` (examples for each operation)
compat-openapi examples="50" *args:
    RAYLITE_OPENAPI={{examples}} uv run --locked --all-extras --group compat pytest --numprocesses=0 tests/compat/openapi {{args}}

# the page of `raylite ui` in a real browser, Chromium on the path; with --pictures it draws those of the docs anew
compat-ui *args:
    uv run --locked --all-extras --group compat pytest --numprocesses=0 tests/compat/ui {{args}}

# a real Prometheus, on the path, with the files of docs/monitoring: answers for the dashboard, an alert for a full disk
compat-prometheus *args:
    uv run --locked --all-extras pytest --numprocesses=0 tests/compat/monitoring {{args}}

# programs that people run on SQLite, as they are; Airflow has an environment of its own
compat-programs *args:
    uv run --locked --all-extras --with optuna==5.1.0 --with peewee==4.5.3 --with kombu==5.7.0 --with aiosql==15.0 \
        --with langgraph==1.3.6 --with langgraph-checkpoint-sqlite==3.1.2 --with langgraph-checkpoint-conformance==0.0.2 \
        --with mlflow==3.18.2 --with 'dlt[sqlalchemy]==1.31.0' --with sqlmodel==0.0.51 \
        pytest --numprocesses=0 tests/compat/programs --deselect tests/compat/programs/test_programs.py::test_airflow_makes_its_tables {{args}}
    uv run --locked --all-extras --with apache-airflow==3.2.2 \
        pytest --numprocesses=0 tests/compat/programs -k airflow {{args}}

# Python's own tests of sqlite3, where it was installed with them
compat-sqlite3 *args:
    uv run --locked --all-extras pytest tests/compat/sqlite3_suite {{args}}

# Django's own tests of all that uses a database, from its source; or those of some folders, e.g. `queries`
compat-django *args:
    PYTHONPATH=. uv run --locked --all-extras --with pip --with tblib --with jinja2 --with pillow --with docutils \
        python -m tests.compat.django_suite {{args}}

# SQLAlchemy's own suite for dialects
compat-sqlalchemy *args:
    cd tests/compat/sqlalchemy_suite && PYTHONPATH=../../.. uv run --locked --all-extras pytest -c pytest.ini {{args}}

# everything is lost but cold storage, on a real Ray node
recovery *args:
    uv run --locked --all-extras pytest --numprocesses=0 tests/recovery {{args}}

# one transaction of 200 MB through a primary, five followers and three replicas
large mb="200":
    RAYLITE_LARGE_MB={{mb}} uv run --locked --all-extras pytest --numprocesses=0 -s tests/cluster/test_large.py

# the main job, live
demo *args:
    uv run --locked raylite demo {{args}}
