"""Store Optuna's journal in raylite, so that workers on any node can add trials to the same study.

    pip install optuna
    python examples/optuna_journal.py

Run the program in several terminals at once. Optuna's relational storage also works, with
`storage="raylite:///studies"`.
"""

from __future__ import annotations

import json
from collections.abc import Iterator
from typing import Any

import optuna
from optuna.storages import JournalStorage
from optuna.storages.journal import BaseJournalBackend

import raylite

AT_ONCE = 10_000
"""The maximum number of records that one query fetches."""


class RayliteJournal(BaseJournalBackend):
    """An Optuna journal backend that stores records in a table. All workers see the records in the same order."""

    def __init__(self, name: str) -> None:
        self._database = raylite.connect(name, create=True)
        self._database.exec(
            "CREATE TABLE IF NOT EXISTS journal (n INTEGER PRIMARY KEY AUTOINCREMENT, log TEXT)"
        )
        self._session = self._database.with_session("always-primary")

    def read_logs(self, log_number_from: int) -> Iterator[dict[str, Any]]:
        """Yield the records from `log_number_from` onward. The first record has the number 0."""
        after = self._session.prepare(f"SELECT log FROM journal WHERE n > ? ORDER BY n LIMIT {AT_ONCE}")
        while found := after.bind(log_number_from).raw():
            for (log,) in found:
                yield json.loads(str(log))
            log_number_from += len(found)

    def append_logs(self, logs: list[dict[str, Any]]) -> None:
        """Append the records in order, in one transaction."""
        if logs:
            add = self._session.prepare("INSERT INTO journal (log) VALUES (?)")
            add.run_many([(json.dumps(one),) for one in logs])

    def __getstate__(self) -> str:
        return self._database.name

    def __setstate__(self, name: str) -> None:
        self.__init__(name)


def main() -> None:
    """Create or load the study, and run twenty more trials."""
    storage = JournalStorage(RayliteJournal("studies"))
    study = optuna.create_study(study_name="square", storage=storage, load_if_exists=True)
    study.optimize(lambda trial: trial.suggest_float("x", -9, 9) ** 2, n_trials=20)
    print(f"{len(study.trials)} trials, best value {study.best_value:.4f}")


if __name__ == "__main__":
    main()
