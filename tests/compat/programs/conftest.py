"""The system and database of the cluster's tests, for programs that people run on SQLite."""

from __future__ import annotations

import os

from tests.cluster.conftest import database, system

__all__ = ["database", "system"]

# MLflow and dlt send telemetry by default. LangGraph sends traces if the developer's environment asks for them.
os.environ.update(
    DO_NOT_TRACK="true",
    LANGCHAIN_TRACING_V2="false",
    LANGSMITH_TRACING="false",
    MLFLOW_DISABLE_TELEMETRY="true",
    RUNTIME__DLTHUB_TELEMETRY="false",
)
