"""Check that commits change only comments and docstrings.

    python -m tools.same_code               # the working tree, compared with HEAD
    python -m tools.same_code COMMIT...     # each commit, compared with its parent

Python files must have the same syntax tree once their docstrings are removed. C and protobuf files must have the same
tokens once their comments are removed. Other files are not checked. The exit code is 1 if any code differs.
"""

from __future__ import annotations

import ast
import re
import subprocess
import sys
from pathlib import Path

PYTHON = (".py", ".pyi")
C_LIKE = (".c", ".h", ".proto")
_C_TOKEN = re.compile(r'"(?:\\.|[^"\\])*"|//[^\n]*|/\*.*?\*/|\w+|\S', re.DOTALL)


class _RemoveDocstrings(ast.NodeTransformer):
    """Removes every statement that is only a string, which includes the docstrings of attributes."""

    def visit_Expr(self, node: ast.Expr) -> ast.Expr | None:
        is_docstring = isinstance(node.value, ast.Constant) and isinstance(node.value.value, str)
        return None if is_docstring else node


def code_of(path: str, source: str) -> str:
    """Return a form of `source` that does not depend on its comments, docstrings or layout."""
    if path.endswith(PYTHON):
        return ast.dump(_RemoveDocstrings().visit(ast.parse(source)))
    return " ".join(token for token in _C_TOKEN.findall(source) if not token.startswith(("//", "/*")))


def _git(*arguments: str) -> str:
    return subprocess.run(["git", *arguments], capture_output=True, text=True, check=True).stdout


def changed_code(commit: str | None) -> list[str]:
    """Return the files whose code `commit` changes. None stands for the working tree."""
    before = f"{commit}^" if commit else "HEAD"
    changed = []
    for line in _git("diff", "--name-status", "--no-renames", before, *([commit] if commit else [])).splitlines():
        status, path = line.split("\t")
        if not path.endswith(PYTHON + C_LIKE):
            continue
        if status == "M":
            after = _git("show", f"{commit}:{path}") if commit else Path(path).read_text()
            if code_of(path, _git("show", f"{before}:{path}")) == code_of(path, after):
                continue
        changed.append(path)
    return changed


def main(commits: list[str]) -> int:
    targets: list[str | None] = [*commits] or [None]
    found = [f"{commit or 'working tree'}: {path}" for commit in targets for path in changed_code(commit)]
    print("\n".join(["The code differs in:", *found]) if found else "Only comments and docstrings differ.")
    return 1 if found else 0


if __name__ == "__main__":
    sys.exit(main(sys.argv[1:]))
