"""Parses command-line flags and reports all of their problems at once.

argparse stops at the first invalid flag, so this module uses it only to split the command line into strings. `read`
then converts the strings. It collects every flag that is missing, unknown, malformed or lacks a value, and suggests a
correction for a misspelled flag. A subcommand starts nothing unless the list of problems is empty.

Every command imports this module at startup, so it must not import slow modules.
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
"""The marker that argparse stores when a flag needs a value but was given none."""
SWITCH = {"true": True, "false": False, "1": True, "0": False}
"""The values that an on/off flag accepts in the environment or in a configuration file."""


class Flag(NamedTuple):
    """The definition of one flag. A `name` without leading dashes defines a positional argument.

    Positional arguments are matched in the order of their definitions. `--help` prints `help`, followed by the default.
    """

    name: str
    help: str
    convert: Callable[[str], Any] | None = None
    """Converts the flag's text, or raises a ValueError that describes the expected form. None means an on/off flag."""
    default: Any = None
    metavar: str = ""
    required: bool = False
    short: str = ""
    """An optional one-letter alias, such as `-n`."""
    environment: str = ""
    """The environment variable to use if the flag is not given."""
    section: str = ""
    """The heading under which `--help` lists the flag."""
    describe_default: Callable[[], str] | None = None
    """Returns the default to show in `--help`, for a flag whose default is defined in another module.

    Only `--help` calls this function, so it may import slow modules.
    """
    repeats: bool = False
    """If True, the value is a comma-separated list and repeating the flag extends it. If False, the last value wins."""

    @property
    def key(self) -> str:
        return self.name.removeprefix("--").replace("-", "_")


class FlagDefault(NamedTuple):
    """A flag's value that comes from the environment or a configuration file.

    Error messages use `name` and `source`. `name` is the variable or key, such as "PARAMSERVER_NODE". `source` is a
    phrase that tells the user where the value came from, such as " in the environment".
    """

    text: str
    name: str
    source: str


class Values:
    """The converted values of a command's flags, indexed by `Flag.key`. An invalid flag keeps its default."""

    command: tuple[str, ...] = ()
    """The arguments after `--`, for a subcommand that runs another program."""

    def __init__(self, values: dict[str, Any], given: frozenset[str]) -> None:
        self._values = values
        self.given = given
        """The keys of the flags that the user set to a valid value."""

    def __getitem__(self, key: str) -> Any:
        return self._values[key]

    def set_ones(self, keys: Iterable[str]) -> dict[str, Any]:
        """Return the values for `keys` as keyword arguments, omitting the flags that the user did not set."""
        return {key: self._values[key] for key in keys if key in self.given}


class HelpFormatter(argparse.RawDescriptionHelpFormatter):
    """Prints flag values without the brackets that would mark them as optional.

    `add` tells argparse that every value is optional, so that argparse does not stop at a missing value. `read` reports
    the missing values later.
    """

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
        if isinstance(values, list):  # a positional argument arrives as a list of words
            values = ",".join(values) or None
        given = [one for one in (getattr(namespace, self.dest), values) if one is not None]
        setattr(namespace, self.dest, NO_VALUE if NO_VALUE in given else ",".join(given) if given else None)


def add(parser: argparse.ArgumentParser, flags: Sequence[Flag]) -> None:
    """Register the flags with argparse, which will store their values as unconverted strings."""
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
    """Convert the parsed strings, and return the values together with a list of all problems.

    Args:
        flags: The flags of the subcommand.
        parsed: The strings that argparse found.
        unknown: The arguments that argparse did not recognize.
        others: Additional flag names to suggest for a misspelled flag.
        elsewhere: Fallback values, by key, for flags that are not on the command line.
    """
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
            was_flag = False  # this argument is probably the value of the unknown flag


def raise_problems(problems: list[str], command: str) -> None:
    """Raise `UsageProblems` with all the problems, if there are any."""
    if problems:
        raise UsageProblems(problems, f"run paramserver {command} --help to list the flags; nothing was started")


def did_you_mean(word: str, known: Sequence[str]) -> str:
    import difflib  # imported here because a valid command line does not need it

    near = difflib.get_close_matches(word, known, n=1, cutoff=0.6)
    return f"; did you mean {near[0]}?" if near else ""


