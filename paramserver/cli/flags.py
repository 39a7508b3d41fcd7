"""Flags that report all their problems at once.

argparse ends at the first wrong flag. Here it only splits the command line: every value is read as text, then
converted by `read`, which collects what is missing, unknown (with a did-you-mean), without a value or of the wrong
form. Nothing is started before the list is empty (bad input: bad configuration). Must not import anything heavy.
"""

from __future__ import annotations

import argparse
import math
import os
from collections.abc import Callable, Iterable, Mapping, Sequence
from typing import Any, NamedTuple

from paramserver.cli.codes import UsageProblems
from paramserver.cli.text import escape

NO_VALUE = "\0no value"
"""What argparse stores for a flag that was given without one."""
_REQUIRED = object()
SWITCH = {"true": True, "false": False, "1": True, "0": False}
"""Values of a flag without one, where it is set elsewhere than on the command line."""


class Flag(NamedTuple):
    """`convert` takes the text and raises ValueError with the expected form. `help` is shown with the default. A name
    without dashes stands for a word of its own, in the order of the flags."""

    name: str
    help: str
    convert: Callable[[str], Any] | None = None
    """None: a switch without a value."""
    default: Any = None
    metavar: str = ""
    required: bool = False
    short: str = ""
    """Another name: one dash, one letter."""
    environment: str = ""
    """A variable whose value is used if the flag is not given."""
    section: str = ""
    """The heading under which `--help` lists the flag."""
    describe_default: Callable[[], str] | None = None
    """For a default that other code declares and applies. Only `--help` calls it, so it may import that code."""
    repeats: bool = False
    """The value is a comma-separated list, and repeating the flag extends it. Otherwise the last value counts."""

    @property
    def key(self) -> str:
        return self.name.removeprefix("--").replace("-", "_")


class FlagDefault(NamedTuple):
    """A flag's value from elsewhere than the command line. `name`: what it is called there; `source`: where, as the end
    of that name."""

    text: str
    name: str
    source: str


class Values:
    """Converted flags by their key. A flag with a problem has its default."""

    command: tuple[str, ...] = ()
    """The words after `--`, for a command that starts another one."""

    def __init__(self, values: dict[str, Any], given: frozenset[str]) -> None:
        self._values = values
        self.given = given
        """Keys of the flags that were given, with a valid value."""

    def __getitem__(self, key: str) -> Any:
        return self._values[key]

    def set_ones(self, keys: Iterable[str]) -> dict[str, Any]:
        """Those of `keys` that were given. The others keep the defaults of the function that these are passed to."""
        return {key: self._values[key] for key in keys if key in self.given}


class HelpFormatter(argparse.RawDescriptionHelpFormatter):
    """Shows values as required. argparse is told that they are optional, so that `read` can report missing ones."""

    def __init__(self, prog: str) -> None:
        super().__init__(prog, max_help_position=32)

    def _format_args(self, action: argparse.Action, default_metavar: str) -> str:
        if action.nargs in (argparse.OPTIONAL, argparse.ZERO_OR_MORE):
            return str(action.metavar or default_metavar)
        return super()._format_args(action, default_metavar)

    def _get_help_string(self, action: argparse.Action) -> str | None:
        describe = getattr(action, "describe_default", None)
        default = describe() if describe else ""
        return f"{action.help} (default {default})" if default else action.help


class _Extend(argparse.Action):
    def __call__(self, parser: Any, namespace: argparse.Namespace, values: Any, option_string: Any = None) -> None:
        if isinstance(values, list):  # the words of a positional argument
            values = ",".join(values) or None
        given = [one for one in (getattr(namespace, self.dest), values) if one is not None]
        setattr(namespace, self.dest, NO_VALUE if NO_VALUE in given else ",".join(given) if given else None)


def add(parser: argparse.ArgumentParser, flags: Sequence[Flag]) -> None:
    titles = dict.fromkeys(flag.section for flag in flags if flag.section)
    sections = {title: parser.add_argument_group(title) for title in titles}
    for flag in flags:
        section = sections.get(flag.section, parser)
        if flag.convert is None:
            section.add_argument(flag.name, action="store_true", help=flag.help, default=False)
            continue
        shown = "" if flag.default is None else f" (default {flag.default})"
        if flag.required:
            shown = f" (required, or {flag.environment} in the environment)" if flag.environment else " (required)"
        text = (flag.help + shown).replace("%", "%%")
        names = [flag.short, flag.name] if flag.short else [flag.name]
        store, metavar = _Extend if flag.repeats else "store", flag.metavar or flag.key.upper()
        if flag.repeats and not flag.name.startswith("-"):
            action = section.add_argument(*names, action=store, nargs="*", default=None, metavar=metavar, help=text)
        else:
            action = section.add_argument(*names, action=store, nargs="?", const=NO_VALUE, metavar=metavar, help=text)
        vars(action)["describe_default"] = flag.describe_default


