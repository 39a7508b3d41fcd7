"""Installs a mutation in a server subprocess. Python imports this module at startup.

Put this directory and the repository root on PYTHONPATH, and set PARAMSERVER_TEST_MUTATION=NAME. The effect is the same
as `--mutation` in a pytest process.
"""

import importlib
import os

NAME = "PARAMSERVER_TEST_MUTATION"
if NAME in os.environ:
    import pytest

    importlib.import_module(f"tests.mutations.mutation_{os.environ[NAME]}").install(pytest.MonkeyPatch())
