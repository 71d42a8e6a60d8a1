"""`raylite.write_dataset` with real Ray Data tasks whose workers are killed."""

import os
import random
import signal

import pytest

import raylite

TASKS, ROWS = 2, 3000


@pytest.mark.filterwarnings("ignore")  # Ray Data's own
def test_write_dataset_with_workers_killed_writes_every_row_once(database, tmp_path, monkeypatch):
    import ray.data

    from raylite.integrations.ray_data import datasink

    class DyingSink(datasink.StagingTableDatasink):
        """Each task's first worker is killed after it has staged all its rows, or half of them."""

        def write(self, blocks, ctx):
            shuffled = [one.take(random.sample(range(len(one)), len(one))) for one in blocks]
            marker = tmp_path / f"killed-{ctx.task_idx}"
            if marker.exists():
                return super().write(shuffled, ctx)
            super().write([one.slice(0, len(one) // (1 + ctx.task_idx % 2)) for one in shuffled], ctx)
            marker.touch()
            return os.kill(os.getpid(), signal.SIGKILL)

    write_datasink = ray.data.Dataset.write_datasink

    def write_with_dying_workers(dataset, sink, **options):
        sink.__class__ = DyingSink
        write_datasink(dataset, sink, **options)

    monkeypatch.setattr(ray.data.Dataset, "write_datasink", write_with_dying_workers)
    dataset = ray.data.range(ROWS, override_num_blocks=TASKS)
    loaded = raylite.write_dataset(dataset, database.name, "numbers", ray_remote_args={"num_cpus": 0.1})

    assert list(tmp_path.glob("killed-*"))
    assert (loaded.rows, loaded.columns) == (ROWS, {"id": "INTEGER"})
    session = database.with_session(loaded.bookmark)
    assert session.prepare("SELECT id FROM numbers ORDER BY id").raw() == [[n] for n in range(ROWS)]
    assert session.prepare("SELECT name FROM sqlite_schema ORDER BY name").raw() == [["numbers"], ["t"]]
