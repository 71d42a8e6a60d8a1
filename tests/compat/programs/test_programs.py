"""Programs that people run on SQLite, unmodified: `just compat programs` brings them."""

from __future__ import annotations

import asyncio
import importlib
import os
import runpy
import socket
import sqlite3
import subprocess
import sys
import time
import urllib.request
from collections.abc import Generator
from contextlib import closing, contextmanager
from pathlib import Path
from typing import Any

import pytest
from tests.support.ray_processes import printed_lines

import raylite
from raylite import dbapi

ray: Any = importlib.import_module("ray")
EXAMPLES = Path(__file__).parents[3] / "examples"
pytestmark = pytest.mark.filterwarnings("ignore")  # theirs


def test_optuna_numbers_the_trials_of_three_processes_without_gaps(database: raylite.Database) -> None:
    """It inserts a trial, counts, and updates its number, in one transaction."""
    storage = f"raylite:///{database.name}"
    optuna: Any = importlib.import_module("optuna")
    optuna.create_study(study_name="x", storage=storage)

    def square(trial: Any) -> Any:
        return trial.suggest_float("x", -9, 9) ** 2

    def work() -> int:
        optuna: Any = importlib.import_module("optuna")
        study = optuna.load_study(study_name="x", storage=storage)
        study.optimize(square, n_trials=20)
        return len(study.trials)

    tasks = [ray.remote(num_cpus=0.1)(work).remote() for _ in range(3)]
    assert max(ray.get(tasks, timeout=200)) == 60
    trials = optuna.load_study(study_name="x", storage=storage).trials
    assert sorted(one.number for one in trials) == list(range(60))
    assert {one.state.name for one in trials} == {"COMPLETE"}


def test_optuna_keeps_its_journal(database: raylite.Database) -> None:
    """Three processes add to one study, by `examples/optuna_journal.py`."""
    path, name = str(EXAMPLES / "optuna_journal.py"), database.name

    def square(trial: Any) -> Any:
        return trial.suggest_float("x", -9, 9) ** 2

    def work() -> list[int]:
        optuna: Any = importlib.import_module("optuna")
        journal = runpy.run_path(path)["RayliteJournal"](name)
        storage = optuna.storages.JournalStorage(journal)
        study = optuna.create_study(study_name="x", storage=storage, load_if_exists=True)
        study.optimize(square, n_trials=10)
        return [one.number for one in study.trials if one.state.is_finished()]

    tasks = [ray.remote(num_cpus=0.1)(work).remote() for _ in range(3)]
    found: list[list[int]] = sorted(ray.get(tasks, timeout=200), key=len)
    assert sorted(found[-1]) == list(range(30))


def test_kombu_hands_out_its_messages_in_order(database: raylite.Database) -> None:
    kombu: Any = importlib.import_module("kombu")
    with kombu.Connection(f"sqla+raylite:///{database.name}") as connection:
        queue = connection.SimpleQueue("jobs")
        for number in range(10):
            queue.put({"number": number})
        for number in range(10):
            message = queue.get(timeout=5)
            assert message.payload == {"number": number}
            message.ack()
        queue.close()


def test_aiosql_runs_its_queries_with_names(database: raylite.Database) -> None:
    aiosql: Any = importlib.import_module("aiosql")
    text = """
        -- name: add(customer, qty)*!
        INSERT INTO orders VALUES (:customer, :qty);
        -- name: qty_of(customer)$
        SELECT qty FROM orders WHERE customer = :customer;
    """
    queries = aiosql.from_str(text, "sqlite3")
    with dbapi.connect(database) as connection:
        connection.execute("CREATE TABLE orders (customer, qty)")
        queries.add(connection, [{"customer": "ada", "qty": 3}, {"customer": "bob", "qty": 4}])
        assert queries.qty_of(connection, customer="bob") == 4


def test_langgraph_s_own_tests_of_checkpointers_pass(database: raylite.Database) -> None:
    """All that its checkpointer for SQLite can do."""
    conformance: Any = importlib.import_module("langgraph.checkpoint.conformance")
    example = runpy.run_path(str(EXAMPLES / "langgraph_memory.py"))

    async def fresh() -> Any:
        drop = "DROP TABLE IF EXISTS checkpoints; DROP TABLE IF EXISTS writes"
        await asyncio.to_thread(database.exec, drop)
        yield await asyncio.to_thread(example["RayliteSaver"], database.name)

    report = asyncio.run(conformance.validate(conformance.checkpointer_test(name="raylite")(fresh)))
    told = {name for name, one in report.results.items() if one.passed}
    assert told == {"put", "put_writes", "get_tuple", "list", "delete_thread"}, report.results


