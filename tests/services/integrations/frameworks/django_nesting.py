"""Nests the ways in which code can run later or elsewhere, at random, and checks where each row landed.

test_django_tenants.py runs it in the example project, as `django_nesting.py FIRST_SEED COUNT`. Each construct gets a
`Place`, which says what a reader of the source would take for the tenant.
"""

import asyncio
import gc
import itertools
import random
import sys
from collections import Counter
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, aclosing, contextmanager, suppress
from typing import NamedTuple

import django
from asgiref.sync import async_to_sync, sync_to_async
from django.apps import apps
from django.core.management import BaseCommand, call_command, get_commands
from django.db import transaction
from django.http import StreamingHttpResponse
from django.middleware.gzip import GZipMiddleware
from django.test import RequestFactory

from raylite.django.tenants import NoTenant, TenantMiddleware, create_tenant, tenant

TENANTS = ("acme", "globex", "initech")
DEPTH = 3
NUMBERS = itertools.count()
CONSTRUCTS = []
construct = CONSTRUCTS.append


class Place(NamedTuple):
    tenant: str | None
    path: tuple[str, ...] = ()

    def at(self, label, name=None):
        return Place(name or self.tenant, (*self.path, label))


class Run:
    def __init__(self, seed):
        self.random = random.Random(seed)
        self.expected, self.errors, self.used = {}, [], Counter()
        self.is_collecting = False

    def name(self):
        return self.random.choice(TENANTS)

    def flip(self):
        return self.random.random() < 0.5

    def write(self, place):
        body = f"{next(NUMBERS)} {'/'.join(place.path)}"
        try:
            apps.get_model("notes.Note").objects.create(body=body)
        except NoTenant as error:
            self.used["refused"] += 1
            if place.tenant:
                self.errors.append(f"{body}: {error}")
        except Exception as error:  # noqa: BLE001 - Django and the collector would swallow it
            self.errors.append(f"{body}: {error!r}")
        else:
            self.expected[body] = place.tenant
        return body

    def __call__(self, place):
        if len(place.path) < DEPTH and (not place.path or self.flip()):
            chosen = self.random.choice(CONSTRUCTS)
            self.used[chosen.__name__] += 1
            chosen(self, place)
        self.write(place)

    def somewhere(self, step):
        """Call a function here, in another block, or in another thread's block."""
        match self.random.randrange(3):
            case 0:
                return step()
            case 1:
                with tenant(self.name()):
                    return step()
        with ThreadPoolExecutor(1) as pool:
            return pool.submit(in_block, self.name(), step).result()


def in_block(name, function, *arguments):
    with tenant(name):
        return function(*arguments)


def steps(run, place):
    try:
        yield b"a"
        run(place)
        yield b"b"
    finally:
        run(place)


def steps_in_block(run, place):
    with tenant(place.tenant):
        try:
            yield b"a"
            run(place)
            yield b"b"
        finally:
            run(place)


def delegating_steps_in_block(run, place):
    with tenant(place.tenant):
        yield from steps(run, place)


async def async_steps(run, place, block=None):
    with block or ExitStack():
        try:
            yield b"a"
            await sync_to_async(run)(place)
            yield b"b"
        finally:
            await sync_to_async(run)(place)


@construct
def block(run, place):
    in_block(name := run.name(), run, place.at("block", name))


@construct
def context_manager(run, place):
    @contextmanager
    def chosen(name):
        with tenant(name):
            yield

    with chosen(name := run.name()):
        run(place.at("context manager", name))


@construct
def decorated_function(run, place):
    tenant(name := run.name())(run)(place.at("decorated function", name))


@construct
def thread(run, place):
    with ThreadPoolExecutor(1) as pool:
        pool.submit(run.write, Place(None, (*place.path, "bare thread"))).result()
        pool.submit(in_block, name := run.name(), run, place.at("thread", name)).result()


def consume(run, place, held):
    """Advance the generator in the list, and end it in one of four ways."""
    for _ in range(run.random.randint(1, 2)):
        run.somewhere(lambda: next(held[0]))
        run(place)
    match run.random.randrange(3 if run.is_collecting else 4):  # a collection inside another does nothing
        case 0:
            run.somewhere(lambda: [*held[0]])
        case 1:
            run.somewhere(held[0].close)
        case 2:
            run.somewhere(held.clear)
        case 3:
            cycle = [held.pop()]
            cycle.append(cycle)
            del cycle
            run.is_collecting = True
            run.somewhere(gc.collect)
            run.is_collecting = False


@construct
def generator(run, place):
    content = run.random.choice((steps_in_block, delegating_steps_in_block))
    try:
        next(content(run, place.at("refused generator", run.name())))
    except NoTenant:
        decorated = tenant(run.random.choice((None, run.name())))(content)
        consume(run, place.at("consumer"), [decorated(run, place.at("generator", run.name()))])
    else:
        run.errors.append("a generator has opened a block")


