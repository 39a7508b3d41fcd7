"""Finds the test files and mutations that belong to a file, for `make check`.

It searches the text of the Python files instead of importing them, so it needs no framework and finds the modules
that tests name in strings.
"""

from __future__ import annotations

import re
from collections import Counter, defaultdict
from collections.abc import Iterable, Iterator
from pathlib import Path, PurePosixPath

FROM_IMPORT = re.compile(r"^[ \t]*from ([\w.]+) import (\([^)]*\)|.*)", re.MULTILINE)
DOTTED_NAME = re.compile(r"\b(?:paramserver|benchmarks|tests|tools)(?:\.\w+)+")
FILE_NAME = re.compile(r"(?<![\w./-])(?:[\w.-]*[./][\w./-]*\w|Makefile)")
MUTATION = "tests/mutations/mutation_"


def is_test(path: str) -> bool:
    return re.fullmatch(r"tests/(.*/)?test_\w+\.py", path) is not None


def module_of(path: str) -> str:
    package = "paramserver." if path.startswith(("consensus/", "worker/")) else ""
    return package + path.removesuffix(".py").removesuffix("/__init__").replace("/", ".")


def words(text: str) -> set[str]:
    """Return the words without plural endings, so that `push` matches `pushes`."""
    return {word.rstrip("es") for word in re.findall(r"[a-z0-9]+", text.removesuffix(".py"))}


def shared_words(first: str, second: str) -> int:
    return len(words(first) & words(second))


class Uses:
    """Which Python files use each file. A file uses another if it imports or names it.

    `paths` may include deleted files, so that their remaining users are found.
    """

    def __init__(self, root: Path, paths: Iterable[str]) -> None:
        self._paths = {path for path in paths if not (root / path).is_symlink()}
        self._sources = {path for path in self._paths if path.endswith(".py") and (root / path).is_file()}
        self._modules = {module_of(path): path for path in self._paths if path.endswith(".py")}
        counts = Counter(PurePosixPath(path).name for path in self._paths)
        self._names = {name: path for path in self._paths if counts[name := PurePosixPath(path).name] == 1}
        self._names |= {path: path for path in self._paths}
        self._users: defaultdict[str, set[str]] = defaultdict(set)
        for source in self._sources:
            for used in self._used_by((root / source).read_text(errors="replace")):
                self._users[used].add(source)

    def _used_by(self, text: str) -> Iterator[str]:
        names = set(DOTTED_NAME.findall(text))
        for package, members in FROM_IMPORT.findall(text):
            names.update(f"{package}.{member}" for member in re.findall(r"\w+", members))
        for name in names:
            while name and name not in self._modules:
                name = name.rpartition(".")[0]
            yield from (self._modules[one] for one in (name, f"{name}.__main__") if one in self._modules)
        for name in set(FILE_NAME.findall(text)):
            if found := self._names.get(name) or self._names.get(name.rpartition("/")[2]):
                yield found

    def mutations(self, path: str) -> set[str]:
        """Return the files of the mutations that patch the file, name its tests, or are the file."""
        return {one for one in {path, *self._users[path]} & self._sources if one.startswith(MUTATION)}

    def namesakes(self, path: str) -> set[str]:
        """Return the tests that are named after a product module or its directory. Many use only the public API."""
        if not path.startswith(("consensus/", "paramserver/", "worker/")):
            return set()
        place = "tests/adapters/" if path.startswith("worker/adapters/") else "tests/unit/"
        own = words("/".join(path.split("/")[1:][-2:]).removesuffix("__init__.py"))
        tests = (one for one in self._sources if one.startswith(place) and is_test(one))
        return {test for test in tests if own & words(PurePosixPath(test).name)}

    def tests(self, path: str) -> set[str]:
        """Return the test files that use the file, or else those that use its nearest users."""
        if is_test(path):
            return {path} & self._sources
        directory, _, name = path.rpartition("/")
        if name == "conftest.py":
            return {one for one in self._sources if is_test(one) and one.startswith(f"{directory}/")}
        level = set(self._users[path])
        if not level and directory and not name.endswith((".py", ".md")):
            level = {one for one in self._sources if one.rpartition("/")[0] == directory}
        seen = set(level)
        while level:
            # A test also uses whatever its helpers use.
            helpers = [one for one in level if one.startswith("tests/") and not is_test(one)]
            if found := set(filter(is_test, level.union(*(self._users[one] for one in helpers)))):
                return found
            level = {user for one in level for user in self._users[one]} - seen
            seen |= level
        return set()
