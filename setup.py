"""Builds in a new folder. setuptools would otherwise package the modules that an older release left in `build/`."""

from tempfile import TemporaryDirectory

from setuptools import setup

with TemporaryDirectory() as folder:
    setup(options={"build": {"build_base": folder}})