@construct
def zipped_generators(run, place):
    both = [tenant(None)(steps_in_block)(run, place.at("zip", run.name())) for _ in range(2)]
    for _ in itertools.zip_longest(*both):
        run(place.at("zip's consumer"))


@construct
def decorated_generator(run, place):
    decorated = tenant(name := run.name())(steps)
    consume(run, place.at("consumer"), [decorated(run, place.at("decorated generator", name))])


@construct
def coroutines(run, place):
    async def work(inside):
        await asyncio.sleep(0)
        await sync_to_async(run.write)(inside)

    async def main():
        first, second = run.name(), run.name()
        await asyncio.gather(
            tenant(first)(work)(place.at("decorated coroutine", first)),
            tenant(second)(lambda: work(place.at("returned coroutine", second)))(),
            work(place.at("task")),
        )
        with tenant(first):
            later = asyncio.create_task(work(place.at("task of an ended block", first)))
        await later
        await sync_to_async(run)(place.at("sync_to_async"))

    async_to_sync(main)()


@construct
def async_generator(run, place):
    async def main():
        name, has_block = run.name(), run.flip()
        inside = place.at("async generator", name)
        if has_block:
            with suppress(NoTenant):
                await anext(async_steps(run, inside, tenant(name)))
                run.errors.append("an async generator has opened a block")
        parts = tenant(None if has_block else name)(async_steps)(
            run, inside, tenant(name) if has_block else None
        )

        async def advance():
            await anext(parts)

        async with aclosing(parts):
            await advance()
            await sync_to_async(run)(place.at("async consumer"))
            with tenant(run.name()):
                await (advance() if run.flip() else asyncio.create_task(advance()))

    async_to_sync(main)()


def respond(run, name, content):
    request = RequestFactory(HTTP_HOST=f"{name}.localhost", HTTP_ACCEPT_ENCODING="gzip").get("/")

    def view(_):
        return StreamingHttpResponse(content)

    return TenantMiddleware(GZipMiddleware(view) if run.flip() else view)(request)


@construct
def stream(run, place):
    name = run.name()
    content = run.random.choice((steps, steps_in_block, delegating_steps_in_block))
    response = respond(run, name, content(run, place.at("stream", name if content is steps else run.name())))
    parts = iter(response)
    for _ in range(run.random.randint(1, 5)):
        run.somewhere(lambda: next(parts, None))
        run(place.at("server"))
    run.somewhere(response.close)


@construct
def async_stream(run, place):
    name, inner = run.name(), run.name()
    has_block = run.flip()
    inside = place.at("async stream", inner if has_block else name)
    request = RequestFactory(HTTP_HOST=f"{name}.localhost").get("/")

    async def view(_):
        return StreamingHttpResponse(async_steps(run, inside, tenant(inner) if has_block else None))

    async def serve():
        response = await TenantMiddleware(view)(request)
        async with aclosing(response.streaming_content) as parts:
            for _ in range(run.random.randint(1, 3)):
                await anext(parts, None)
                await sync_to_async(run)(place.at("async server"))
            await sync_to_async(response.close)()

    async_to_sync(serve)()


@construct
def commit_callback(run, place):
    owner, caller, fails = run.name(), run.name(), run.flip()
    ran = []
    with tenant(owner), suppress(KeyError), transaction.atomic():
        body = run.write(place.at("transaction", owner))
        with tenant(caller):
            transaction.on_commit(lambda: ran.append(run(place.at("on_commit", caller))))
        run.errors += ["a callback ran before the commit"] * len(ran)
        if fails:
            run.expected.pop(body, None)
            raise KeyError
    if len(ran) == fails:
        run.errors.append(f"{body}: {len(ran)} callbacks ran")


@construct
def command(run, place):
    class Command(BaseCommand):
        def handle(self, **_):
            (run.write if is_atomic else run)(place.at("with_tenant", name))

    name, is_atomic = run.name(), run.flip()
    get_commands()["nested"] = Command()
    if is_atomic:
        with tenant(name), transaction.atomic():
            run.write(place.at("before with_tenant", name))
            call_command("with_tenant", name, "nested")
    else:
        call_command("with_tenant", name, "nested")


def main(first, count):
    django.setup()
    call_command("migrate", verbosity=0)
    databases = {name: create_tenant(name) for name in TENANTS}
    gc.freeze()
    gc.disable()  # the seed decides when a generator is collected
    used = Counter()
    for seed in range(first, first + count):
        run = Run(seed)
        with tenant(name := run.name()):
            CONSTRUCTS[seed % len(CONSTRUCTS)](run, Place(name))
            run(Place(name))
        found = {
            body: name
            for name, database in databases.items()
            for (body,) in database.execute("DELETE FROM notes_note RETURNING body").rows
        }
        wrong = sorted({*found.items()} ^ {*run.expected.items()}, key=str)
        assert (wrong, run.errors) == ([], []), f"seed {seed}: {wrong[:4]} {run.errors[:2]}"
        used += run.used + Counter(rows=len(found))
    print(dict(used))


if __name__ == "__main__":
    main(*map(int, sys.argv[1:]))
