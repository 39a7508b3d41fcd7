"""The HTTP server ignores the headers Host and Origin."""

import pytest

from paramserver.http import HttpServer

NAME = "any_host_is_served"
HAZARD = "61: a web page reads predictions through DNS rebinding"
CAUGHT_BY = ["tests/unit/serving/test_serving_http.py::test_requests_from_other_web_sites_are_rejected"]


def install(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(HttpServer, "_foreign", lambda *_: "")
