"""A headless Chromium for tests of HTML pages. It is never downloaded: without one, the test skips."""

from __future__ import annotations

import os
from pathlib import Path

from selenium import webdriver
from selenium.webdriver.chrome.options import Options
from selenium.webdriver.chrome.service import Service

from support.system import require_program

FLAGS = (
    "--headless=new", "--disable-gpu", "--disable-quic", "--no-first-run",
    "--disable-background-networking", "--disable-component-update", "--disable-sync",
)  # fmt: skip


def open_browser(profile: Path) -> webdriver.Chrome:
    """Start a browser that keeps its console log. Use it as a context manager."""
    options = Options()
    options.binary_location = require_program("chromium", "chromium-browser", "google-chrome")
    service = Service(require_program("chromedriver"))  # Given a path, Selenium does not run its download manager.
    as_root = ["--no-sandbox"] if os.geteuid() == 0 else []  # Chromium refuses to start its sandbox as root.
    for flag in (*FLAGS, *as_root, f"--user-data-dir={profile}"):
        options.add_argument(flag)
    options.set_capability("goog:loggingPrefs", {"browser": "ALL"})
    return webdriver.Chrome(options=options, service=service)
