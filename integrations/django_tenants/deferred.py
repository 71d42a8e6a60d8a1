"""Runs code in a block although it runs later: generators, coroutines and the contents of responses."""

from __future__ import annotations

import inspect
import sys
from collections.abc import AsyncGenerator, AsyncIterator, Awaitable, Callable, Generator, Iterator
from contextlib import AbstractAsyncContextManager, AbstractContextManager, ExitStack
from functools import partial, wraps
from types import GeneratorType
from typing import Any, Generic, TypeVar, cast

from asgiref.sync import async_to_sync, iscoroutinefunction
from django.http import StreamingHttpResponse
from django.template.response import SimpleTemplateResponse

from raylite.integrations.django_tenants.blocks import Block, Scope, surroundings

_T = TypeVar("_T")
_Function = TypeVar("_Function", bound=Callable[..., Any])
_NewBlock = Callable[[], AbstractContextManager[Any]]


class BlockOrDecorator(Generic[_T]):
    """A context manager with the given value. As a decorator, it covers a function's body whenever that runs."""

    def __init__(self, new_block: _NewBlock, value: _T) -> None:
        self._new_block = new_block
        self._value = value
        self._block: AbstractContextManager[Any] | None = None

    def __enter__(self) -> _T:
        if self._block is not None:
            raise RuntimeError("A tenant's block can be entered only once. Create another one.")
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
        return _steps(result, new_block, Scope())
    if inspect.isasyncgen(result):
        return _async_steps(result, new_block, Scope())
    if inspect.iscoroutine(result):
        return _await(result, new_block)
    if isinstance(result, StreamingHttpResponse):
        cover_stream(result, new_block)
    elif isinstance(result, SimpleTemplateResponse) and not result.is_rendered:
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


def cover_stream(response: Any, new_block: _NewBlock) -> None:
    """Produce and close a streamed response's content in a block. The server's code between the parts is outside it."""
    if getattr(response, "file_to_stream", None) is not None:
        return
    scope = Scope()

    def close(closer: Callable[[], object]) -> None:
        with new_block(), scope:
            closer()

    response._resource_closers[:] = [partial(close, one) for one in response._resource_closers]
    # `streaming_content` would hide the generator behind a wrapper that does not close it.
    if not response.is_async:
        response.streaming_content = _steps(_as_generator(response._iterator), new_block, scope)
        return
    parts = response.streaming_content = _async_steps(
        _as_async_generator(response._iterator), new_block, scope
    )

    async def close_async() -> None:
        await parts.aclose()

    # Django leaves an unfinished async generator to the collector, when the request's thread is gone.
    response._resource_closers.append(lambda: cast("Any", parts).ag_frame and async_to_sync(close_async)())


def _as_generator(parts: Iterator[_T]) -> Generator[_T, Any, Any]:
    return parts if isinstance(parts, GeneratorType) else (one for one in parts)


def _as_async_generator(parts: AsyncIterator[_T]) -> AsyncGenerator[_T, Any]:
    return parts if isinstance(parts, AsyncGenerator) else (one async for one in parts)


def _begin(blocks: ExitStack, new_block: _NewBlock, scope: Scope, generator: object) -> None:
    with scope:
        blocks.enter_context(new_block())
        if isinstance(generator, GeneratorType) and generator.gi_frame is not None:
            # In a reference cycle, the collector can close the generator before its wrapper.
            blocks.enter_context(Block(surroundings().blocks[0].visit, generator.gi_frame))


def _steps(generator: Generator[_T, Any, Any], new_block: _NewBlock, scope: Scope) -> Generator[_T, Any, Any]:
    blocks = ExitStack()
    _begin(blocks, new_block, scope, generator)
    resume: Callable[[Any], _T] = generator.send
    value: Any = None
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
        with scope:
            blocks.close()


async def _async_steps(
    generator: AsyncGenerator[_T, Any], new_block: _NewBlock, scope: Scope
) -> AsyncGenerator[_T, Any]:
    blocks = ExitStack()
    _begin(blocks, new_block, scope, generator)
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
