"""A Griffe extension that makes the API reference show exported functions as functions.

`paramserver.numerics.optimizers.adam` is both a module and the function that its package imports from that module.
Python keeps the function, but Griffe keeps the module, so the reference would show the module's internals.
"""

from __future__ import annotations

from typing import Any

import griffe


class FunctionsOverModules(griffe.Extension):
    def on_package(self, *, pkg: griffe.Module, **_: Any) -> None:
        for name, member in list(pkg.members.items()):
            if not isinstance(member, griffe.Alias) or not member.target_path.startswith(f"{pkg.name}."):
                continue
            target = pkg.modules_collection.get_member(member.target_path)
            if isinstance(target, griffe.Module) and name in target.functions:
                pkg.set_member(name, griffe.Alias(name, target.functions[name]))