def joining() -> dict[str, str]:
    """The environment of a process that joins the system of this one."""
    return os.environ | {"RAY_ADDRESS": ray.get_runtime_context().gcs_address}


@contextmanager
def mlflow_server(database: raylite.Database, folder: Path) -> Generator[str]:
    """Its tracking server, in processes of its own; where it listens."""
    with socket.create_server(("127.0.0.1", 0)) as free:
        port = free.getsockname()[1]
    url, store = f"http://127.0.0.1:{port}", f"sqlite+raylite:///{database.name}"
    command = [sys.executable, "-m", "mlflow", "server", "--backend-store-uri", store, "--port", str(port)]
    command += ["--workers", "1", "--artifacts-destination", str(folder)]
    with subprocess.Popen(command, env=joining(), start_new_session=True) as server:
        try:
            deadline = time.monotonic() + 120
            while server.poll() is None:
                try:
                    urllib.request.urlopen(f"{url}/health", timeout=5).close()
                    break
                except OSError:
                    assert time.monotonic() < deadline, "it does not listen"
                    time.sleep(0.5)
            yield url
        finally:
            os.killpg(server.pid, 15)


def test_mlflow_keeps_runs_and_models(database: raylite.Database, tmp_path: Path) -> None:
    mlflow: Any = importlib.import_module("mlflow")
    with mlflow_server(database, tmp_path) as url:
        mlflow.set_tracking_uri(url)
        mlflow.set_experiment("prices")
        client = mlflow.MlflowClient()
        for number, name in enumerate(("Ridge", "ridge")):
            with mlflow.start_run(run_name=name) as run:
                mlflow.log_param("alpha", number)
                mlflow.log_metrics({"loss": 0.5 - number / 10}, step=1)
                mlflow.set_tag("kind", name)
            if not number:
                client.create_registered_model("price")
            client.create_model_version(
                "price", source=f"{run.info.artifact_uri}/model", run_id=run.info.run_id
            )
        assert [one.version for one in client.search_model_versions("name LIKE 'pri%'")] == ["2", "1"]
        found = mlflow.search_runs(filter_string="tags.kind LIKE 'R%'", output_format="list")
        assert [one.info.run_name for one in found] == ["Ridge"], "LIKE matches case there"
        assert len(mlflow.search_runs(filter_string="tags.kind ILIKE 'R%'", output_format="list")) == 2


def test_yoyo_applies_migrations_and_takes_them_back(database: raylite.Database, tmp_path: Path) -> None:
    yoyo: Any = importlib.import_module("yoyo")
    (tmp_path / "0001.shop.sql").write_text("CREATE TABLE shop (name); INSERT INTO shop VALUES ('corner')")
    (tmp_path / "0001.shop.rollback.sql").write_text("DROP TABLE shop")
    backend, found = yoyo.get_backend(f"raylite:///{database.name}"), yoyo.read_migrations(str(tmp_path))
    with backend.lock():
        backend.apply_migrations(backend.to_apply(found))
    assert database.prepare("SELECT name FROM shop").first("name") == "corner"
    with backend.lock():
        backend.rollback_migrations(backend.to_rollback(found))
    assert not database.prepare("SELECT 1 FROM sqlite_schema WHERE name = 'shop'").all().results


def test_dlt_appends(database: raylite.Database, tmp_path: Path) -> None:
    dlt: Any = importlib.import_module("dlt")
    there = dlt.destinations.sqlalchemy(f"sqlite+raylite:///{database.name}")
    pipeline = dlt.pipeline("p", destination=there, dataset_name="main", pipelines_dir=str(tmp_path))
    for number in range(2):
        load = pipeline.run(
            [{"id": number}, {"id": number + 10}], table_name="people", write_disposition="append"
        )
        assert not load.has_failed_jobs
    assert database.prepare("SELECT count(*) AS n FROM people").first("n") == 4


