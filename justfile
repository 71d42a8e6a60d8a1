# The commands of this project. `just` lists them.

export RAY_USAGE_STATS_ENABLED := "0"
export RAY_USAGE_STATS_REPORT_URL := "disabled"
export RAYLITE_FAIL_ON_WARNINGS := env("RAYLITE_FAIL_ON_WARNINGS", "all")

# For suites that start Ray or other programs. A test's time limit includes those starts, and only ends a hang.
serial := "--numprocesses=0 --timeout=600"

_list:
    @just --list --unsorted

# run the quick tests; arguments go to pytest, e.g. `just test -m slow`, or a path for all of its tests
[group("test tiers")]
test *args:
    uv run --locked --all-extras pytest {{args}}

# run everything that CI checks, in a clean environment
[group("test tiers")]
ci:
    bash .ci/run

# run the README's demo and quick tests with one Python and the newest dependencies, e.g. `just python 3.13`
[group("test tiers")]
python version:
    bash .ci/run {{version}}

# run every suite and print a table; resumes, e.g. `just release-check wan cluster/bank`
[group("test tiers")]
release-check *args:
    uv run --locked --all-extras python -m tools.release_check {{args}}

# format the code, and check lint and import rules
[group("develop")]
lint:
    uv run --locked ruff format .
    uv run --locked ruff check --fix .
    uv run --locked lint-imports

# mypy, strict, on the source
[group("develop")]
types:
    uv run --locked --all-extras mypy

# build the documentation site into site/; a broken link fails the build
[group("develop")]
docs: reference
    uv run --locked --all-extras --group docs zensical build --clean --strict

# regenerate docs/reference, and the figures in the README and docs/performance.md
[group("develop")]
reference *args:
    uv run --locked --all-extras --group docs python -m tools.reference {{args}}

# run the multi-region consistency demo
[group("develop")]
demo *args:
    uv run --locked raylite demo {{args}}

# run a benchmark, e.g. `just bench tenants --total 50000`; without a name, list them
[group("develop")]
bench *args:
    PYTHONPATH=. uv run --locked --all-extras python -m benchmarks {{args}}

# count the functions and files that a write and a read pass through; `--all` lists them
[group("develop")]
way *args:
    PYTHONPATH=. uv run --locked --all-extras python -m tests.simulation.system.way {{args}}

# record a release's public surface and stored data as test fixtures
[group("develop")]
add-release commit:
    uv run --locked python tests/releases/add.py {{commit}}

# run the simulators and their mutation tests
[group("simulate")]
simulated *args:
    uv run --locked --all-extras pytest tests/simulation {{args}}

# simulate the replication protocol under seeded faults, e.g. `just simulate --seed 7` or `--seeds 1000 --processes 2`
[group("simulate")]
simulate *args:
    PYTHONPATH=. uv run --locked --all-extras python -m tests.simulation.core {{args}}

# simulate whole systems under seeded faults, e.g. `just simulate-system --seed 7` or `--seeds 1000`
[group("simulate")]
simulate-system *args:
    PYTHONPATH=. uv run --locked --all-extras python -m tests.simulation.system {{args}}

# simulate the loss and return of a region, e.g. `just simulate-regions --seed 7` or `--seeds 200`
[group("simulate")]
simulate-regions *args:
    PYTHONPATH=. uv run --locked --all-extras python -m tests.simulation.system --regions {{args}}

# feed corrupt bytes to every decoder, e.g. `just fuzz 20000` (examples per decoder)
[group("simulate")]
fuzz examples="5000" *args:
    RAYLITE_FUZZ={{examples}} uv run --locked --all-extras pytest tests/fuzz --hypothesis-profile=random --timeout 3600 {{args}}

# simulate the catalogue and routing with many nodes and databases
[group("simulate")]
scale *args:
    PYTHONPATH=. uv run --locked --all-extras python -m tests.simulation.scale {{args}}

# run the other tests on real Ray, one at a time
[group("real Ray")]
cluster *args:
    uv run --locked --all-extras pytest {{serial}} tests/cluster --ignore=tests/cluster/test_sessions.py {{args}}

# test recovery from cold storage alone on a real Ray node
[group("real Ray")]
recovery *args:
    uv run --locked --all-extras pytest {{serial}} tests/recovery {{args}}

# kill, pause, disconnect and corrupt actors under load, then check every response that clients got
[group("real Ray")]
chaos *args:
    PYTHONPATH=. uv run --locked --all-extras python -m tests.chaos {{args}}

