"""Write the pickles that a release's programs could have stored: `python write_pickles.py OUTPUT`. See `add.py`.

`OUTPUT/features.tar.xz` must exist. The handles refer to the system in that fixture, so that a test can use them.
"""

import base64
import json
import lzma
import pickle
import subprocess
import sys
import tempfile
from importlib import import_module
from pathlib import Path

import msgspec
from msgspec import inspect as types

import raylite

PUBLIC_MODULES = ("raylite", "raylite.dbapi", "raylite.http", "raylite.serve")
SELECT = "SELECT id, v FROM t ORDER BY id"


def public_names():
    """Return every public class and function. A pickle refers to one by its module and name."""
    found = {
        f"{module}.{name}": getattr(import_module(module), name)
        for module in PUBLIC_MODULES
        for name in import_module(module).__all__
    }
    return {
        name: value
        for name, value in found.items()
        if callable(value) and getattr(value, "__module__", "").startswith("raylite")
    }


def sample(kind):
    """Return a value of a type, in which no collection is empty and no optional field is None."""
    match kind:
        case types.StructType():
            return kind.cls(**{field.name: sample(field.type) for field in kind.fields})
        case types.NamedTupleType():
            return kind.cls(*(sample(field.type) for field in kind.fields))
        case types.UnionType():
            return sample(next(one for one in kind.types if not isinstance(one, types.NoneType)))
        case types.EnumType():
            return next(iter(kind.cls))
        case types.LiteralType():
            return kind.values[0]
        case types.DictType():
            return {sample(kind.key_type): sample(kind.value_type)}
        case types.TupleType():
            return tuple(map(sample, kind.item_types))
        case types.ListType():
            return [sample(kind.item_type)]
        case types.CollectionType():
            return (sample(kind.item_type),)
        case _:
            scalars = {types.BoolType: True, types.IntType: 7, types.FloatType: 0.5, types.BytesType: b"\xff"}
            return scalars.get(type(kind), "text")


def values(shop):
    """Return a value of each public class that holds data."""
    with shop.prepare(SELECT).watch() as live:
        found = {"LiveResult": next(live)}
    found |= {
        "Result": shop.execute(SELECT),
        "Record": shop.execute(SELECT)[0],
        "Change": next(shop.changes()),
        "Config": raylite.Config(query_seconds=7.0),
    }
    for name in raylite.__all__:
        kind = getattr(raylite, name)
        if name not in found and isinstance(kind, type) and issubclass(kind, msgspec.Struct):
            found[name] = sample(types.type_info(kind))
    return found


def errors(shop):
    found = {"OutcomeUnknown": raylite.OutcomeUnknown("shop", "no response")}
    try:
        shop.execute("INSERT INTO t VALUES (1, 1)")
    except raylite.ConstraintError as error:
        found["ConstraintError"] = error
    return found


def handles(shop, bookmark):
    """Return a handle of each kind. The session has a write whose outcome it does not know."""
    from raylite.policies.query import Mode, Query

    session = shop.with_session()
    session.execute(SELECT)
    lost = Query(shop.inner.asker.database_id, Mode.RUN, (), "", 1.0, key=b"k" * 16, since=session.bookmark)
    session._inner.asker.doubts[lost.key] = lost
    return {
        "Database": shop,
        "AsyncDatabase": shop.inner,
        "Session": session,
        "Statement": shop.prepare("SELECT v FROM t WHERE id = ?").bind(2),
        "Past": shop.at(bookmark),
    }


def call_result(shop):
    """Return the pickle that the primary stores as the outcome of a call, exactly as the client receives it."""
    received, loads = [], pickle.loads
    pickle.loads = lambda data: received.append(data) or loads(data)
    try:
        shop.call(lambda tx, sql: (tx.execute(sql), tx.execute(sql)[0]), SELECT)
    finally:
        pickle.loads = loads
    return received[-1]


def main(output):
    def encoded(value):
        return base64.b64encode(pickle.dumps(value)).decode()

    with tempfile.TemporaryDirectory() as folder:
        subprocess.run(["tar", "-xf", output / "features.tar.xz", "-C", folder], check=True)
        bookmark = json.loads(Path(folder, "expected.json").read_text())["bookmark"]
        with raylite.local(folder):
            shop = raylite.connect("shop")
            pickles = {
                "names": {name: encoded(value) for name, value in public_names().items()},
                "values": {name: [encoded(one), fields_of(one)] for name, one in values(shop).items()},
                "errors": {name: [encoded(one), one.args] for name, one in errors(shop).items()},
                "handles": {name: encoded(one) for name, one in handles(shop, bookmark).items()},
                "call": base64.b64encode(call_result(shop)).decode(),
            }
    (output / "pickles.json.xz").write_bytes(lzma.compress(json.dumps(pickles).encode()))


def fields_of(value):
    return msgspec.json.decode(msgspec.json.encode(tuple(value) if isinstance(value, tuple) else value))


if __name__ == "__main__" and hasattr(raylite.Database, "create_vector_index"):
    main(Path(sys.argv[1]).absolute())