# --- converters, which raise a ValueError that describes the expected form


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


def replica_count(text: str) -> int:
    """Parse a number of replicas. This repeats `bootstrap.REPLICA_COUNTS`, to avoid that import at startup."""
    if text not in ("3", "5"):
        raise ValueError("expected 3, which survives one failure, or 5, which survives two")
    return int(text)


def choice(*names: str) -> Callable[[str], str]:
    def convert(text: str) -> str:
        if text not in names:
            raise ValueError(f"expected one of {', '.join(names)}{did_you_mean(text, names)}")
        return text

    return convert


CODECS = ("fp32", "bf16", "fp16")
"""The names that `paramserver.model.spec.codec_named` accepts, repeated here to avoid that import at startup."""
GRADIENT_CODECS = (*CODECS, "int8", "topk")
"""The names that `paramserver.model.spec.gradient_codec_named` accepts."""


def text_value(text: str) -> str:
    if not text:
        raise ValueError("expected a non-empty value")
    return text


def path(text: str) -> str:
    """Parse a file or directory name. Expand a leading `~`, unless the unexpanded path exists.

    The expansion is needed because no shell expands `~` in `--flag=~/x` or in a configuration file.
    """
    text = text_value(text)
    try:
        os.fsencode(text)
    except UnicodeEncodeError:
        # The path came from a configuration file, and the locale cannot encode it. Use its UTF-8 bytes, which are what
        # a UTF-8 terminal would have sent.
        text = os.fsdecode(text.encode())
    return text if os.path.lexists(text) else os.path.expanduser(text)


def name_value(text: str) -> str:
    """Parse a name that the servers store, such as a model name.

    Bytes that the locale cannot decode are decoded as UTF-8. `path` needs no such decoding, because the OS treats paths
    as bytes.
    """
    try:
        text.encode()
    except UnicodeEncodeError:
        try:
            text = os.fsencode(text).decode()
        except UnicodeDecodeError:
            raise ValueError("expected text in UTF-8") from None
    return text_value(text)


def endpoint(text: str) -> str:
    """Parse `host:port` or `[ipv6]:port`, with a port from 1 to 65535."""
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
    """Parse `host:port,host:port,...`."""
    found = tuple(endpoint(one.strip()) for one in text.split(",") if one.strip())
    if not found:
        raise ValueError("expected host:port,host:port,...")
    if len(set(found)) != len(found):
        raise ValueError("an address is listed twice")
    return found


def members(text: str) -> dict[int, str]:
    """Parse the cluster's member list, `1=host:port,2=host:port,...`."""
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
"""The flag of every command that connects to a cluster."""
CLUSTER_NAME = Flag(
    "--cluster-name",
    "accept only servers that have this --cluster-name",
    name_value,
    metavar="NAME",
    environment="PARAMSERVER_CLUSTER_NAME",
)
"""`entry` adds this flag to every command that has `SERVERS`."""
TLS = (
    Flag("--tls-ca", "the cluster's CA certificate (PEM), for mutual TLS", path, metavar="FILE",
         environment="PARAMSERVER_TLS_CA", section="security"),
    Flag("--tls-cert", "this process's certificate (PEM); see paramserver certs create", path, metavar="FILE",
         environment="PARAMSERVER_TLS_CERT", section="security"),
    Flag("--tls-key", "the private key of --tls-cert", path, metavar="FILE", environment="PARAMSERVER_TLS_KEY",
         section="security"),
    Flag("--tls-server-name", "the name in a certificate that all servers share [each server's host]", text_value,
         metavar="NAME", environment="PARAMSERVER_TLS_SERVER_NAME", section="security"),
)  # fmt: skip
"""The TLS flags. `entry` adds them to every command that has `SERVERS`, and `paramserver server` takes them too."""


def detours(text: str) -> dict[str, str]:
    """Parse `host:port=host:port,...`. Each pair maps a node's address to the address to connect to instead."""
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
    """Return the value of --mode. Append a problem if --staleness was given for a mode that would ignore it."""
    mode: str = values["mode"] or "bsp"
    if "staleness" in values.given and mode != "ssp":
        problems.append(f"--staleness needs --mode ssp, but the mode is {mode}")
    return mode