def read(
    flags: Sequence[Flag],
    parsed: argparse.Namespace,
    unknown: Sequence[str],
    others: Sequence[str] = (),
    elsewhere: Mapping[str, FlagDefault] | None = None,
) -> tuple[Values, list[str]]:
    """The values, and all problems. `unknown`: words that argparse did not recognize. `others`: more flags to suggest.
    `elsewhere`: by key, what counts for flags that were not given."""
    elsewhere = elsewhere or {}
    problems = list(unknown_problems(unknown, [*(flag.name for flag in flags), *others]))
    values: dict[str, Any] = {}
    given: set[str] = set()
    for flag in flags:
        text, name, source = getattr(parsed, flag.key), flag.name, ""
        values[flag.key] = flag.default
        if text is None and flag.environment and (variable := os.environ.get(flag.environment, "").strip()):
            text, name, source = variable, flag.environment, " in the environment"
        if text in (None, False) and (told := elsewhere.get(flag.key)) is not None:
            text, name, source = told.text, told.name, told.source
        if flag.convert is None:
            if source and text not in SWITCH:
                problems.append(f"{name} '{escape(text)}'{source}: expected true or false")
            values[flag.key] = text is True or SWITCH.get(text, False)
            if values[flag.key]:
                given.add(flag.key)
        elif text is None:
            if flag.required:
                unset = f", and {flag.environment} is not set" if flag.environment else ""
                problems.append(f"{flag.name} is missing{unset}: {flag.help}")
        elif text == NO_VALUE:
            problems.append(f"{flag.name} needs a value ({flag.metavar or flag.key.upper()}): {flag.help}")
        else:
            try:
                values[flag.key] = flag.convert(text)
                given.add(flag.key)
            except ValueError as error:
                problems.append(f"{name} '{escape(text)}'{source}: {error}")
    return Values(values, frozenset(given)), problems


def unknown_problems(unknown: Sequence[str], known: Sequence[str]) -> Iterable[str]:
    was_flag = False
    for text in unknown:
        if text.startswith("--"):
            name = text.split("=", 1)[0]
            yield f"unknown flag {escape(name)}{did_you_mean(name, known)}"
            was_flag = "=" not in text
        elif not was_flag:
            yield f"unexpected argument '{escape(text)}'"
        else:
            was_flag = False  # most likely the unknown flag's value


def raise_problems(problems: list[str], command: str) -> None:
    """Raise UsageProblems with all of them, if there are any."""
    if problems:
        raise UsageProblems(problems, f"run paramserver {command} --help to list the flags; nothing was started")


def did_you_mean(word: str, known: Sequence[str]) -> str:
    import difflib  # which a command line without a mistake does not need

    near = difflib.get_close_matches(word, known, n=1, cutoff=0.6)
    return f"; did you mean {near[0]}?" if near else ""


# --- converters: ValueError says what was expected


def integer(low: int, high: int) -> Callable[[str], int]:
    def convert(text: str) -> int:
        try:
            value = int(text, 10)
        except ValueError:
            raise ValueError(f"expected an integer from {low} to {high}") from None
        if not low <= value <= high:
            raise ValueError(f"expected an integer from {low} to {high}")
        return value

    return convert


def number(low: float, high: float) -> Callable[[str], float]:
    def convert(text: str) -> float:
        try:
            value = float(text)
        except ValueError:
            raise ValueError(f"expected a number from {low:g} to {high:g}") from None
        if not math.isfinite(value) or not low <= value <= high:
            raise ValueError(f"expected a number from {low:g} to {high:g}")
        return value

    return convert


def choice(*names: str) -> Callable[[str], str]:
    def convert(text: str) -> str:
        if text not in names:
            raise ValueError(f"expected one of {', '.join(names)}{did_you_mean(text, names)}")
        return text

    return convert


CODECS = ("fp32", "bf16", "fp16")
"""As `paramserver.model.spec.codec_named` knows them; commands start without importing it."""
GRADIENT_CODECS = (*CODECS, "int8", "topk")
"""As `gradient_codec_named` does."""


def text_value(text: str) -> str:
    if not text:
        raise ValueError("expected a non-empty value")
    return text


