"""Starts Chromium."""

import os
import shutil

import pytest
from playwright.sync_api import Browser, Playwright


def launched(playwright: Playwright) -> Browser:
    found = shutil.which("chromium")
    if found is None:
        pytest.skip("there is no chromium on the path")
    arguments = ["--disable-background-networking", *(["--no-sandbox"] if os.geteuid() == 0 else [])]
    arguments.append("--host-resolver-rules=MAP * ~NOTFOUND, EXCLUDE 127.0.0.1")
    return playwright.chromium.launch(executable_path=found, args=arguments)