HEROES = """
import asyncio, sys
from typing import Annotated
from fastapi import Depends, FastAPI
from fastapi.testclient import TestClient
from sqlalchemy.ext.asyncio import create_async_engine
from sqlmodel import Field, SQLModel, select
from sqlmodel.ext.asyncio.session import AsyncSession

engine, app = create_async_engine(sys.argv[1]), FastAPI()

class Hero(SQLModel, table=True):
    id: int | None = Field(default=None, primary_key=True)
    name: str

async def session():
    async with AsyncSession(engine, expire_on_commit=False) as mine:
        yield mine

Mine = Annotated[AsyncSession, Depends(session)]

@app.post("/heroes")
async def add(hero: Hero, session: Mine) -> Hero:
    session.add(hero)
    await session.commit()
    return hero

@app.get("/heroes")
async def heroes(session: Mine) -> list[Hero]:
    return (await session.exec(select(Hero))).all()

async def make():
    async with engine.begin() as connection:
        await connection.run_sync(SQLModel.metadata.create_all)
    await engine.dispose()

asyncio.run(make())
with TestClient(app) as client:
    for name in ("ada", "bob"):
        client.post("/heroes", json={"name": name}).raise_for_status()
    print([one["name"] for one in client.get("/heroes").json()])
"""


def test_fastapi_with_sqlmodel_and_an_async_engine(database: raylite.Database) -> None:
    command = [sys.executable, "-c", HEROES, f"raylite+aio:///{database.name}"]
    found = subprocess.run(command, env=joining(), check=True, timeout=100, stdout=subprocess.PIPE, text=True)
    assert printed_lines(found.stdout) == ["['ada', 'bob']"]


FOLDERS = """
import os
from flask import Flask
from flask_migrate import Migrate
from flask_sqlalchemy import SQLAlchemy

app = Flask(__name__)
app.config["SQLALCHEMY_DATABASE_URI"] = os.environ["URL"]
db = SQLAlchemy(app)
Migrate(app, db)

class Folder(db.Model):
    id = db.Column(db.Integer, primary_key=True)
    name = db.Column(db.String(int(os.environ["LENGTH"])))
    parent = db.Column(db.ForeignKey("folder.id", ondelete="CASCADE"))

class Note(db.Model):
    id = db.Column(db.Integer, primary_key=True)
    folder = db.Column(db.ForeignKey("folder.id", ondelete="CASCADE"))
    origin = db.Column(db.ForeignKey("folder.id", ondelete="SET NULL"))
"""


@pytest.mark.parametrize("on_file", [True, False], ids=["file", "raylite"])
def test_flask_migrate_keeps_child_rows_with_its_stock_environment(database, tmp_path, on_file):
    url = f"sqlite:///{tmp_path}/app.db" if on_file else f"raylite:///{database.name}"
    (tmp_path / "app.py").write_text(FOLDERS)

    def flask(length, *commands):
        environment = joining() | {"URL": url, "LENGTH": str(length)}
        for one in commands:
            subprocess.run(
                [sys.executable, "-m", "flask", "db", one],
                env=environment,
                cwd=tmp_path,
                check=True,
                timeout=100,
            )

    def run(*statements):
        connection = (
            sqlite3.connect(tmp_path / "app.db")
            if on_file
            else dbapi.connect(database, consistency="first-primary")
        )
        with closing(connection), connection:
            return [connection.execute(sql).fetchall() for sql in statements]

    flask(20, "init", "migrate", "upgrade")
    run("INSERT INTO folder VALUES (1, 'a', NULL), (2, 'b', 1)", "INSERT INTO note VALUES (1, 1, 2)")
    flask(50, "migrate", "upgrade")
    assert run("SELECT type FROM pragma_table_info('folder') WHERE name = 'name'") == [[("VARCHAR(50)",)]]
    assert run("SELECT * FROM folder", "SELECT * FROM note") == [[(1, "a", None), (2, "b", 1)], [(1, 1, 2)]]


def test_airflow_makes_its_tables(database: raylite.Database, tmp_path: Path) -> None:
    environment = joining() | {
        "AIRFLOW_HOME": str(tmp_path),
        "AIRFLOW__DATABASE__SQL_ALCHEMY_CONN": f"raylite:///{database.name}",
        "AIRFLOW__DATABASE__SQL_ALCHEMY_CONN_ASYNC": f"raylite+aio:///{database.name}",
    }
    for command in ("migrate", "check"):
        subprocess.run(
            [sys.executable, "-m", "airflow", "db", command], env=environment, check=True, timeout=200
        )
    tables = database.prepare("SELECT count(*) AS n FROM sqlite_schema WHERE type = 'table'").first("n")
    assert isinstance(tables, int)
    assert tables > 50
