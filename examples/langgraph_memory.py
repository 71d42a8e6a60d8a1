"""Store LangGraph checkpoints in raylite, so that any process in the cluster can resume a LangGraph thread.

    pip install langgraph langgraph-checkpoint-sqlite
    python examples/langgraph_memory.py

Run the program several times. Each run resumes from the last checkpoint and increments a counter.
"""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator
from typing import Any, TypedDict

from langgraph.checkpoint.sqlite import SqliteSaver
from langgraph.graph import END, START, StateGraph

import raylite
from raylite import dbapi


class RayliteSaver(SqliteSaver):
    """LangGraph's SQLite checkpointer, backed by the named raylite database."""

    def __init__(self, name: str) -> None:
        super().__init__(dbapi.connect(name, create=True))

    async def aget_tuple(self, config: Any) -> Any:
        """Run `get_tuple` in a worker thread."""
        return await asyncio.to_thread(self.get_tuple, config)

    async def alist(self, config: Any, **options: Any) -> AsyncIterator[Any]:
        """Run `list` in a worker thread."""
        for one in await asyncio.to_thread(lambda: list(self.list(config, **options))):
            yield one

    async def aput(self, *arguments: Any) -> Any:
        """Run `put` in a worker thread."""
        return await asyncio.to_thread(self.put, *arguments)

    async def aput_writes(self, *arguments: Any, **options: Any) -> None:
        """Run `put_writes` in a worker thread."""
        await asyncio.to_thread(self.put_writes, *arguments, **options)

    async def adelete_thread(self, thread_id: str) -> None:
        """Run `delete_thread` in a worker thread."""
        await asyncio.to_thread(self.delete_thread, thread_id)


class State(TypedDict):
    """The graph's state, which is saved in each checkpoint."""

    visits: int


def main() -> None:
    """Print how many times this program has run."""
    graph = StateGraph(State)
    graph.add_node("visit", lambda state: {"visits": state["visits"] + 1})
    graph.add_edge(START, "visit")
    graph.add_edge("visit", END)
    saver = RayliteSaver("memory")
    thread: Any = {"configurable": {"thread_id": "one"}}
    before = saver.get_tuple(thread)
    state = before.checkpoint["channel_values"] if before else {"visits": 0}
    print(graph.compile(checkpointer=saver).invoke(state, thread))


if __name__ == "__main__":
    main()
    raylite.shutdown()
