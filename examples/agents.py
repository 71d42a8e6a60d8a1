"""Ray actors as agents. Each has its own database, searches its memories, and reacts to the others' writes.

Run `python examples/agents.py`. It combines four features:

- An agent follows the questions in every other agent's database with the change feed.
- It looks for an answer in its own memories with vector search.
- It writes the answer into the executor's database with `call`, in one round trip.
- The executor waits for all answers with a live query, and remembers the best one.
"""

from __future__ import annotations

import re
import threading
import zlib

import numpy as np
import ray

import raylite

DIMENSIONS = 256
RELEVANT_DISTANCE = 0.75
KNOWLEDGE = {
    "baker": ["Sourdough bread rises overnight in a cool kitchen.", "Butter for croissants must stay cold."],
    "gardener": ["Tomato plants need six hours of sun.", "Prune apple trees late in winter."],
    "sailor": ["Reef the sails before the storm arrives.", "A red sky in the morning warns of rain."],
}
QUESTIONS = {
    "baker": "When should I prune my apple trees?",
    "gardener": "What happens to the sails in a storm?",
    "sailor": "How long until sourdough bread rises?",
}
SCHEMA = """
    CREATE TABLE IF NOT EXISTS memories (text TEXT PRIMARY KEY, source TEXT, embedding BLOB);
    CREATE TABLE IF NOT EXISTS questions (id INTEGER PRIMARY KEY, text TEXT, replies INTEGER DEFAULT 0,
                                          answer TEXT, author TEXT, distance REAL);
    CREATE TABLE IF NOT EXISTS cursors (reader TEXT PRIMARY KEY, cursor TEXT, question INTEGER);
"""


def embed(text: str) -> np.ndarray:
    """Count the longer words by their hash. A real agent would call an embedding model here."""
    vector = np.zeros(DIMENSIONS, "float32")
    for word in re.findall(r"[a-z]{5,}", text.lower()):
        vector[zlib.crc32(word.encode()) % DIMENSIONS] += 1
    return vector


def reply(
    tx: raylite.Transaction, author: str, cursor: str, question: int, answer: str | None, distance: float
) -> None:
    """Count a reply, and keep it if it is the best so far. This runs on the node of the executor's primary.

    The author's position in the feed commits with the reply, so each agent replies once even if it restarts.
    """
    if tx.execute("SELECT 1 FROM cursors WHERE reader = ? AND question >= ?", (author, question)).rows:
        return
    tx.execute("REPLACE INTO cursors VALUES (?, ?, ?)", (author, cursor, question))
    count = "UPDATE questions SET replies = replies + 1 WHERE id = ? RETURNING distance"
    [(best,)] = tx.execute(count, (question,)).rows
    if answer is not None and (best is None or distance < float(best)):
        keep = "UPDATE questions SET answer = ?, author = ?, distance = ? WHERE id = ?"
        tx.execute(keep, (answer, author, distance, question))


@ray.remote(num_cpus=0)
class Agent:
    """An agent whose whole state is in its own database."""

    def __init__(self, name: str) -> None:
        self.name, self.peers = name, 0
        database = raylite.connect(f"agent-{name}", create=True, placement="shared")
        database.exec(SCHEMA)
        database.enable_changes("questions")
        database.create_vector_index("memories", "embedding", dimensions=DIMENSIONS)
        self.session = database.with_session("first-primary")

    def remember(self, texts: list[str], source: str) -> None:
        """Store texts with their embeddings."""
        rows = [(text, source, embed(text)) for text in texts]
        self.session.executemany("INSERT OR IGNORE INTO memories VALUES (?, ?, ?)", rows)

    def recall(self, text: str, *, first_hand: bool = False) -> tuple[str | None, float]:
        """Return the nearest memory, or None if none is relevant, and its distance."""
        where, params = ("source = ?", [self.name]) if first_hand else (None, [])
        for row in self.session.vector_search(
            "memories", "embedding", embed(text), k=1, where=where, params=params
        ):
            if row["distance"] < RELEVANT_DISTANCE:
                return row["text"], row["distance"]
        return None, RELEVANT_DISTANCE

    def listen(self, peers: list[str]) -> None:
        """Reply to the questions of other agents from now on, including any that were asked meanwhile."""
        self.peers = len(peers)
        for peer in peers:
            threading.Thread(target=self._reply_to, args=(peer,), daemon=True).start()

    def _reply_to(self, peer: str) -> None:
        database = raylite.connect(f"agent-{peer}")
        cursor = (
            database.prepare("SELECT cursor FROM cursors WHERE reader = ?").bind(self.name).first("cursor")
        )
        for change in database.changes(after=cursor):
            if change.op == "insert":
                answer, distance = self.recall(change.new["text"], first_hand=True)
                database.call(reply, self.name, change.cursor, change.new["id"], answer, distance)

    def ask(self, text: str) -> str:
        """Ask all other agents, wait for their replies, and remember the best answer."""
        question = self.session.execute("INSERT INTO questions (text) VALUES (?)", [text]).meta.last_row_id
        state = self.session.prepare("SELECT replies, answer, author FROM questions WHERE id = ?").bind(
            question
        )
        for [(replies, answer, author)] in state.watch(idle_timeout=120):
            if replies == self.peers and answer is not None:
                self.remember([answer], author)
                return f"{author}: {answer}"
            if replies == self.peers:
                return "Nobody knows."
        return "Not all agents replied in time."


def main() -> None:
    """Start the agents, and let all of them ask at once."""
    raylite.init()
    agents = {name: Agent.remote(name) for name in KNOWLEDGE}
    ray.get([agent.remember.remote(KNOWLEDGE[name], name) for name, agent in agents.items()])
    ray.get([agent.listen.remote([one for one in agents if one != name]) for name, agent in agents.items()])
    answers = ray.get([agent.ask.remote(QUESTIONS[name]) for name, agent in agents.items()])
    for name, answer in zip(agents, answers, strict=True):
        print(f"{name}: {QUESTIONS[name]}\n  {answer}")
    learned, _ = ray.get(agents["baker"].recall.remote("apple trees"))
    print(f"The baker now remembers: {learned}")


if __name__ == "__main__":
    main()
