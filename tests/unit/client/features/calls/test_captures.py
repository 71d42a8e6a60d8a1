"""The cache of pickled functions notices every change to what a function has captured."""

from __future__ import annotations

import json
import pickle
from functools import partial

import pytest

from raylite.client.features.calls import request
from raylite.client.features.calls.request import RemoteFunctionCall

RATES = {"fee": [1]}


class Refused(Exception):
    code = 1


def fee():
    return RATES["fee"][0]


def price(tx, extra=0):
    if extra < 0:
        raise Refused
    return json.dumps([fee() + extra, Refused.code])


def sent(function):
    return RemoteFunctionCall(function, ())._pickled.pickle_bytes


def test_unchanged_function_is_pickled_once(monkeypatch):
    first = sent(price)
    monkeypatch.setattr(request, "pickle_function_or_arguments", None)
    assert sent(price) is first


@pytest.mark.parametrize(
    "change",
    [
        lambda patch: patch.setitem(globals(), "RATES", {"fee": [2]}),
        lambda patch: patch.setitem(RATES, "fee", [2]),
        lambda patch: patch.setitem(RATES, "fee", [1.0]),
        lambda patch: patch.setitem(globals(), "fee", lambda: 2),
        lambda patch: patch.setattr(price, "__defaults__", (1,)),
        lambda patch: patch.setattr(Refused, "code", 2),
    ],
    ids=["global", "item", "equal item", "helper", "default", "class attribute"],
)
def test_changed_function_is_pickled_again(change, monkeypatch):
    before = sent(price)
    change(monkeypatch)
    assert sent(price) != before


def test_functions_with_the_same_code_keep_their_own_values():
    def adder(number):
        return lambda tx: number

    def scaled(tx, number):
        return number

    functions = [adder(1), adder(2), adder([3]), partial(scaled, number=4), partial(scaled, number=5)]
    assert [pickle.loads(sent(one))(None) for one in functions] == [1, 2, [3], 4, 5]


def test_object_of_an_unknown_type_is_pickled_for_each_call():
    data = bytearray(b"a")

    def function(tx):
        return data

    sent(function)
    data[0] = ord("b")
    assert pickle.loads(sent(function))(None) == b"b"
