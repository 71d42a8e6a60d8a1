"""Runs code in a block although it runs later: generators, coroutines and the contents of responses."""

from __future__ import annotations

import inspect
import sys
from collections.abc import AsyncGenerator, AsyncIterator, Awaitable, Callable, Generator, Iterator
from contextlib import AbstractAsyncContextManager, AbstractContextManager, ExitStack, nullcontext
from functools import partial, wraps
from types import AsyncGeneratorType, GeneratorType
from typing import Any, Final, Generic, TypeVar, cast

from asgiref.sync import async_to_sync, iscoroutinefunction
from django.http import StreamingHttpResponse
from django.template.response import SimpleTemplateResponse

from raylite.integrations.django_tenants.blocks import Block, Scope, leaking_generator, open_blocks
from raylite.integrations.django_tenants.visit import NoTenant

_T = TypeVar("_T")
_Function = TypeVar("_Function", bound=Callable[..., Any])
_NewBlock = Callable[[], AbstractContextManager[Any]]

_unfinished: Final[set[object]] = set()
"""Keeps wrapped generators from the collector, which could close one before its wrapper and so outside its block."""


class BlockOrDecorator(Generic[_T]):
    """A context manager with the given value. As a decorator, it covers a function's body whenever that runs."""

    def __init__(self, new_block: _NewBlock, value: _T) -> None:
        self._new_block = new_block
        self._value = value
        self._block: AbstractContextManager[Any] | None = None

    def __enter__(self) -> _T:
        if self._block is not None:
            raise RuntimeError("A tenant's block can be entered only once. Create another one.")
        if generator := leaking_generator():
            raise NoTenant(
                f"The generator {generator} cannot open a tenant's block, which would reach its consumer at a "
                "`yield`. Nothing was run. Decorate the generator with @tenant(NAME) or @tenant(None), or move the "
                "`with` statement into a function."
            )
        self._block = self._new_block()
        self._block.__enter__()
        return self._value

    def __exit__(self, *error: Any) -> None:
        assert self._block is not None
        self._block.__exit__(*error)

    def __call__(self, function: _Function) -> _Function:
        if isinstance(function, type):
            raise TypeError(
                f"A tenant cannot be chosen for the class {function.__name__}. Decorate its methods."
            )
        new_block = self._new_block

        @wraps(function)
        async def call_async(*arguments: Any, **options: Any) -> Any:
            with new_block():
                return _cover(await function(*arguments, **options), new_block)

        @wraps(function)
        def call(*arguments: Any, **options: Any) -> Any:
            with new_block():
                result = function(*arguments, **options)
            if isinstance(result, AbstractContextManager | AbstractAsyncContextManager) and _yields(function):
                raise TypeError(
                    "Put the tenant's decorator below @contextmanager, or use a block in the function."
                )
            return _cover(result, new_block)

        return cast("_Function", call_async if iscoroutinefunction(function) else call)


def _yields(function: Callable[..., Any]) -> bool:
    function = inspect.unwrap(function)
    return inspect.isgeneratorfunction(function) or inspect.isasyncgenfunction(function)


def _cover(result: Any, new_block: _NewBlock) -> Any:
    """Cover the part of a function's work that its result has yet to do."""
    if inspect.isgenerator(result):
        return _steps(result, new_block)
    if inspect.isasyncgen(result):
        return _async_steps(result, new_block)
    if inspect.iscoroutine(result):
        return _await(result, new_block)
    if isinstance(result, SimpleTemplateResponse) and not result.is_rendered:
        vars(result)["render"] = partial(
            _render, result, result.render, len(cast("Any", result)._post_render_callbacks), new_block
        )
    return result


async def _await(coroutine: Awaitable[Any], new_block: _NewBlock) -> Any:
    with new_block():
        return _cover(await coroutine, new_block)


def _render(response: Any, render: Callable[[], Any], own_callbacks: int, new_block: _NewBlock) -> Any:
    """Render in the block. Callbacks that the caller has added since, as `cache_page` does, run outside it."""
    vars(response).pop("render", None)  # it would not pickle
    callbacks = response._post_render_callbacks[own_callbacks:]
    del response._post_render_callbacks[own_callbacks:]
    with new_block():
        result = render()
    for callback in callbacks:
        result = callback(result) or result
    return result


def bind_streams() -> None:
    """Make a streamed response produce and close its content in the tenant in which it was given that content.

    A middleware could not do this, because an inner one, such as gzip's, hides the view's generator.
    """
    set_content = StreamingHttpResponse._set_streaming_content  # type: ignore[attr-defined]  # its stubs lack it

    def set_covered_content(response: Any, content: Any) -> None:
        blocks = open_blocks.get()
        new_block: _NewBlock = partial(Block, blocks[0].visit) if blocks else nullcontext
        closers = response._resource_closers
        count = len(closers)
        set_content(response, content)
        if response.is_async:
            response._iterator = _async_steps(_as_async_generator(response._iterator), new_block)
            close = partial(_close_async, response._iterator)
        else:
            response._iterator = _steps(_as_generator(response._iterator), new_block)
            close = response._iterator.close
        closers[count:] = [close, *map(BlockOrDecorator(new_block, None), closers[count:])]

    StreamingHttpResponse._set_streaming_content = set_covered_content  # type: ignore[attr-defined]


def _close_async(parts: Any) -> None:
    """Django leaves an unfinished async generator to the collector, when the request's thread is gone."""

    async def close() -> None:
        await parts.aclose()

    if parts.ag_frame is not None:
        async_to_sync(close)()


def _as_generator(parts: Iterator[_T]) -> Any:
    return parts if isinstance(parts, GeneratorType) else (one for one in parts)


def _as_async_generator(parts: AsyncIterator[_T]) -> Any:
    return parts if isinstance(parts, AsyncGeneratorType) else (one async for one in parts)


def _steps(generator: GeneratorType[_T, Any, Any], new_block: _NewBlock) -> Generator[_T, Any, Any]:
    scope, blocks = Scope(generator.gi_frame), ExitStack()
    with scope:
        blocks.enter_context(new_block())
    resume: Callable[[Any], _T] = generator.send
    value: Any = None
    _unfinished.add(generator)
    try:
        while True:
            try:
                with scope:
                    item = resume(value)
            except StopIteration as stop:
                return stop.value
            try:
                resume, value = generator.send, (yield item)
            except BaseException as error:  # noqa: BLE001 - the generator gets it, also GeneratorExit
                resume, value = generator.throw, error
    finally:
        value = None
        _unfinished.discard(generator)
        with scope:
            blocks.close()


async def _async_steps(
    generator: AsyncGeneratorType[_T, Any], new_block: _NewBlock
) -> AsyncGenerator[_T, Any]:
    scope, blocks = Scope(generator.ag_frame), ExitStack()
    with scope:
        blocks.enter_context(new_block())
    # The event loop must finalize only this wrapper, or it could close the generator outside the block.
    hooks = sys.get_asyncgen_hooks()
    sys.set_asyncgen_hooks(None, lambda _: None)
    step = generator.asend(None)
    sys.set_asyncgen_hooks(*hooks)
    try:
        while True:
            try:
                with scope:
                    item = await step
            except StopAsyncIteration:
                return
            try:
                step = generator.asend((yield item))
            except BaseException as error:  # noqa: BLE001 - the generator gets it, also GeneratorExit
                step = generator.athrow(error)
    finally:
        with scope:
            blocks.close()