# lose nodes, disks and power under load, with the files of examples/production; needs root, e.g. `just operations -k power`
[group("real Ray")]
operations *args:
    uv run --locked --all-extras --group compat pytest {{serial}} -s tests/operations {{args}}

# run examples/production under systemd and Podman, in containers without a route out; needs root
[group("real Ray")]
deployments *args:
    uv run --locked --all-extras pytest {{serial}} -s tests/deployments {{args}}

# test four regions with real latencies, partitions and packet loss in network namespaces; needs root
[group("real Ray")]
wan *args:
    uv run --locked --all-extras pytest {{serial}} -s tests/wan {{args}}

# send one large transaction through a primary, five followers and three replicas
[group("real Ray")]
large mb="200":
    RAYLITE_LARGE_MB={{mb}} uv run --locked --all-extras pytest {{serial}} -s tests/cluster/test_large.py

# repeat the cluster tests to find rare failures
[group("real Ray")]
soak times="10":
    for round in $(seq {{times}}); do uv run --locked --all-extras pytest {{serial}} tests/cluster --ignore=tests/cluster/test_sessions.py || exit 1; done

# install raylite-client into new environments, and use it against a gateway
[group("compatibility")]
distribution *args:
    uv run --locked --all-extras pytest -n0 tests/distribution {{args}}

# run the service tests and the demo with the macOS code, and without the calls that only Linux has
[group("compatibility")]
portable *args:
    tests/portable/run uv run --locked --all-extras pytest tests/services {{args}}
    tests/portable/run uv run --locked raylite demo --seconds 5

# test other people's programs with a folder of tests/compat, e.g. `just compat clients`; docs/internals/testing.md lists them
[group("compatibility")]
compat name *args:
    #!/usr/bin/env bash
    set -euo pipefail
    run() { uv run --locked --all-extras --group compat "$@"; }
    install() { npm install --prefix tests/compat/{{name}} --no-save --ignore-scripts --no-audit --no-fund "$@"; }
    case {{name}} in
    aws | frameworks)
        run pytest {{serial}} -s tests/compat/{{name}} {{args}} ;;
    clients)
        install
        run pytest {{serial}} tests/compat/clients {{args}} ;;
    django_suite)
        PYTHONPATH=. run --with pip --with tblib --with jinja2 --with pillow --with docutils \
            python -m tests.compat.django_suite {{args}} ;;
    libsql)
        install --legacy-peer-deps
        run --with sqlalchemy-libsql==0.2.0 --with libsql-client==0.3.1 pytest {{serial}} tests/compat/libsql {{args}} ;;
    programs)
        run --with optuna==5.1.0 --with kombu==5.7.0 --with aiosql==15.0 \
            --with langgraph==1.3.6 --with langgraph-checkpoint-sqlite==3.1.2 --with langgraph-checkpoint-conformance==0.0.2 \
            --with mlflow==3.18.2 --with 'dlt[sqlalchemy]==1.31.0' --with sqlmodel==0.0.51 --with flask-migrate==4.1.0 \
            pytest {{serial}} tests/compat/programs --deselect tests/compat/programs/test_programs.py::test_airflow_makes_its_tables {{args}}
        # Airflow needs an environment of its own.
        run --with apache-airflow==3.2.2 pytest {{serial}} tests/compat/programs -k airflow {{args}} ;;
    sqlalchemy_suite)
        cd tests/compat/sqlalchemy_suite
        PYTHONPATH=../../.. run pytest -c pytest.ini {{args}}
        PYTHONPATH=../../.. RAYLITE_TEST_BY_URL=1 run pytest -c pytest.ini {{args}} ;;
    sqlite3_suite)
        run pytest tests/compat/sqlite3_suite {{args}} ;;
    stores)
        run python -m pytest {{serial}} tests/compat/stores {{args}} ;;
    monitoring | openapi | python | ui)
        run pytest {{serial}} tests/compat/{{name}} {{args}} ;;
    *)
        echo "There is no suite named {{name}}. See 'Other programs' in docs/internals/testing.md." >&2
        exit 2 ;;
    esac

# record D1's responses to tests/compat/d1_corpus, using the workerd that `just compat clients` installs
[group("compatibility")]
record-d1:
    uv run --locked --all-extras python -m tests.compat.d1_corpus.record tests/compat/clients/node_modules/@cloudflare/workerd-linux-64/bin/workerd