def path(text: str) -> str:
    """A file or folder. Shells leave `~` as it is behind a `=`, and nobody replaces it in a configuration file. What is
    there under the name as written stays what it is."""
    text = text_value(text)
    try:
        os.fsencode(text)
    except UnicodeEncodeError:  # from a file, in a locale that lacks its letters: the same bytes as from a terminal
        text = os.fsdecode(text.encode())
    return text if os.path.lexists(text) else os.path.expanduser(text)


def name_value(text: str) -> str:
    """A name that servers store. It is decoded as UTF-8 even if the terminal's locale has another encoding; paths are
    not, because the system does not decode them."""
    try:
        text.encode()
    except UnicodeEncodeError:
        try:
            text = os.fsencode(text).decode()
        except UnicodeDecodeError:
            raise ValueError("expected text in UTF-8") from None
    return text_value(text)


def endpoint(text: str) -> str:
    """`host:port`, `[v6]:port`; the port from 1 to 65535."""
    host, colon, port = text.rpartition(":")
    fine = bool(colon) and bool(host) and host.isprintable() and not set(" /=") & set(host)
    if fine and ":" in host and not (host.startswith("[") and host.endswith("]")):
        fine = False
    if not fine or not port.isascii() or not port.isdigit() or not 1 <= int(port) <= 65535:
        raise ValueError(
            f"expected host:port with a port from 1 to 65535, such as 127.0.0.1:7101, got '{escape(text)}'"
        )
    return text


def endpoints(text: str) -> tuple[str, ...]:
    """`host:port,host:port,...`"""
    found = tuple(endpoint(one.strip()) for one in text.split(",") if one.strip())
    if not found:
        raise ValueError("expected host:port,host:port,...")
    if len(set(found)) != len(found):
        raise ValueError("an address is listed twice")
    return found


def members(text: str) -> dict[int, str]:
    """`1=host:port,2=host:port,...`: the same list on every node."""
    found: dict[int, str] = {}
    for one in (part.strip() for part in text.split(",")):
        name, equals, address = one.partition("=")
        if not equals or not name.isascii() or not name.isdigit() or not 1 <= int(name) <= 65535:
            raise ValueError(f"expected 1=host:port,2=host:port,... with nodes from 1 to 65535, got '{escape(one)}'")
        if int(name) in found:
            raise ValueError(f"node {int(name)} is listed twice")
        if address in found.values():
            raise ValueError(f"address {escape(address)} is listed twice")
        found[int(name)] = endpoint(address)
    return found


SERVERS = Flag(
    "--servers",
    "server addresses; one reachable server is enough",
    endpoints,
    metavar="HOST:PORT,...",
    required=True,
    environment="PARAMSERVER_SERVERS",
)
"""For every command that talks to a cluster."""
TLS = (
    Flag("--tls-ca", "the cluster's CA certificate (PEM), for mutual TLS", path, metavar="FILE",
         environment="PARAMSERVER_TLS_CA", section="security"),
    Flag("--tls-cert", "this process's certificate (PEM); see paramserver certs create", path, metavar="FILE",
         environment="PARAMSERVER_TLS_CERT", section="security"),
    Flag("--tls-key", "the private key of --tls-cert", path, metavar="FILE", environment="PARAMSERVER_TLS_KEY",
         section="security"),
)  # fmt: skip
"""For the same commands, which get them by themselves, and for servers."""


def detours(text: str) -> dict[str, str]:
    """`host:port=host:port,...`: an address, and the one to connect to instead."""
    found: dict[str, str] = {}
    for one in (part.strip() for part in text.split(",")):
        address, equals, instead = one.partition("=")
        if not equals:
            raise ValueError(f"expected host:port=host:port,..., got '{escape(one)}'")
        if endpoint(address) in found:
            raise ValueError(f"address {escape(address)} is listed twice")
        found[address] = endpoint(instead)
    return found


MODE = Flag("--mode", "bsp: each step waits for all ranks; asp: no rank waits for another; "
            "ssp: a rank waits when it is --staleness steps ahead", choice("bsp", "asp", "ssp"), "bsp",
            "bsp|asp|ssp")  # fmt: skip
STALENESS = Flag("--staleness", "with --mode ssp: how many steps a rank may be ahead of the slowest",
                 integer(0, 1_000_000), 3, "N")  # fmt: skip


def mode_of(values: Values, problems: list[str]) -> str:
    """The value of --mode. Adds to `problems` a --staleness that it would ignore."""
    mode: str = values["mode"] or "bsp"
    if "staleness" in values.given and mode != "ssp":
        problems.append(f"--staleness needs --mode ssp, but the mode is {mode}")
    return mode
