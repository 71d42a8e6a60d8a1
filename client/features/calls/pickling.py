"""Pickles functions and arguments for the primary's node, and results and exceptions for the way back."""

from __future__ import annotations

import io
import pickle
import threading
import uuid
from collections.abc import Callable
from functools import lru_cache
from types import BuiltinMethodType, CodeType, FunctionType, MethodType, ModuleType
from typing import Any, Final, TypeVar
from weakref import WeakKeyDictionary, WeakValueDictionary

import cloudpickle

from raylite.client.features.calls.ownership import defining_module, is_user_module
from raylite.protocol.errors import NotAllowed
from raylite.protocol.features.calls import NESTED_CONNECTION_ERROR_ARGS
from raylite.router.query.router import Router

TYPES_NOT_NEEDING_CLOUDPICKLE: Final = frozenset((type(None), bool, int, float, str, bytes))
"""The types of the values that the standard `pickle` module handles, without cloudpickle."""
_LRU_CACHE_WRAPPER_TYPE: Final = type(lru_cache(len))
_cloudpickle_registry_lock: Final = threading.Lock()
_uuid_by_pickled_class: Final[WeakKeyDictionary[type, str]] = WeakKeyDictionary()
_pickled_class_by_uuid: Final[WeakValueDictionary[str, type]] = WeakValueDictionary()
_uuid_by_unpickled_class: Final[WeakKeyDictionary[type, str]] = WeakKeyDictionary()
_initial_attribute_names_by_class: Final[WeakKeyDictionary[type, frozenset[str]]] = WeakKeyDictionary()
"""The names of the attributes that each unpickled class had before its pickled attributes were set."""


def pickle_function_or_arguments(value: object, *, with_own_code: bool) -> bytes:
    """Pickle the function or the arguments of a `Database.call`.

    With `with_own_code`, functions and classes from the user's own modules are pickled by value instead of
    by name. Raise `NotAllowed` if the pickle would include a database handle.
    """
    file = io.BytesIO()
    _RequestPickler(file, with_own_code).dump(value)
    return file.getvalue()


def pickle_result_or_exception(value: object) -> bytes:
    """Pickle a function's result or exception."""
    if type(value) in TYPES_NOT_NEEDING_CLOUDPICKLE:
        return pickle.dumps(value)
    file = io.BytesIO()
    _ResponsePickler(file).dump(value)
    return file.getvalue()


class _RequestPickler(cloudpickle.Pickler):
    def __init__(self, file: io.BytesIO, with_own_code: bool) -> None:
        super().__init__(file)
        self._by_value = with_own_code

    def reducer_override(self, value: Any) -> Any:
        if isinstance(value, Router):
            raise NotAllowed(*NESTED_CONNECTION_ERROR_ARGS)
        if isinstance(value, MethodType | BuiltinMethodType):
            return _pickle_exported_method_by_name(value)
        if isinstance(value, CodeType):  # since 3.1.3, cloudpickle drops the file name that tracebacks need
            return _rebuild_code, (value.co_filename, *self.dispatch_table[CodeType](value))
        if not isinstance(value, FunctionType | type | ModuleType | TypeVar | _LRU_CACHE_WRAPPER_TYPE):
            return NotImplemented
        module = value if isinstance(value, ModuleType) else defining_module(value)
        if module is None or not (self._by_value and is_user_module(module)):
            reduced = super().reducer_override(value)
        elif isinstance(value, _LRU_CACHE_WRAPPER_TYPE):
            parameters = value.cache_parameters()
            return _rebuild_lru_cache, (value.__wrapped__, parameters["maxsize"], parameters["typed"])
        else:
            reduced = self._reduce_by_value(value, module)
        if isinstance(value, type) and isinstance(reduced, tuple) and len(reduced) > 2:
            # A class with its content.
            token = _uuid_by_pickled_class.setdefault(value, uuid.uuid4().hex)
            _pickled_class_by_uuid[token] = value
            return _rebuild_unpickled_class, (token, *reduced[:2]), *reduced[2:]
        return reduced

    def _reduce_by_value(self, value: Any, module: ModuleType) -> Any:
        # cloudpickle's registry applies to the whole process, so the module is in it only for this one decision.
        with _cloudpickle_registry_lock:
            is_registered = module.__name__ in cloudpickle.list_registry_pickle_by_value()
            if not is_registered:
                cloudpickle.register_pickle_by_value(module)
            try:
                reduce = self.dispatch_table.get(type(value)) or super().reducer_override
                return reduce(value)
            finally:
                if not is_registered:
                    cloudpickle.unregister_pickle_by_value(module)


class _ResponsePickler(cloudpickle.Pickler):
    def reducer_override(self, value: Any) -> Any:
        # By value, loading would overwrite the methods of the caller's class with copies that have other globals.
        if isinstance(value, type) and (token := _uuid_by_unpickled_class.get(value)) is not None:
            return _find_original_class_by_uuid, (token,)
        if isinstance(value, BaseException):
            kind = type(value)
            # By default, loading calls `__init__` with the message, which few constructors expect.
            if kind.__reduce__ is BaseException.__reduce__ and isinstance(kind.__init__, FunctionType):
                return _rebuild_exception, (kind, value.args), vars(value)
        return super().reducer_override(value)


def _pickle_exported_method_by_name(method: Any) -> Any:
    """Pickle a bound method by name if an installed module exports it as a function, such as `random.randint`.

    Pickling by value would copy the caller's random generator, and so give the same numbers in every call.
    """
    owner = method.__self__
    name = getattr(method, "__name__", "")
    module = None if isinstance(owner, ModuleType) else defining_module(type(owner))
    if module is not None and vars(module).get(name) is method and not is_user_module(module):
        return getattr, (module, name)
    return NotImplemented


def _rebuild_code(file: str, create: Callable[..., CodeType], arguments: tuple[object, ...]) -> CodeType:
    return create(*arguments).replace(co_filename=file)


def _rebuild_unpickled_class(token: str, create: Callable[..., type], arguments: tuple[object, ...]) -> type:
    created = create(*arguments)
    # cloudpickle returns the class of an earlier call if that still exists, with whatever the call added to it.
    for name in vars(created).keys() - _initial_attribute_names_by_class.setdefault(
        created, frozenset(vars(created))
    ):
        type.__delattr__(created, name)
    _uuid_by_unpickled_class[created] = token
    return created


def _find_original_class_by_uuid(token: str) -> type:
    return _pickled_class_by_uuid[token]


def _rebuild_exception(kind: type[BaseException], arguments: tuple[object, ...]) -> BaseException:
    return BaseException.__new__(kind, *arguments)


def _rebuild_lru_cache(function: Callable[..., object], size: int | None, typed: bool) -> object:
    return lru_cache(size, typed)(function)
